{{/* The labels of a component. Takes a list of the root context and the component's name. */}}
{{- define "mainstem.labels" -}}
{{- dict "app.kubernetes.io/name" "mainstem" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson -}}
{{- end }}

{{- define "mainstem.nodeLabels" }}{{ include "mainstem.labels" (list . "node") }}{{ end }}
{{- define "mainstem.clusterName" }}{{ .Values.clusterName | default .Release.Name }}{{ end }}
{{- define "mainstem.authSecret" }}{{ .Values.authSecret | default (print .Release.Name "-auth") }}{{ end }}
{{- define "mainstem.tlsSecret" }}{{ .Values.tls.secret | default (print .Release.Name "-tls") }}{{ end }}
{{- define "mainstem.podDomain" }}{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}{{ end }}

{{/* The addresses of the first three pods, which always exist. Takes a list of the root context and a port. */}}
{{- define "mainstem.seeds" -}}
{{- range until 3 }}{{ if . }},{{ end }}{{ (first $).Release.Name }}-{{ . }}.{{ include "mainstem.podDomain" (first $) }}:{{ last $ }}{{ end -}}
{{- end }}

{{/* Every form of a Service's DNS name. Takes a list of the root context and the name. */}}
{{- define "mainstem.names" -}}
{{- $qualified := print (last .) "." (first .).Release.Namespace -}}
{{ last . }},{{ $qualified }},{{ $qualified }}.svc,{{ $qualified }}.svc.{{ (first .).Values.clusterDomain }}
{{- end }}

{{- define "mainstem.clientHosts" -}}
{{- prepend .Values.extraHosts (include "mainstem.names" (list . .Release.Name)) | join "," -}}
{{- end }}

{{/* Empty for the default account. The section is absent if `--reuse-values` upgrades an earlier chart. */}}
{{- define "mainstem.serviceAccount" -}}
{{- with .Values.serviceAccount }}{{ if .name }}{{ .name }}{{ else if .create }}{{ $.Release.Name }}{{ end }}{{ end -}}
{{- end }}

{{/* Not empty if the nodes fetch keys from the API server. */}}
{{- define "mainstem.usesApiServer" -}}
{{- range .Values.issuers }}{{ if .kubernetes }}true{{ end }}{{ end -}}
{{- end }}

{{/* Takes a volume. Kubernetes would silently replace one that has the name of a volume claim template. */}}
{{- define "mainstem.extraVolume" -}}
{{- if has .name (list "data" "config" "backup" "issuer-discovery" "encryption-key") }}{{ fail (print "the volume name " .name " is reserved") }}{{ end }}
{{- toJson . -}}
{{- end }}

{{/* Converts a quantity to bytes, because Kubernetes stores 1024Mi as 1Gi. */}}
{{- define "mainstem.bytes" -}}
{{- $units := dict "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x400 "Mi" 0x100000 "Gi" 0x40000000 "Ti" 0x10000000000 "Pi" 0x4000000000000 -}}
{{- $unit := regexFind "[a-zA-Z]*$" . -}}
{{- mulf (trimSuffix $unit .) (get $units $unit | default 1) | printf "%.0f" -}}
{{- end }}

{{- define "mainstem.podDefaults" -}}
# Otherwise Kubernetes sets variables such as MAINSTEM_PORT, which look like settings.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{- define "mainstem.containerDefaults" -}}
image: {{ quote .Values.image }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
{{- end }}

{{/* Configures the command line. Takes the name of a context in the ConfigMap. */}}
{{- define "mainstem.clientEnv" -}}
- { name: XDG_CONFIG_HOME, value: /etc }
- { name: MAINSTEM_CONTEXT, value: {{ . }} }
- { name: MAINSTEM_KEY_FILE, value: /etc/mainstem/admin.key }
{{- end }}

{{/* /etc/mainstem for a client, without the nodes' secrets. A hook can run before the optional sources exist. */}}
{{- define "mainstem.clientVolume" -}}
- name: config
  projected:
    defaultMode: 0440
    sources:
      - configMap:
          name: {{ .Release.Name }}
          optional: true
          items: [{ key: cluster.toml, path: contexts/cluster.toml }]
      - secret:
          name: {{ include "mainstem.authSecret" . }}
          optional: true
          items: [{ key: admin.key, path: admin.key }]
      {{- if .Values.tls.enabled }}
      - secret:
          name: {{ include "mainstem.tlsSecret" . }}
          optional: true
          items: [{ key: ca.crt, path: ca.crt }]
      {{- end }}
{{- end }}
