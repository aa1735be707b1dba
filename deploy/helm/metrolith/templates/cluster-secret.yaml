{{- if and (include "metrolith.clusterSecret" .) (not .Values.clusterSecret) }}
{{- $name := include "metrolith.name" . }}
# Kubernetes fills this Secret with a token of an account that has no rights, which the nodes use as their shared secret.
# So it is the same after every apply, and no file has to hold it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-cluster-secret
  labels: {app.kubernetes.io/name: {{ $name }}}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-cluster-secret
  labels: {app.kubernetes.io/name: {{ $name }}}
  annotations: {kubernetes.io/service-account.name: {{ $name }}-cluster-secret}
type: kubernetes.io/service-account-token
{{- end }}
