{{- $name := include "metrolith.name" . -}}
{{- $join := list -}}
{{- range until (max 1 (int .Values.replicas) | int) -}}
{{- $join = append $join (printf "%s-%d.%s-peers:9095" $name . $name) -}}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
  annotations:
    metrolith/admin-api: {{ include "metrolith.adminSource" . }}
    metrolith/storage-size: {{ include "metrolith.storageSize" . | quote }}
data:
  # The first node in `join` bootstraps the cluster once the others have contacted it. A single node joins nobody.
  metrolith.yaml: |
    {{- include "metrolith.config" . | nindent 4 }}
    {{- if gt (len $join) 1 }}
    join: {{ join "," $join }}
    {{- end }}
  {{- if (.Values.queriers).replicas }}
  querier.yaml: |
    {{- include "metrolith.config" . | nindent 4 }}
    join: {{ join "," $join }}
  {{- end }}
  {{- range $name, $text := .Values.rules }}
  {{ $name }}.rules.yml: {{ toJson $text }}
  {{- end }}
