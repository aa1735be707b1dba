apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "metrolith.name" . }}
  labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
spec:
  serviceName: {{ include "metrolith.name" . }}-peers
  replicas: {{ .Values.replicas }}
  # After all pods were away none can be ready before a majority runs: they start together.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  # Before the next pod restarts, this one has caught up and leads again.
  minReadySeconds: 15
  selector:
    matchLabels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ include "metrolith.name" . }}}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9009"
        # Another configuration restarts the pods, one after the other.
        checksum/config: {{ include "metrolith.config" . | sha256sum }}
    spec:
      automountServiceAccountToken: false
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      # 5 s of preStop, and at most 30 s in which leads are handed over and snapshots written.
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
        # A cluster whose machines carry no zones can be scheduled as well.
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
            # Kubernetes copies it from the machine from 1.35 on; empty before, and then replicas are spread over nodes only.
            - name: ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
          envFrom:
            # AWS_REGION, AWS_ACCESS_KEY_ID, …; not needed where the pod's identity opens the bucket.
            - secretRef: {name: {{ .Values.bucketSecret }}, optional: true}
          ports:
            - {name: http, containerPort: 9009}
            - {name: grpc, containerPort: 9095}
          # Answers as soon as the process runs, also while it waits for its cluster.
          startupProbe:
            httpGet: {path: /-/healthy, port: http}
            periodSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: {path: /-/healthy, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /-/ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2
          lifecycle:
            preStop:
              # Until no more requests are sent here. Kubernetes 1.30 or later; the image has no shell to sleep in.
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
      volumes:
        - name: config
          configMap: {name: {{ include "metrolith.name" . }}}
        {{- with .Values.tlsSecret }}
        - {name: tls, secret: {secretName: {{ . }}}}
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
