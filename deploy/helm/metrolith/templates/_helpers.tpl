{{/* The name of the release's objects, also used as the pod selector label. */}}
{{- define "metrolith.name" -}}
{{- $name := .Release.Name -}}
{{- if not (contains .Chart.Name $name) }}{{ $name = printf "%s-%s" $name .Chart.Name }}{{ end -}}
{{- $name | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{/* Selects the pods of all nodes, queriers included. */}}
{{- define "metrolith.allPods" -}}
{{- $name := include "metrolith.name" . -}}
{{- if (.Values.queriers).replicas -}}
matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [{{ $name }}, {{ $name }}-querier]}]
{{- else -}}
matchLabels: {app.kubernetes.io/name: {{ $name }}}
{{- end -}}
{{- end }}

{{/* Not empty if the chart creates a service account for all pods. */}}
{{- define "metrolith.hasIdentity" -}}
{{- if or (.Values.serviceAccount).create (.Values.serviceAccount).annotations }}true{{ end -}}
{{- end }}

{{/*
The Secret by which the nodes know each other. Empty if the values give them another way. It stays beside `certificate`,
so that a rollout can turn that on and off.
*/}}
{{- define "metrolith.clusterSecret" -}}
{{- if .Values.clusterSecret }}{{ .Values.clusterSecret }}
{{- else if not (or .Values.tlsSecret .Values.config.grpc_tls .Values.config.cluster_secret_file) -}}
{{ include "metrolith.name" . }}-cluster-secret
{{- end -}}
{{- end }}

{{/* The Secret with the certificate between the nodes, if they have one. */}}
{{- define "metrolith.tlsSecret" -}}
{{- if not (.Values.certificate).enabled }}{{ .Values.tlsSecret }}
{{- else if .Values.tlsSecret }}{{ fail "tlsSecret names an existing certificate: remove it, or certificate.enabled" }}
{{- else }}{{ include "metrolith.name" . }}-tls
{{- end -}}
{{- end }}

{{/* The path below which an Ingress or an HTTPRoute leads to the service. */}}
{{- define "metrolith.path" -}}
{{- (urlParse (.Values.config.external_url | default "")).path | trimSuffix "/" | default "/" -}}
{{- end }}

{{/* Not empty if clients must log in. A web.yml that only turns on TLS is noticed where Helm can read it. */}}
{{- define "metrolith.hasLogins" -}}
{{- if .Values.web.secret -}}
{{- $web := lookup "v1" "Secret" .Release.Namespace .Values.web.secret | dig "data" "web.yml" "" | b64dec | fromYaml -}}
{{- $others := omit $web "tls_server_config" "http_server_config" "rate_limit" -}}
{{- if or (not $web) $others ($web.tls_server_config).client_ca_file ($web.tls_server_config).client_ca }}true{{ end -}}
{{- else if .Values.config.web_config_file }}true{{ end -}}
{{- end }}

{{/* Fails unless somebody authenticates clients. Takes the root context, and the value that exposes the nodes. */}}
{{- define "metrolith.refuseOpen" -}}
{{- $root := first . -}}
{{- if not (or $root.Values.web.gatewayAuthenticates (include "metrolith.hasLogins" $root)) -}}
{{- fail (printf "%s would let anybody who reaches it read and write all tenants. Set web.secret to a Secret whose web.yml has logins (docs/guides/kubernetes.md#authentication), or web.gatewayAuthenticates=true if a gateway in front authenticates every request" (last .)) -}}
{{- end -}}
{{- end }}

{{/*
The source of enable_admin_api: "values", or "inherited" if it stays on because chart 0.1 turned it on by default.
The ConfigMap records the answer, so that removing enable_admin_api from the values of any other release turns it off.
*/}}
{{- define "metrolith.adminSource" -}}
{{- $installed := dict -}}
{{- if and .Release.IsUpgrade (not (hasKey .Values.config "enable_admin_api")) -}}
{{- $installed = lookup "v1" "ConfigMap" .Release.Namespace (include "metrolith.name" .) -}}
{{- end -}}
{{- if eq (toString (dig "data" "metrolith.yaml" "" $installed | fromYaml).enable_admin_api) "true" -}}
{{- dig "metadata" "annotations" "metrolith/admin-api" "inherited" $installed -}}
{{- else }}values{{ end -}}
{{- end }}

