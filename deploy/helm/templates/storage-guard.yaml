{{- /* Claim templates are immutable. Kubernetes would reject the StatefulSet after Helm has changed the other resources. */}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name | dig "spec" "volumeClaimTemplates" list) }}
{{- $kubectl := print "kubectl -n " $.Release.Namespace }}
{{- $orphan := printf "`%s delete statefulset %s --cascade=orphan`, which keeps the pods running" $kubectl $.Release.Name }}
{{- $size := .spec.resources.requests.storage }}
{{- $class := .spec.storageClassName | default "" }}
{{- if ne (include "mainstem.bytes" $size) (include "mainstem.bytes" $.Values.storage.size) }}
{{- $claims := printf "%s get pvc -o name -l app.kubernetes.io/instance=%s,app.kubernetes.io/component=node" $kubectl $.Release.Name }}
{{- $patch := dict "spec" (dict "resources" (dict "requests" (dict "storage" $.Values.storage.size))) | toJson }}
{{- fail (printf "storage.size is %s, and Helm cannot resize volumes. To enlarge them, run `%s | xargs %s patch -p '%s'`. Then run %s, and repeat this upgrade" $size $claims $kubectl $patch $orphan) }}
{{- end }}
{{- if ne $class ($.Values.storage.className | default "") }}
{{- fail (printf "storage.className is %q, and Helm cannot change existing volumes. To use another class for new volumes, run %s, and repeat this upgrade" $class $orphan) }}
{{- end }}
{{- end }}
