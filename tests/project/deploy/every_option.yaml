# Values that turn on every option of the Helm chart, except those of other_options.yaml.
image: {repository: registry.test/metrolith, tag: "1", pullPolicy: Always}
imagePullSecrets: [{name: registry}]
replicas: 5
bucket: az://metrics/metrolith
bucketSecret: ""
serviceAccount: {create: true, annotations: {azure.workload.identity/client-id: "0123"}}
config:
  enable_admin_api: true
  external_url: https://metrics.test/store/
  limits: {max_global_series_per_user: 30000000}
tlsSecret: peers
tlsServerName: peers.test
rules: {none: "groups: []"}
alertmanager: {secret: pager, key: pager.yaml}
scraping: {enabled: true, secrets: [targets]}
operator: {enabled: true}
podSecurityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
web: {secret: web, https: true}
resources: {limits: {memory: 8Gi}}
queriers:
  replicas: 2
  maxReplicas: 9
  targetCPUPercent: 60
  resources: {limits: {memory: 7Gi}}
  nodeSelector: {pool: spot}
  tolerations: [{key: spot, operator: Exists}]
  affinity:
    nodeAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - {weight: 1, preference: {matchExpressions: [{key: fast, operator: Exists}]}}
backup:
  to: az://backups/metrolith
  schedule: "0 */6 * * *"
  keep: 28
  secret: backups
  serviceAccountName: backups
  url: https://metrics.test/store
  extraArgs: [--verify]
  resources: {limits: {memory: 2Gi}}
service: {type: LoadBalancer, annotations: {balancer.test/internal: "true"}}
ingress:
  enabled: true
  className: proxy
  annotations: {cert-manager.io/cluster-issuer: public}
  hosts: [metrics.test, "*.metrics.test"]
  tls: [{hosts: [metrics.test], secretName: public}]
httpRoute:
  enabled: true
  annotations: {external-dns.alpha.kubernetes.io/ttl: "60"}
  parentRefs: [{name: public, namespace: gateways}]
  hostnames: [metrics.test]
  timeouts: {request: 5m}
extraObjects:
  - {apiVersion: v1, kind: ConfigMap, metadata: {name: plain}, data: {summary: "{{ $labels.job }} is down"}}
  - |
    apiVersion: v1
    kind: ConfigMap
    metadata: {name: {{ .Release.Name }}-templated}
serviceMonitor:
  enabled: true
  labels: {release: monitoring}
  endpoint:
    interval: 15s
    authorization: {credentials: {name: monitor, key: token}}
    relabelings: [{targetLabel: cluster, replacement: eu}]
podAnnotations: {prometheus.io/scrape: "false"}
podLabels: {azure.workload.identity/use: "true"}
extraEnv: [{name: AZURE_STORAGE_ACCOUNT_NAME, value: metrics}]
extraEnvFrom: [{configMapRef: {name: proxy}}]
extraVolumes: [{name: authorities, configMap: {name: authorities}}]
extraVolumeMounts: [{name: authorities, mountPath: /etc/authorities}]
priorityClassName: system-cluster-critical
nodeSelector: {pool: storage}
tolerations: [{key: storage, operator: Exists}]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: ssd, operator: Exists}]}]
topologySpreadConstraints: [{maxSkew: 1, topologyKey: rack, whenUnsatisfiable: DoNotSchedule}]
