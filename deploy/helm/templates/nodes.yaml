{{- $labels := include "mainstem.nodeLabels" . }}
{{- $host := print "$(MAINSTEM_NAME)." (include "mainstem.podDomain" .) }}
{{- $env := dict
  "MAINSTEM_CLUSTER_NAME" (include "mainstem.clusterName" .)
  "MAINSTEM_BOOTSTRAP" "true"
  "MAINSTEM_REJOIN" "true"
  "MAINSTEM_JOIN" (include "mainstem.seeds" (list . 7412))
  "MAINSTEM_TOKEN_FILE" "/etc/mainstem/token"
  "MAINSTEM_ADMIN_KEY_FILE" "/etc/mainstem/admin.key"
  "MAINSTEM_STOP_DELAY" "5s"
  "MAINSTEM_LISTEN" "0.0.0.0:7411"
  "MAINSTEM_PEER_LISTEN" "0.0.0.0:7412"
  "MAINSTEM_MONITOR_LISTEN" "0.0.0.0:7413"
  "MAINSTEM_ADVERTISE_CLIENT" (print $host ":7411")
  "MAINSTEM_ADVERTISE_PEER" (print $host ":7412")
  "MAINSTEM_CONSOLE_HOSTS" (include "mainstem.clientHosts" .)
}}
{{- if .Values.tls.enabled }}
{{- $env = merge $env (dict
  "MAINSTEM_TLS_CERT" "/etc/mainstem/tls.crt"
  "MAINSTEM_TLS_KEY" "/etc/mainstem/tls.key"
  "MAINSTEM_TLS_PEER_CA" "/etc/mainstem/ca.crt"
  "MAINSTEM_INSECURE_MONITORING" "true"
) }}
{{- else }}
{{- $env = set $env "MAINSTEM_INSECURE" "true" }}
{{- end }}
{{- if .Values.nats.enabled }}
{{- $env = set $env "MAINSTEM_NATS_LISTEN" "0.0.0.0:4222" }}
{{- end }}
{{- if .Values.kafka.enabled }}
{{- $env = set $env "MAINSTEM_KAFKA_LISTEN" "0.0.0.0:9092" }}
{{- $env = set $env "MAINSTEM_KAFKA_ADVERTISE" (print $host ":9092") }}
{{- end }}
{{- if .Values.gateway.secret }}
{{- $env = merge $env (dict
  "MAINSTEM_GATEWAY_LISTEN" "0.0.0.0:7414"
  "MAINSTEM_GATEWAY_ADVERTISE" (.Values.gateway.advertise | default (print $host ":7414"))
  "MAINSTEM_GATEWAY_CERT" "/etc/mainstem/gateway/tls.crt"
  "MAINSTEM_GATEWAY_KEY" "/etc/mainstem/gateway/tls.key"
  "MAINSTEM_GATEWAY_CA" "/etc/mainstem/gateway/ca.crt"
  "MAINSTEM_GATEWAY_REMOTES" (join "; " .Values.gateway.remotes | default "none")
) }}
{{- end }}
{{- range $name, $value := .Values.env }}
{{- /* Unlike toString, toJson does not write large numbers with an exponent. */}}
{{- $env = set $env $name (ternary $value (toJson $value) (kindIs "string" $value)) }}
{{- end -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
  annotations: { mainstem/replicas: {{ quote .Values.replicas }} }
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.replicas }}
  # The cluster is bootstrapped only after the first three nodes have confirmed that none exists.
  podManagementPolicy: Parallel
  # Time for clients to find a restarted node before a rolling update stops the next one.
  minReadySeconds: 10
  selector:
    matchLabels: {{ $labels }}
  # The template must not depend on the number of replicas, so that scaling restarts no pod.
  template:
    metadata:
      labels: {{ $labels }}
      {{- $annotations := .Values.podAnnotations }}
      {{- with (.Values.serviceAccount | default dict).annotations }}
      {{- $annotations = merge (dict "mainstem/service-account" (toJson . | sha256sum)) ($annotations | default dict) }}
      # A cloud identity is injected when a pod is created, so a change must restart the pods.
      {{- end }}
      annotations: {{ toJson $annotations }}
    spec:
      {{- include "mainstem.podDefaults" . | nindent 6 }}
      {{- with include "mainstem.serviceAccount" . }}
      serviceAccountName: {{ quote . }}
      {{- else }}
      {{- if include "mainstem.usesApiServer" . }}
      serviceAccountName: default
      {{- end }}
      {{- end }}
      # Time for a node to transfer its leaderships, drain its clients and close its store.
      terminationGracePeriodSeconds: 90
      {{- if .Values.onePodPerHost }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $labels }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.zones }}
          labelSelector:
            matchLabels: {{ $labels }}
        {{- if .Values.zones }}
        # Scaling down keeps the first three pods, so they must also be spread among themselves.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ $labels }}
            matchExpressions:
              - { key: apps.kubernetes.io/pod-index, operator: In, values: ["0", "1", "2"] }
        {{- end }}
      containers:
        - name: mainstem
          {{- include "mainstem.containerDefaults" . | nindent 10 }}
          {{- if .Values.zones }}
          command:
            - sh
            - -c
            - ': "${MAINSTEM_ZONE:?the pod has no zone label; upgrade to Kubernetes 1.35, or set zones=false}"; exec mainstem "$@"'
            - mainstem
          {{- end }}
          args: [server]
          {{- with .Values.envSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          env:
            - name: MAINSTEM_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            {{- if .Values.zones }}
            - name: MAINSTEM_ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
            {{- end }}
            {{- range $name, $value := $env }}
            - { name: {{ $name }}, value: {{ quote $value }} }
            {{- end }}
            # For `kubectl exec`.
            {{- include "mainstem.clientEnv" "local" | nindent 12 }}
          ports:
            - { name: clients, containerPort: 7411 }
            - { name: peers, containerPort: 7412 }
            - { name: monitor, containerPort: 7413 }
            {{- if .Values.gateway.secret }}
            - { name: gateway, containerPort: 7414 }
            {{- end }}
            {{- if .Values.nats.enabled }}
            - { name: nats, containerPort: 4222 }
            {{- end }}
            {{- if .Values.kafka.enabled }}
            - { name: kafka, containerPort: 9092 }
            {{- end }}
          # A restarted node is ready once its replicas have caught up, which paces rolling updates and evictions.
          readinessProbe:
            httpGet: { path: /readyz/restart, port: monitor }
            periodSeconds: 5
            timeoutSeconds: 5
          # No livenessProbe: a node that cannot continue exits, and a damaged or full one must not be killed.
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/mainstem }
            - { name: config, mountPath: /etc/mainstem, readOnly: true }
            {{- if include "mainstem.usesApiServer" . }}
            - { name: issuer-discovery, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- range .Values.extraVolumes }}
        - {{ include "mainstem.extraVolume" . }}
        {{- end }}
        {{- if include "mainstem.usesApiServer" . }}
        - name: issuer-discovery
          projected:
            defaultMode: 0440
            sources:
              - serviceAccountToken: { path: token }
              - configMap:
                  name: kube-root-ca.crt
                  items: [{ key: ca.crt, path: ca.crt }]
        {{- end }}
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - configMap:
                  name: {{ .Release.Name }}
                  items: [{ key: local.toml, path: contexts/local.toml }]
              - secret:
                  name: {{ include "mainstem.authSecret" . }}
                  items: [{ key: token, path: token }, { key: admin.key, path: admin.key }]
              {{- if .Values.tls.enabled }}
              - secret:
                  name: {{ include "mainstem.tlsSecret" . }}
                  items: [{ key: tls.crt, path: tls.crt }, { key: tls.key, path: tls.key }, { key: ca.crt, path: ca.crt }]
              {{- end }}
              {{- with .Values.gateway.secret }}
              - secret:
                  name: {{ . }}
                  items:
                    - { key: tls.crt, path: gateway/tls.crt }
                    - { key: tls.key, path: gateway/tls.key }
                    - { key: ca.crt, path: gateway/ca.crt }
              {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
