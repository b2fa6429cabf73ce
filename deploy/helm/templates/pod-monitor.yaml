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
    {{- $key := required "podMonitor.keySecret must name a Secret with the key of an observer, as `key`" .Values.podMonitor.keySecret }}
    {{- range $job, $path := dict "mainstem" "/metrics" "mainstem-streams" "/metrics/streams" }}
    - port: clients
      path: {{ $path }}
      authorization:
        # The nodes do not need the key, so its user can be created after the installation.
        credentials: { name: {{ $key }}, key: key }
      {{- if $.Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: {{ $.Release.Name }}-0.{{ include "mainstem.podDomain" $ }}
        ca:
          secret: { name: {{ include "mainstem.tlsSecret" $ }}, key: ca.crt }
      {{- end }}
      interval: 15s
      # The alert rules and the dashboard rely on these labels.
      relabelings:
        - { targetLabel: job, replacement: {{ $job }} }
        - { targetLabel: cluster, replacement: {{ include "mainstem.clusterName" $ | quote }} }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
    {{- end }}
{{- end }}
