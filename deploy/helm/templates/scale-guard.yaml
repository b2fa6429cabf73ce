{{- if .Values.scaleGuard }}
{{- $name := print "mainstem-scale." .Release.Namespace "." .Release.Name -}}
# The StatefulSet controller deletes surplus pods together, and ignores the disruption budget.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{ include "mainstem.nodeLabels" . }}
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: {{ quote .Release.Namespace }} }
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [{{ .Release.Name }}]
  validations:
    # Helm changes the annotation together with the replicas. The scale subresource has no annotations, and omits a 0.
    - expression: >-
        object.spec.?replicas.orValue(0) == oldObject.spec.?replicas.orValue(0) ||
        object.metadata.?annotations[?'mainstem/replicas'].orValue('') == string(object.spec.?replicas.orValue(0))
      message: >-
        deleting Mainstem pods that are not drained can cost a quorum; scale with
        `helm upgrade {{ .Release.Name }} CHART -n {{ .Release.Namespace }} --reuse-values --set replicas=N`
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{ include "mainstem.nodeLabels" . }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