{{/* Settings shared by all nodes, except `join`, which changes with their number. */}}
{{- define "metrolith.config" -}}
{{- $fixed := dict "data_dir" "/var/lib/metrolith" "bucket" .Values.bucket -}}
{{- if eq (include "metrolith.adminSource" .) "inherited" }}{{ $_ := set $fixed "enable_admin_api" true }}{{ end -}}
{{- if include "metrolith.tlsSecret" . -}}
{{- $tls := "/etc/metrolith-tls" -}}
{{- $_ := set $fixed "grpc_tls" (dict "cert_file" (printf "%s/tls.crt" $tls) "key_file" (printf "%s/tls.key" $tls) "ca_file" (printf "%s/ca.crt" $tls) "server_name" .Values.tlsServerName) -}}
{{- end -}}
{{- if .Values.rules }}{{ $_ := set $fixed "rule_files" (list "/etc/metrolith/*.rules.yml") }}{{ end -}}
{{- if .Values.web.secret }}{{ $_ := set $fixed "web_config_file" "/etc/metrolith-web/web.yml" }}{{ end -}}
{{- if and .Values.web.https (not .Values.web.secret) (not .Values.config.web_config_file) -}}
{{- fail "web.https needs web.secret, a Secret whose web.yml turns on TLS: without it, the pods serve HTTP and fail their probes" -}}
{{- end -}}
{{- range append (keys $fixed) "join" -}}
{{- if hasKey $.Values.config . }}{{ fail (printf "config.%s is set by the chart: see values.yaml" .) }}{{ end -}}
{{- end -}}
{{- range $key, $port := dict "http" ":9009" "grpc" ":9095" -}}
{{- $address := get $.Values.config $key | default (print "0.0.0.0" $port) | toString -}}
{{- if not (hasSuffix $port $address) }}{{ fail (printf "config.%s must end in %s, the port of the services and probes" $key $port) }}{{ end -}}
{{- $_ := set $fixed $key $address -}}
{{- end -}}
{{- if (.Values.alertmanager).secret -}}
{{- if (.Values.config.alertmanager).config_file }}{{ fail "config.alertmanager.config_file is set by the chart: see values.yaml" }}{{ end -}}
{{- $file := printf "/etc/metrolith-alertmanager/%s" (.Values.alertmanager.key | default "alertmanager.yaml") -}}
{{- $_ := set $fixed "alertmanager" (dict "config_file" $file) -}}
{{- end -}}
{{- if (.Values.scraping).enabled }}{{ if dig "annotatedPods" true .Values.scraping -}}
{{- $job := include "metrolith.podJob" . | fromYaml -}}
{{- range .Values.config.scrape_configs -}}
{{- if eq (toString .job_name) $job.job_name }}{{ fail "config.scrape_configs has its own job kubernetes-pods: set scraping.annotatedPods=false" }}{{ end -}}
{{- end -}}
{{- $_ := set $fixed "scrape_configs" (append (.Values.config.scrape_configs | default list) $job) -}}
{{- end }}{{ end -}}
{{- $defaults := dict -}}
{{- if (.Values.operator).enabled -}}
{{- /* Whoever can create objects in the release's namespace usually holds its service account anyway. */ -}}
{{- $_ := set $defaults "operator" (dict "enabled" true "namespaces" ((.Values.scraping).namespaces | default list) "trusted_namespaces" (list .Release.Namespace)) -}}
{{- $_ = set $defaults "global" (dict "scrape_interval" "30s") -}}
{{- if not .Values.config.evaluation_interval }}{{ $_ = set $defaults.global "evaluation_interval" "30s" }}{{ end -}}
{{- end -}}
{{- toYaml (mergeOverwrite $defaults (deepCopy .Values.config) $fixed) -}}
{{- end }}
