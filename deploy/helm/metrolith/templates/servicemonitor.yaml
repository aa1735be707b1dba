{{- if (.Values.serviceMonitor).enabled }}
{{- $name := include "metrolith.name" . }}
{{- $defaults := dict "port" "http" "scheme" (ternary "https" "http" (.Values.web.https | default false)) }}
{{- $endpoint := mergeOverwrite $defaults (deepCopy (.Values.serviceMonitor.endpoint | default dict)) }}
{{- /* The shipped alerts select this job, whatever the release is called. */}}
{{- $job := dict "targetLabel" "job" "replacement" "metrolith" }}
{{- $_ := set $endpoint "relabelings" (prepend ($endpoint.relabelings | default list) $job) }}
{{- /* The API server would add the default action, which Argo CD and Flux would report as drift. */}}
{{- range concat $endpoint.relabelings ($endpoint.metricRelabelings | default list) }}
{{- $_ := set . "action" (.action | default "replace") }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- toYaml (merge (dict "app.kubernetes.io/name" $name) (.Values.serviceMonitor.labels | default dict)) | nindent 4 }}
spec:
  selector:
    {{ include "metrolith.allPods" . }}
  endpoints: {{- toYaml (list $endpoint) | nindent 4 }}
{{- end }}
