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

{{/* The ready pods of the StatefulSet, as a map from each one's number to its metadata. Empty under `helm template`. */}}
{{- define "metrolith.readyPods" -}}
{{- $name := include "metrolith.name" . -}}
{{- $ready := dict -}}
{{- range $pod := (lookup "v1" "Pod" .Release.Namespace "").items -}}
{{- $labels := $pod.metadata.labels | default dict -}}
{{- $isOwn := and (eq (get $labels "app.kubernetes.io/name") $name) (hasKey $labels "statefulset.kubernetes.io/pod-name") -}}
{{- range dig "status" "conditions" list $pod -}}
{{- if and $isOwn (not $pod.metadata.deletionTimestamp) (eq .type "Ready") (eq .status "True") -}}
{{- $_ := set $ready (trimPrefix (print $name "-") $pod.metadata.name) (pick $pod.metadata "name" "annotations") -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- toJson $ready -}}
{{- end }}

{{/*
Refuses an upgrade while a pod that stays is down and no guard would make it wait. That includes the upgrade that brings
the guard, because Helm changes the StatefulSet first.
*/}}
{{- define "metrolith.refuseUnguarded" -}}
{{- if and .Release.IsUpgrade .Values.replicas -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "metrolith.name" .) -}}
{{- $wanted := min (dig "spec" "replicas" 0 $installed) .Values.replicas | int -}}
{{- $ready := 0 -}}
{{- range keys (include "metrolith.readyPods" . | fromJson) -}}
{{- if lt (atoi .) $wanted }}{{ $ready = add1 $ready }}{{ end -}}
{{- end -}}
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

{{/* Refuses what the guard's policy `replicas` refuses, but before Helm has changed anything, and also without the guard. */}}
{{- define "metrolith.refuseShrink" -}}
{{- $name := include "metrolith.name" . -}}
{{- $members := list -}}
{{- if and .Release.IsUpgrade .Values.replicas -}}
{{- range $number, $pod := include "metrolith.readyPods" . | fromJson -}}
{{- $isExempt := eq (dig "annotations" "metrolith/unguarded" "" $pod) "true" -}}
{{- if and (not $isExempt) (ge (atoi $number) (int $.Values.replicas)) }}{{ $members = append $members $pod.name }}{{ end -}}
{{- end -}}
{{- end -}}
{{- if $members -}}
{{- $kubectl := print "\n  kubectl -n " .Release.Namespace -}}
{{- $steps := "" -}}
{{- range $members -}}
{{- $steps = printf "%s%s exec %s-0 -- metrolith cluster drain %s --wait" $steps $kubectl $name . -}}
{{- end -}}
{{- $steps = printf "%s%s exec %s-0 -- metrolith cluster remove %s" $steps $kubectl $name (join " " $members) -}}
{{- $steps = printf "%s%s wait --for=condition=Ready=false pod %s" $steps $kubectl (join " " $members) -}}
{{- if lt (int .Values.replicas) 3 -}}
{{- $steps = print $steps "\nFewer than three nodes keep one copy of each shard, so each drain also needs --fewer-copies." -}}
{{- end -}}
{{- fail (printf "replicas=%d would stop nodes of the cluster, which could cost the majority. Nothing has changed. Remove them first, which needs config.enable_admin_api (docs/guides/kubernetes.md#remove-nodes):%s\nThen upgrade again." (int .Values.replicas) $steps) -}}
{{- end -}}
{{- end }}
