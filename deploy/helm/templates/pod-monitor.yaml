{{- if .Values.podMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ merge (include "mainstem.nodeLabels" . | fromJson) .Values.podMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: {{ include "mainstem.nodeLabels" . }}
  podMetricsEndpoints:
    {{- range $job, $path := dict "mainstem" "/metrics" "mainstem-streams" "/metrics/streams" }}
    - port: monitor
      path: {{ $path }}
      interval: 15s
      # The alert rules and the dashboard rely on these labels.
      relabelings:
        - { targetLabel: job, replacement: {{ $job }} }
        - { targetLabel: cluster, replacement: {{ include "mainstem.clusterName" $ | quote }} }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
      # Drops the unprefixed copy of each metric.
      metricRelabelings:
        - { action: keep, sourceLabels: [__name__], regex: mainstem_.* }
    {{- end }}
{{- end }}
