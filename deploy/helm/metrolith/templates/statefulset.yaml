{{- include "metrolith.refuseShrink" . -}}
{{- include "metrolith.refuseOtherVolumes" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "metrolith.name" . }}
  labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
spec:
  serviceName: {{ include "metrolith.name" . }}-peers
  replicas: {{ .Values.replicas }}
  # Start pods together: after a full outage, none becomes ready until a majority is running.
  podManagementPolicy: Parallel
  {{- if (.Values.rollout).manual }}
  updateStrategy: {type: OnDelete}
  {{- else }}
  {{- include "metrolith.refuseUnguarded" . }}
  # Without `partition`, a deleted pod can come back with the previous template.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  {{- end }}
  # Let a pod catch up and regain leadership before the next one restarts.
  minReadySeconds: 15
  selector:
    matchLabels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
  template: {{- include "metrolith.pod" (list . false) | nindent 4 }}
  # The API server's defaults are written out, or Argo CD and Flux would report them as drift.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
      spec:
        accessModes: [ReadWriteOnce]
        volumeMode: Filesystem
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ include "metrolith.storageSize" . | quote }}}
      status: {phase: Pending}
