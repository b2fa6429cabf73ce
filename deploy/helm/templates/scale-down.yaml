{{- $labels := include "mainstem.labels" (list . "scale-down") -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-scale-down
  labels: {{ $labels }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "mainstem.podDefaults" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: scale-down
          {{- include "mainstem.containerDefaults" . | nindent 10 }}
          command:
            - bash
            - -c
            - |
              {{- .Files.Get "scale-down.sh" | trim | nindent 14 }}
          env:
            {{- include "mainstem.clientEnv" "cluster" | nindent 12 }}
            - { name: RELEASE, value: {{ quote .Release.Name }} }
            - { name: REPLICAS, value: {{ quote .Values.replicas }} }
            - name: PREVIOUS_REPLICAS
              valueFrom:
                configMapKeyRef: { name: {{ .Release.Name }}, key: replicas, optional: true }
          resources: {{ toJson .Values.clientResources }}
          volumeMounts:
            - { name: config, mountPath: /etc/mainstem, readOnly: true }
      volumes:
        {{- include "mainstem.clientVolume" . | nindent 8 }}
