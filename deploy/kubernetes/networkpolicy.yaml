# Without TLS, gRPC is unauthenticated, so only the nodes may reach its port.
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
