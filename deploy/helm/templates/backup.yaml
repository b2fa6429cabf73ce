{{- $backup := .Values.backup }}
{{- if and $backup.url $backup.claim }}{{ fail "set only one of backup.url and backup.claim" }}{{ end }}
{{- if and $backup.url (not (regexMatch "^(s3|https?)://" $backup.url)) }}
{{- fail "backup.url must start with s3:// or https://; to back up to a volume, set backup.claim" }}
{{- end }}
{{- if or $backup.url $backup.claim }}
{{- $labels := include "mainstem.labels" (list . "backup") -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{ $labels }}
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "mainstem.podDefaults" . | nindent 6 }}
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      containers:
        - name: backup
          {{- include "mainstem.containerDefaults" . | nindent 10 }}
          args:
            - backup
            - run
            - {{ include "mainstem.clusterName" . | quote }}
            - --to={{ $backup.url | default "/var/lib/backup/mainstem" }}
            - --every={{ $backup.every }}
            - --keep={{ $backup.keep }}
            - --all-namespaces
            - --users
            {{- if $backup.encryptionKeySecret }}
            - --encryption-key-file=/etc/mainstem-backup/key
            {{- end }}
            # The nodes start at the same time as this pod.
            - --connect-for=5m
          env:
            {{- include "mainstem.clientEnv" "cluster" | nindent 12 }}
            {{- range $name, $value := $backup.env }}
            - { name: {{ $name }}, value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }} }
            {{- end }}
          {{- with $backup.secret }}
          envFrom:
            - secretRef: { name: {{ . }} }
          {{- end }}
          resources: {{ toJson .Values.clientResources }}
          volumeMounts:
            - { name: config, mountPath: /etc/mainstem, readOnly: true }
            {{- if $backup.encryptionKeySecret }}
            - { name: encryption-key, mountPath: /etc/mainstem-backup, readOnly: true }
            {{- end }}
            {{- if $backup.claim }}
            - { name: backup, mountPath: /var/lib/backup }
            {{- end }}
            {{- range $backup.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- range $backup.extraVolumes }}
        - {{ include "mainstem.extraVolume" . }}
        {{- end }}
        {{- include "mainstem.clientVolume" . | nindent 8 }}
        {{- with $backup.encryptionKeySecret }}
        - name: encryption-key
          secret: { secretName: {{ . | quote }}, defaultMode: 0440 }
        {{- end }}
        {{- with $backup.claim }}
        - name: backup
          persistentVolumeClaim: { claimName: {{ . }} }
        {{- end }}
{{- end }}
