{{- $account := .Values.serviceAccount | default dict }}
{{- if $account.create -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "mainstem.serviceAccount" . | quote }}
  labels: {{ include "mainstem.nodeLabels" . }}
  annotations: {{ $account.annotations | default dict | toJson }}
automountServiceAccountToken: false
{{- else if $account.annotations }}
{{- fail "serviceAccount.annotations requires serviceAccount.create" }}
{{- end }}
