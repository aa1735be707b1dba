# Only the nodes need to reach the gRPC port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: metrolith
  labels: {app.kubernetes.io/name: metrolith}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: metrolith}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {protocol: TCP, port: http}
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: metrolith}
      ports:
        - {protocol: TCP, port: grpc}
