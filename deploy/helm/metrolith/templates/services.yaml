# Where clients write and query: any node answers for all.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "metrolith.name" . }}
  labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
spec:
  selector: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
  ports:
    - {name: http, port: 9009, targetPort: http}
---
# Names of the single pods, under which the nodes know each other.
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
