{{- if .Values.serviceAccountName }}
{{- if include "metrolith.hasIdentity" . }}{{ fail "serviceAccountName names an existing account: remove it, or serviceAccount" }}{{ end }}
{{- else if or (include "metrolith.hasIdentity" .) (.Values.scraping).enabled (.Values.operator).enabled }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "metrolith.name" . }}
  labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
  {{- with (.Values.serviceAccount).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
