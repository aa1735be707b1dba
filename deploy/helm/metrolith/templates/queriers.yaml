{{- if (.Values.queriers).replicas }}
{{- $name := printf "%s-querier" (include "metrolith.name" .) }}
{{- $scales := gt (int .Values.queriers.maxReplicas) (int .Values.queriers.replicas) -}}
# Stateless nodes. Their own label keeps them out of the disruption budget of the nodes that vote.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  {{- if not $scales }}
  replicas: {{ .Values.queriers.replicas }}
  {{- end }}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template: {{- include "metrolith.pod" (list . true) | nindent 4 }}
---
# The endpoint for dashboards.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: http, port: 9009, targetPort: http}
{{- if $scales }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ .Values.queriers.replicas }}
  maxReplicas: {{ .Values.queriers.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: {{ .Values.queriers.targetCPUPercent }}}
{{- end }}
{{- end }}
