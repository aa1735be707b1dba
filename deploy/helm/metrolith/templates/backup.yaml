{{- if (.Values.backup).to }}
{{- $backup := .Values.backup }}
{{- $name := include "metrolith.name" . }}
{{- if ne (toString (include "metrolith.config" . | fromYaml).enable_admin_api) "true" }}
{{- fail "backup.to needs config.enable_admin_api: true" }}
{{- end -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  labels: {app.kubernetes.io/name: {{ $name }}-backup}
spec:
  {{- /* An upgrade with --reuse-values has no values that are newer than its release. */}}
  schedule: {{ $backup.schedule | default "30 2 * * *" | quote }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A run that hangs must not hold up the later ones. The next run keeps the files that this one has copied.
      activeDeadlineSeconds: 82800
      backoffLimit: 3
      template:
        metadata:
          labels: {{- toYaml (merge (dict "app.kubernetes.io/name" (print $name "-backup")) (.Values.podLabels | default dict)) | nindent 12 }}
          {{- with .Values.podAnnotations }}
          annotations: {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          {{- with $backup.serviceAccountName | default .Values.serviceAccountName | default (and (include "metrolith.hasIdentity" .) $name) }}
          serviceAccountName: {{ . }}
          {{- end }}
          {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
          {{- with $value }}
          {{ $key }}: {{ toJson . }}
          {{- end }}
          {{- end }}
          {{- with (.Values.affinity).nodeAffinity }}
          affinity: {nodeAffinity: {{ toJson . }}}
          {{- end }}
          securityContext: {{- include "metrolith.podSecurity" . | nindent 12 }}
          containers:
            - name: backup
              image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
              {{- with .Values.image.pullPolicy }}
              imagePullPolicy: {{ . }}
              {{- end }}
              args:
                - backup
                - {{ print "--to=" $backup.to | quote }}
                - {{ print "--url=" ($backup.url | default (printf "%s://%s:9009" (.Values.web.https | default false | ternary "https" "http") $name)) | quote }}
                {{- with dig "keep" 14 $backup | int }}
                - --keep={{ . }}
                - --yes
                {{- end }}
                {{- range $backup.extraArgs }}
                - {{ quote . }}
                {{- end }}
              {{- with .Values.extraEnv }}
              env: {{ toJson . }}
              {{- end }}
              {{- $sources := .Values.extraEnvFrom | default list }}
              {{- with $backup.secret | default .Values.bucketSecret }}
              {{- $sources = append $sources (dict "secretRef" (dict "name" . "optional" (not $backup.secret))) }}
              {{- end }}
              {{- with $sources }}
              envFrom: {{ toJson . }}
              {{- end }}
              resources: {{ toJson ($backup.resources | default dict) }}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              {{- with .Values.extraVolumeMounts }}
              volumeMounts: {{ toJson . }}
              {{- end }}
          {{- with .Values.extraVolumes }}
          volumes: {{ toJson . }}
          {{- end }}
{{- end }}
