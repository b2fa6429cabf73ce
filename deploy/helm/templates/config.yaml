{{- if gt (len .Release.Name) 52 }}{{ fail "the name of the release may have at most 52 characters" }}{{ end }}
{{- with (lookup "v1" "ConfigMap" .Release.Namespace .Release.Name).data }}
{{- if ne .tls (toString $.Values.tls.enabled) }}
{{- fail "tls.enabled cannot change in a rolling update, because nodes with and without TLS cannot communicate. Run `helm uninstall --cascade foreground --wait`, which keeps the volumes, and install again with the same number of replicas" }}
{{- end }}
{{- if ne .clusterName (include "mainstem.clusterName" $) }}
{{- fail (printf "a cluster cannot be renamed: set clusterName=%s" .clusterName) }}
{{- end }}
{{- end }}
{{- $transport := ternary "tls = { ca = \"/etc/mainstem/ca.crt\" }" "insecure_key = true" .Values.tls.enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "mainstem.nodeLabels" . }}
data:
  # The next upgrade compares its values with these.
  replicas: {{ quote .Values.replicas }}
  tls: {{ quote .Values.tls.enabled }}
  clusterName: {{ include "mainstem.clusterName" . | quote }}
  # Contexts of the command line.
  local.toml: |
    servers = ["127.0.0.1:7411"]
    {{ $transport }}
  cluster.toml: |
    servers = {{ include "mainstem.seeds" (list . 7411) | splitList "," | toJson }}
    {{ $transport }}
