{{- $labels := include "mainstem.nodeLabels" . -}}
# DNS names of the pods. They must resolve before the pods are ready, because the nodes must first find each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{ $labels }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - { name: clients, port: 7411 }
    - { name: peers, port: 7412 }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ $labels }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  selector: {{ $labels }}
  ports:
    - { name: clients, port: 7411 }
    {{- if .Values.nats.enabled }}
    - { name: nats, port: 4222 }
    {{- end }}
    {{- if .Values.kafka.enabled }}
    - { name: kafka, port: 9092 }
    {{- end }}
{{- if .Values.gateway.secret }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{ $labels }}
  annotations: {{ toJson .Values.gateway.service.annotations }}
spec:
  type: {{ .Values.gateway.service.type }}
  selector: {{ $labels }}
  ports:
    - { name: gateway, port: 7414 }
{{- else if or .Values.gateway.remotes .Values.gateway.advertise }}
{{- fail "links to other clusters need a certificate: set gateway.secret" }}
{{- end }}
