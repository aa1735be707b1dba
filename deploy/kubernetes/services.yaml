# The endpoint for writes and queries. Any node can serve any request.
apiVersion: v1
kind: Service
metadata:
  name: metrolith
  labels: {app.kubernetes.io/name: metrolith}
spec:
  selector: {app.kubernetes.io/name: metrolith}
  ports:
    - {name: http, port: 9009, targetPort: http}
---
# Per-pod DNS names, which the nodes use to reach each other.
apiVersion: v1
kind: Service
metadata:
  name: metrolith-peers
  labels: {app.kubernetes.io/name: metrolith}
spec:
  clusterIP: None
  # Nodes have to find each other before they can be ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: metrolith}
  ports:
    - {name: grpc, port: 9095, targetPort: grpc}
    # Alerts must also reach a node without a majority, which is not ready.
    # - {name: alerts, port: 9009, targetPort: http}
