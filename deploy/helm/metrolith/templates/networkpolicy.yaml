# Only the nodes need to reach the gRPC port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "metrolith.name" . }}
  labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
spec:
  podSelector:
    {{ include "metrolith.allPods" . }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {protocol: TCP, port: http}
    - from:
        - podSelector:
            {{ include "metrolith.allPods" . }}
      ports:
        - {protocol: TCP, port: grpc}
