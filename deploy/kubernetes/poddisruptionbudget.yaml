# A majority needs two of three replicas, so only one pod may be evicted at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: metrolith
  labels: {app.kubernetes.io/name: metrolith}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: metrolith}
