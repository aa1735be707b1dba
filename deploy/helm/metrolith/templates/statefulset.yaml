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
  updateStrategy: {type: RollingUpdate}
  # Let a pod catch up and regain leadership before the next one restarts.
  minReadySeconds: 15
  selector:
    matchLabels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9009"
        # A configuration change triggers a rolling restart.
        checksum/config: {{ include (print .Template.BasePath "/configmap.yaml") . | sha256sum }}
    spec:
      automountServiceAccountToken: false
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      # 5 s of preStop, and at most 30 s to transfer leadership and write snapshots.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
      topologySpreadConstraints:
        # A soft constraint, so that machines without zone labels also work.
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
      containers:
        - name: metrolith
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          args:
            - serve
            - --config=/etc/metrolith/metrolith.yaml
            - --node-name=$(POD_NAME)
            - --grpc-advertise=$(POD_NAME).{{ include "metrolith.name" . }}-peers:9095
            - --zone=$(ZONE)
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # Kubernetes 1.35+ copies this label from the machine. Without it, replicas are only spread over nodes.
            - name: ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
          {{- if .Values.bucketSecret }}
          envFrom:
            # AWS_REGION, AWS_ACCESS_KEY_ID, …; not needed with workload identity.
            - secretRef: {name: {{ .Values.bucketSecret }}, optional: true}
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
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/metrolith}
            - {name: config, mountPath: /etc/metrolith, readOnly: true}
            {{- if .Values.tlsSecret }}
            - {name: tls, mountPath: /etc/metrolith-tls, readOnly: true}
            {{- end }}
            {{- if .Values.web.secret }}
            - {name: web, mountPath: /etc/metrolith-web, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ include "metrolith.name" . }}}
        {{- with .Values.tlsSecret }}
        - {name: tls, secret: {secretName: {{ . }}}}
        {{- end }}
        {{- with .Values.web.secret }}
        - {name: web, secret: {secretName: {{ . }}}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
