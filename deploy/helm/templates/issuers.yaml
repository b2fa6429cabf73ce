{{- if .Values.issuers }}
{{- $labels := include "mainstem.labels" (list . "issuers") -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-issuers
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 1800
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "mainstem.podDefaults" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: issuers
          {{- include "mainstem.containerDefaults" . | nindent 10 }}
          command:
            - bash
            - -c
            - |
              # The nodes may still be starting, or may not have their service-account token yet.
              until printenv ISSUERS | mainstem apply - --yes; do sleep 5; done
          env:
            {{- include "mainstem.clientEnv" "cluster" | nindent 12 }}
            - { name: ISSUERS, value: {{ dict "issuers" .Values.issuers | toToml | toJson }} }
          resources: {{ toJson .Values.clientResources }}
          volumeMounts:
            - { name: config, mountPath: /etc/mainstem, readOnly: true }
      volumes:
        {{- include "mainstem.clientVolume" . | nindent 8 }}
{{- end }}
