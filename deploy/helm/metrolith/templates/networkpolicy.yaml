# Without TLS, gRPC is unauthenticated, so only the nodes may reach its port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "metrolith.name" . }}
  labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {protocol: TCP, port: http}
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
      ports:
        - {protocol: TCP, port: grpc}
