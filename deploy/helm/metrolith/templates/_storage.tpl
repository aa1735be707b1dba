{{/* `storage.size` as text. Helm reads a plain number as a float, and would print it with an exponent. */}}
{{- define "metrolith.storageSize" -}}
{{- $size := .Values.storage.size -}}
{{- kindIs "string" $size | ternary $size (int64 $size) -}}
{{- end }}

{{/* The bytes of a Kubernetes quantity, rounded up. */}}
{{- define "metrolith.bytes" -}}
{{- $units := dict "" 1 "n" 1e-9 "u" 1e-6 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 -}}
{{- $_ := merge $units (dict "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60) -}}
{{- $suffix := regexFind "[A-Za-z]*$" . -}}
{{- mulf (trimSuffix $suffix . | float64) (get $units $suffix) | ceil | int64 -}}
{{- end }}

{{/* Kubernetes refuses a change of a StatefulSet's volumes, but only after Helm has changed the other objects. */}}
{{- define "metrolith.refuseOtherVolumes" -}}
{{- $name := include "metrolith.name" . -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- range dig "spec" "volumeClaimTemplates" list $installed -}}
{{- $manual := "(docs/guides/kubernetes.md#enlarge-the-volumes)" -}}
{{- $class := .spec.storageClassName | default "" -}}
{{- /* An admission webhook may have filled in a class that the values leave open. */ -}}
{{- if ne $class ($.Values.storage.className | default $class) -}}
{{- fail (printf "storage.className is %q in the StatefulSet, and a volume cannot change its class. Nothing has changed. Set it back, or replace the volumes %s" $class $manual) -}}
{{- end -}}
{{- $old := .spec.resources.requests.storage -}}
{{- $new := include "metrolith.storageSize" $ -}}
{{- $growth := sub (include "metrolith.bytes" $new) (include "metrolith.bytes" $old) -}}
{{- if lt $growth 0 -}}
{{- fail (printf "storage.size is %s in the StatefulSet, and a volume cannot shrink to %s. Nothing has changed. Set it back, or replace the volumes %s" $old $new $manual) -}}
{{- else if gt $growth 0 -}}
{{- $kubectl := print "kubectl -n " $.Release.Namespace -}}
{{- $patch := dict "spec" (dict "resources" (dict "requests" (dict "storage" $new))) | toJson -}}
{{- $enlarge := printf "%s get pvc -l app.kubernetes.io/name=%s -o name | xargs %s patch -p '%s'" $kubectl $name $kubectl $patch -}}
{{- $release := printf "%s delete statefulset %s --cascade=orphan" $kubectl $name -}}
{{- fail (printf "storage.size is %s in the StatefulSet, which Kubernetes cannot change to %s. Nothing has changed. These commands enlarge the volumes, and stop no pod %s:\n  %s &&\n  %s\nThen upgrade again." $old $new $manual $enlarge $release) -}}
{{- end -}}
{{- end -}}
{{- end }}
