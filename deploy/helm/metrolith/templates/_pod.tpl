{{/* The template of a pod. Takes the root context, and whether the pod is a stateless querier. */}}
{{- define "metrolith.pod" -}}
{{- $isQuerier := last . -}}
{{- with first . -}}
{{- $app := print (include "metrolith.name" .) (ternary "-querier" "" $isQuerier) -}}
{{- $scraping := ternary dict (.Values.scraping | default dict) $isQuerier -}}
{{- $discovers := or $scraping.enabled (and (not $isQuerier) (.Values.operator).enabled) -}}
{{- $alertmanager := ternary dict (.Values.alertmanager | default dict) $isQuerier -}}
{{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9009" -}}
{{- if .Values.web.https }}{{ $_ := set $annotations "prometheus.io/scheme" "https" }}{{ end -}}
{{- $clusterSecret := include "metrolith.clusterSecret" . -}}
{{- $tlsSecret := include "metrolith.tlsSecret" . -}}
{{- $checksum := include "metrolith.checksum" . -}}
metadata:
  labels: {{- toYaml (merge (dict "app.kubernetes.io/name" $app) (.Values.podLabels | default dict)) | nindent 4 }}
  annotations: {{- toYaml (merge (dict "checksum/config" $checksum) (.Values.podAnnotations | default dict) $annotations) | nindent 4 }}
spec:
  automountServiceAccountToken: {{ $discovers | default false }}
  {{- with .Values.serviceAccountName | default (and (or $discovers (include "metrolith.hasIdentity" .)) (include "metrolith.name" .)) }}
  serviceAccountName: {{ . }}
  {{- end }}
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- include "metrolith.scheduling" (list . $app $isQuerier) | nindent 2 }}
  # 5 s of preStop, and at most 30 s to transfer leadership and write snapshots.
  terminationGracePeriodSeconds: 60
  securityContext: {{- include "metrolith.podSecurity" . | nindent 4 }}
  containers:
    - name: metrolith
      image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
      {{- with .Values.image.pullPolicy }}
      imagePullPolicy: {{ . }}
      {{- end }}
      args:
        - serve
        - --config=/etc/metrolith/{{ ternary "querier" "metrolith" $isQuerier }}.yaml
        - --node-name=$(POD_NAME)
        {{- if $isQuerier }}
        - --roles=query
        - --grpc-advertise=$(POD_IP):9095
        {{- else }}
        - --grpc-advertise=$(POD_NAME).{{ include "metrolith.name" . }}-peers:9095
        {{- end }}
        - --zone=$(ZONE)
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef: {apiVersion: v1, fieldPath: metadata.name}
        {{- if $isQuerier }}
        - name: POD_IP
          valueFrom:
            fieldRef: {apiVersion: v1, fieldPath: status.podIP}
        {{- end }}
        # Kubernetes 1.35+ copies this label from the machine. Without it, replicas are only spread over nodes.
        - name: ZONE
          valueFrom:
            fieldRef: {apiVersion: v1, fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
        {{- if not $isQuerier }}
        # A pod that is added again gets the volume of the node that was removed.
        - {name: METROLITH_REJOIN_AFTER_REMOVAL, value: "true"}
        {{- end }}
        {{- if $clusterSecret }}
        # A variable, because 0.3.0 refuses the setting in a file.
        - {name: METROLITH_CLUSTER_SECRET_FILE, value: /etc/metrolith-cluster/token}
        {{- end }}
        {{- with .Values.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- if or .Values.bucketSecret .Values.extraEnvFrom }}
      envFrom:
        {{- with .Values.bucketSecret }}
        # AWS_REGION, AWS_ACCESS_KEY_ID, …; not needed with workload identity.
        - secretRef: {name: {{ . }}, optional: true}
        {{- end }}
        {{- with .Values.extraEnvFrom }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
      ports:
        - {name: http, containerPort: 9009}
        - {name: grpc, containerPort: 9095}
      # Succeeds as soon as the process runs, even while it waits for its cluster.
      startupProbe:
        httpGet: {path: /-/healthy, port: http{{ if .Values.web.https }}, scheme: HTTPS{{ end }}}
        periodSeconds: 5
        failureThreshold: 360
      livenessProbe:
        httpGet: {path: /-/healthy, port: http{{ if .Values.web.https }}, scheme: HTTPS{{ end }}}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: /-/ready, port: http{{ if .Values.web.https }}, scheme: HTTPS{{ end }}}
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 2
      lifecycle:
        preStop:
          # Wait until traffic stops arriving. Needs Kubernetes 1.30+, because the image has no sleep command.
          sleep: {seconds: 5}
      resources: {{- toYaml (ternary (.Values.queriers).resources .Values.resources $isQuerier) | nindent 8 }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/metrolith}
        - {name: config, mountPath: /etc/metrolith, readOnly: true}
        {{- if $clusterSecret }}
        - {name: cluster, mountPath: /etc/metrolith-cluster, readOnly: true}
        {{- end }}
        {{- if $tlsSecret }}
        - {name: tls, mountPath: /etc/metrolith-tls, readOnly: true}
        {{- end }}
        {{- if .Values.web.secret }}
        - {name: web, mountPath: /etc/metrolith-web, readOnly: true}
        {{- end }}
        {{- if $alertmanager.secret }}
        - {name: alertmanager, mountPath: /etc/metrolith-alertmanager, readOnly: true}
        {{- end }}
        {{- range $index, $secret := $scraping.secrets }}
        - {name: scrape-{{ $index }}, mountPath: /etc/metrolith-secrets/{{ $secret }}, readOnly: true}
        {{- end }}
        {{- with .Values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    {{- if $isQuerier }}
    - {name: data, emptyDir: {}}
    {{- end }}
    - name: config
      configMap: {name: {{ include "metrolith.name" . }}}
    {{- with $clusterSecret }}
    # `items` makes a pod wait until the key is there.
    - name: cluster
      secret: {secretName: {{ quote . }}, items: [{key: token, path: token}]}
    {{- end }}
    {{- with $tlsSecret }}
    - {name: tls, secret: {secretName: {{ . }}}}
    {{- end }}
    {{- with .Values.web.secret }}
    - {name: web, secret: {secretName: {{ . }}}}
    {{- end }}
    {{- with $alertmanager.secret }}
    - {name: alertmanager, secret: {secretName: {{ quote . }}}}
    {{- end }}
    {{- range $index, $secret := $scraping.secrets }}
    - {name: scrape-{{ $index }}, secret: {secretName: {{ quote $secret }}}}
    {{- end }}
    {{- with .Values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}

{{- define "metrolith.podSecurity" -}}
{{- $security := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- /* An upgrade with --reuse-values has no values that are newer than its release. */}}
{{- $ids := dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 }}
{{- range $key, $value := ternary .Values.podSecurityContext $ids (hasKey .Values "podSecurityContext") }}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $security $key $value }}{{ end }}
{{- end }}
{{- toYaml $security }}
{{- end }}
