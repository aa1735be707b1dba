{{- if (.Values.certificate).enabled }}
{{- $name := include "metrolith.name" . }}
{{- $issuer := dict "group" "cert-manager.io" "kind" "Issuer" "name" (print $name "-ca") }}
{{- $names := list .Values.tlsServerName }}
{{- range $service := list $name (print $name "-querier") (print $name "-peers") }}
{{- $names = concat $names (list $service (print $service "." $.Release.Namespace) (print $service "." $.Release.Namespace ".svc") (print $service "." $.Release.Namespace ".svc.cluster.local")) }}
{{- end }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  secretName: {{ include "metrolith.tlsSecret" . }}
  issuerRef: {{ mergeOverwrite $issuer (.Values.certificate.issuerRef | default dict) | toJson }}
  dnsNames: {{ concat $names (.Values.certificate.dnsNames | default list) | uniq | toJson }}
  # Each node is a server and a client.
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
{{- if not .Values.certificate.issuerRef }}
---
# A CA of the release's own, because every certificate of the CA that has the nodes' name counts as a node.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  ca: {secretName: {{ $name }}-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  secretName: {{ $name }}-ca
  issuerRef: {group: cert-manager.io, kind: Issuer, name: {{ $name }}-self-signed}
  isCA: true
  commonName: {{ $name }}-ca
  duration: 87600h0m0s
  # The pods get a renewal at different times. With the same key, each accepts the others' certificates meanwhile.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {app.kubernetes.io/name: {{ $name }}}
spec:
  selfSigned: {}
{{- end }}
{{- end }}
