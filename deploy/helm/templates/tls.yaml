{{- if and .Values.tls.enabled (not .Values.tls.secret) }}
{{- /* Without access to the cluster, `lookup` finds nothing, and every rendering would replace the CA. */}}
{{- if not (lookup "v1" "Secret" .Release.Namespace (include "mainstem.authSecret" .)) }}
{{- fail (printf "the Secret %s was not found: create it first. To render the chart without access to the cluster, set tls.secret" (include "mainstem.authSecret" .)) }}
{{- end }}
{{- $ca := dict }}
{{- with (lookup "v1" "Secret" .Release.Namespace (print .Release.Name "-ca")).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- $ca = genCA (print .Release.Name " CA") 3650 }}
{{- end }}
{{- $pods := include "mainstem.names" (list . (print "*." .Release.Name "-nodes")) }}
{{- $hosts := print "localhost," (include "mainstem.clientHosts" .) "," $pods | splitList "," | uniq }}
{{- $certificate := genSignedCert .Release.Name (list "127.0.0.1" "::1") $hosts 825 $ca }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-ca
  labels: {{ include "mainstem.nodeLabels" . }}
  # Like the volumes, the CA outlives the release, because clients trust it.
  annotations: { helm.sh/resource-policy: keep }
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
# Every upgrade renews the certificate. The nodes reload it without a restart.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "mainstem.tlsSecret" . }}
  labels: {{ include "mainstem.nodeLabels" . }}
type: kubernetes.io/tls
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
{{- end }}
