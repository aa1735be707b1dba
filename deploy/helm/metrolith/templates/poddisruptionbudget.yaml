# Of three replicas two are a majority: only one pod at a time may be away on purpose.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "metrolith.name" . }}
  labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
