{{- if has (.Values.service).type (list "NodePort" "LoadBalancer") }}
{{- include "metrolith.refuseOpen" (list . (print "service.type=" .Values.service.type)) }}
{{- end }}
# The endpoint for writes and queries. Any node can serve any request.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "metrolith.name" . }}
  labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
  {{- with (.Values.service).annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with (.Values.service).type }}
  type: {{ . }}
  {{- end }}
  selector: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
  ports:
    - {name: http, port: 9009, targetPort: http}
---
# Per-pod DNS names, which the nodes use to reach each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "metrolith.name" . }}-peers
  labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
spec:
  clusterIP: None
  # Nodes have to find each other before they can be ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
  ports:
    - {name: grpc, port: 9095, targetPort: grpc}
    {{- if or (.Values.alertmanager).secret (.Values.config.alertmanager).enabled }}
    # Alerts must also reach a node without a majority, which is not ready.
    - {name: alerts, port: 9009, targetPort: http}
    {{- end }}
