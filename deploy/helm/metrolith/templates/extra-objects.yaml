{{- /* Only a text is a template, so that the `{{ $labels.job }}` of a PrometheusRule needs no escaping. */}}
{{- range .Values.extraObjects }}
---
{{- if kindIs "string" . }}
{{ tpl . $ }}
{{- else }}
{{ toYaml . }}
{{- end }}
{{- end }}
