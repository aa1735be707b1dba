{{- if or (.Values.scraping).enabled (.Values.operator).enabled }}
{{- $name := include "metrolith.name" . }}
{{- if dig "rbac" true (.Values.scraping | default dict) }}
{{- /* Releases of one name in two namespaces must not share a role. */}}
{{- $role := printf "%s:%s" .Release.Namespace $name }}
{{- range $namespace := (.Values.scraping).namespaces | default (list "") }}
{{- $kind := ternary "ClusterRole" "Role" (empty $namespace) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ quote $role }}
  {{- with $namespace }}
  namespace: {{ quote . }}
  {{- end }}
  labels: {app.kubernetes.io/name: {{ $name }}}
rules:
  - {apiGroups: [""], resources: [pods, services, endpoints], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [ingresses], verbs: [list, watch]}
  # For attach_metadata.
  - {apiGroups: [apps], resources: [replicasets], verbs: [list, watch]}
  - {apiGroups: [batch], resources: [jobs], verbs: [list, watch]}
  {{- if ($.Values.operator).enabled }}
  - apiGroups: [monitoring.coreos.com]
    resources: [servicemonitors, podmonitors, probes, scrapeconfigs, prometheusrules, alertmanagerconfigs]
    verbs: [list, watch]
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [list, watch]}
  {{- end }}
  {{- if not $namespace }}
  - {apiGroups: [""], resources: [nodes, namespaces], verbs: [list, watch]}
  # The metrics of kubelets and API servers. nodes/proxy would also allow running commands in any pod.
  - {apiGroups: [""], resources: [nodes/metrics], verbs: [get]}
  - {nonResourceURLs: [/metrics, /metrics/slis], verbs: [get]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ quote $role }}
  {{- with $namespace }}
  namespace: {{ quote . }}
  {{- end }}
  labels: {app.kubernetes.io/name: {{ $name }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $role }}}
subjects:
  - kind: ServiceAccount
    name: {{ $.Values.serviceAccountName | default $name }}
    namespace: {{ quote $.Release.Namespace }}
{{- end }}
{{- end }}
{{- end }}
