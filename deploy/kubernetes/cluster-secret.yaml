# Kubernetes fills this Secret with a token of an account that has no rights, which the nodes use as their shared secret.
# So it is the same after every apply, and no file has to hold it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: metrolith-cluster-secret
  labels: {app.kubernetes.io/name: metrolith}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Secret
metadata:
  name: metrolith-cluster-secret
  labels: {app.kubernetes.io/name: metrolith}
  annotations: {kubernetes.io/service-account.name: metrolith-cluster-secret}
type: kubernetes.io/service-account-token
