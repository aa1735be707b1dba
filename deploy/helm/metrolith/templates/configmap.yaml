apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "metrolith.name" . }}
  labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
data:
  metrolith.yaml: |
    {{- include "metrolith.config" . | nindent 4 }}
  {{- range $name, $text := .Values.rules }}
  {{ $name }}.rules.yml: {{ toJson $text }}
  {{- end }}
