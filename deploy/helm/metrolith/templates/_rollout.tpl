{{/* Starts the names of the guard's objects, which belong to no namespace. */}}
{{- define "metrolith.guard" -}}
{{ .Release.Namespace }}.{{ include "metrolith.name" . }}
{{- end }}

{{/* Changes with the settings that need a restart: all but `join` and those in reloadable.yaml. */}}
{{- define "metrolith.checksum" -}}
{{- $config := include "metrolith.config" . | fromYaml -}}
{{- range (.Files.Get "reloadable.yaml" | fromYaml).settings -}}
{{- $path := splitList "." . -}}
{{- $section := get $config (first $path) -}}
{{- if and (rest $path) (kindIs "map" $section) }}{{ $_ := unset $section (last $path) }}{{ end -}}
{{- if not (and (rest $path) $section) }}{{ $_ := unset $config (first $path) }}{{ end -}}
{{- end -}}
{{- toJson $config | sha256sum -}}
{{- end }}

{{/*
Refuses an upgrade while a pod is down and no guard would make it wait. That includes the upgrade that brings the
guard, because Helm changes the StatefulSet first.
*/}}
{{- define "metrolith.refuseUnguarded" -}}
{{- if and .Release.IsUpgrade .Values.replicas -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "metrolith.name" .) -}}
{{- $ready := dig "status" "readyReplicas" 0 $installed | int -}}
{{- $wanted := dig "spec" "replicas" 0 $installed | int -}}
{{- if and $ready (lt $ready $wanted) -}}
{{- $binding := dict -}}
{{- if dig "guard" true (.Values.rollout | default dict) -}}
{{- $binding = lookup "admissionregistration.k8s.io/v1" "ValidatingAdmissionPolicyBinding" "" (print (include "metrolith.guard" .) "-pods") -}}
{{- end -}}
{{- if not $binding -}}
{{- fail (printf "only %d of %d pods are ready, so restarting another could cost the majority. Repair the pod first, or set rollout.manual=true, which restarts no pod" $ready $wanted) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}
