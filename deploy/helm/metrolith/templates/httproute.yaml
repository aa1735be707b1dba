{{- if (.Values.httpRoute).enabled }}
{{- $name := include "metrolith.name" . }}
{{- $route := .Values.httpRoute }}
{{- if not $route.parentRefs }}{{ fail "httpRoute.parentRefs must name at least one Gateway" }}{{ end }}
{{- include "metrolith.refuseOpen" (list . "httpRoute.enabled") }}
# The API server's defaults are written out, or Argo CD and Flux would report them as drift.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
  {{- with $route.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  parentRefs:
    {{- range $route.parentRefs }}
    - {{ mergeOverwrite (dict "group" "gateway.networking.k8s.io" "kind" "Gateway") . | toJson }}
    {{- end }}
  {{- with $route.hostnames }}
  hostnames: {{ toJson . }}
  {{- end }}
  rules:
    - matches:
        - path: {type: PathPrefix, value: {{ include "metrolith.path" . | quote }}}
      backendRefs:
        - {group: "", kind: Service, name: {{ $name }}, port: 9009, weight: 1}
      {{- with $route.timeouts }}
      timeouts: {{ toJson . }}
      {{- end }}
{{- end }}
