apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metrolith
  labels: {app.kubernetes.io/name: metrolith}
spec:
  serviceName: metrolith-peers
  replicas: 3
  # Start pods together: after a full outage, none becomes ready until a majority is running.
  podManagementPolicy: Parallel
  # Without `partition`, a deleted pod can come back with the previous template.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  # Let a pod catch up and regain leadership before the next one restarts.
  minReadySeconds: 15
  selector:
    matchLabels: {app.kubernetes.io/name: metrolith}
  template:
    metadata:
      labels: {app.kubernetes.io/name: metrolith}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9009"
    spec:
      automountServiceAccountToken: false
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
                matchLabels: {app.kubernetes.io/name: metrolith}
      topologySpreadConstraints:
        # A soft constraint, so that machines without zone labels also work.
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: metrolith}
      containers:
        - name: metrolith
          image: metrolith:0.4.0
          args:
            - serve
            - --config=/etc/metrolith/metrolith.yaml
            - --node-name=$(POD_NAME)
            - --grpc-advertise=$(POD_NAME).metrolith-peers:9095
            - --zone=$(ZONE)
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {apiVersion: v1, fieldPath: metadata.name}
            # Kubernetes 1.35+ copies this label from the machine. Without it, replicas are only spread over nodes.
            - name: ZONE
              valueFrom:
                fieldRef: {apiVersion: v1, fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            # A pod that is added again gets the volume of the node that was removed.
            - {name: METROLITH_REJOIN_AFTER_REMOVAL, value: "true"}
            # A variable, because 0.3.0 refuses the setting in a file.
            - {name: METROLITH_CLUSTER_SECRET_FILE, value: /etc/metrolith-cluster/token}
          envFrom:
            # AWS_REGION, AWS_ACCESS_KEY_ID, …; not needed with workload identity.
            - secretRef: {name: metrolith-bucket, optional: true}
          ports:
            - {name: http, containerPort: 9009}
            - {name: grpc, containerPort: 9095}
          # Succeeds as soon as the process runs, even while it waits for its cluster.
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
              # Wait until traffic stops arriving. Needs Kubernetes 1.30+, because the image has no sleep command.
              sleep: {seconds: 5}
          resources:
            requests: {cpu: "1", memory: 4Gi}
            limits: {memory: 6Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/metrolith}
            - {name: config, mountPath: /etc/metrolith, readOnly: true}
            - {name: cluster, mountPath: /etc/metrolith-cluster, readOnly: true}
            # - {name: tls, mountPath: /etc/metrolith-tls, readOnly: true}
            # - {name: alertmanager, mountPath: /etc/metrolith-alertmanager, readOnly: true}
      volumes:
        - name: config
          configMap: {name: metrolith}
        # `items` makes a pod wait until the key is there.
        - name: cluster
          secret: {secretName: metrolith-cluster-secret, items: [{key: token, path: token}]}
        # - {name: tls, secret: {secretName: metrolith-tls}}
        # - {name: alertmanager, secret: {secretName: metrolith-alertmanager}}
  # The API server's defaults are written out, or Argo CD and Flux would report them as drift.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {app.kubernetes.io/name: metrolith}
      spec:
        accessModes: [ReadWriteOnce]
        volumeMode: Filesystem
        resources:
          requests: {storage: 50Gi}
      status: {phase: Pending}
