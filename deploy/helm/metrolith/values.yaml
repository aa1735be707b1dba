# The image built from deploy/Dockerfile. The tag defaults to the chart's appVersion.
image:
  repository: registry.example.org/metrolith
  tag: ""
  pullPolicy: ""
imagePullSecrets: []

# Number of nodes. A lower one is refused until the nodes that go are removed (docs/guides/kubernetes.md#remove-nodes).
replicas: 3

# How the pods restart after a change (docs/guides/kubernetes.md#rollouts).
rollout:
  # Creates admission policies that make a rollout wait while a pod is down, and refuse to scale a node away. That takes
  # rights on the whole cluster.
  guard: true
  # Restarts no pod. Each gets the change when you delete it.
  manual: false

# Long-term storage shared by all nodes. It cannot be changed later.
bucket: s3://metrics/metrolith
# Secret with the bucket credentials (AWS_REGION, AWS_ACCESS_KEY_ID, …). Optional with workload identity.
bucketSecret: metrolith-bucket
# An existing service account for the pods.
serviceAccountName: ""
# Or one that the chart creates, for bucket access through workload identity. Annotations imply `create`.
serviceAccount:
  create: false
  # eks.amazonaws.com/role-arn, iam.gke.io/gcp-service-account or azure.workload.identity/client-id
  annotations: {}

# Settings of all nodes, as in a configuration file (docs/configuration.md): limits, overrides and so on.
# A change restarts the pods, unless reloadable.yaml lists the setting.
config:
  # Needed to import, delete and drain. List users or tokens in `web.secret` first, or every client can use it.
  # enable_admin_api: true
  # For IPv6. The ports are fixed.
  # http: "[::]:9009"
  # grpc: "[::]:9095"
  # The pods are annotated for scraping instead.
  self_monitoring:
    enabled: false
  log:
    format: json

# Secret whose key `token` has the nodes' shared secret (deploy/README.md#the-cluster-secret). Empty means that the
# chart creates one, unless `tlsSecret` is set.
clusterSecret: ""

# Has cert-manager issue and renew a certificate for TLS between nodes (docs/guides/kubernetes.md#certificates).
certificate:
  enabled: false
  # Such as {kind: ClusterIssuer, name: internal}. It must supply ca.crt, and whoever gets a certificate for
  # `tlsServerName` from it counts as a node. Empty creates a CA for this release.
  issuerRef: {}
  # Names beside `tlsServerName` and those of the services.
  dnsNames: []
# Or an existing Secret with tls.crt, tls.key and ca.crt for `tlsServerName`. To switch it on or off in a running
# cluster, first set `clusterSecret`.
tlsSecret: ""
tlsServerName: metrolith.internal

# Rule files, as a map from a name to the file's text: --set-file rules.node=node.yml
rules: {}

# The built-in Alertmanager (docs/alertmanager.md).
alertmanager:
  # Turns it on: a Secret with its configuration, templates and credentials, mounted at /etc/metrolith-alertmanager.
  secret: ""
  # The configuration's key in that Secret.
  key: alertmanager.yaml

# Scraping (docs/scraping.md). Your own jobs go into `config.scrape_configs`, and their defaults into `config.global`.
scraping:
  # Gives the nodes a service account token, with which they discover targets.
  enabled: false
  # Creates the role for discovery, and binds it to that account.
  rbac: true
  # Restricts the role and the job below to these namespaces. Empty means the whole cluster.
  namespaces: []
  # Adds the job `kubernetes-pods`, for pods with the annotation prometheus.io/scrape: "true".
  annotatedPods: true
  # Secrets with credentials of targets. Each is mounted at /etc/metrolith-secrets/NAME.
  secrets: []

# The Prometheus Operator's monitors, rules and AlertmanagerConfigs, without the operator (docs/operator.md).
# `scraping.rbac` and `scraping.namespaces` apply, and further settings go into `config.operator`.
operator:
  # The role then also lets the nodes read Secrets, which these objects name.
  enabled: false

web:
  # Secret with web.yml (docs/security.md) and the certificates that it names. Each user and token needs an entry
  # under `access`.
  secret: ""
  # Set this if web.yml turns on TLS, so that the probes use HTTPS. It needs `secret`, or your own
  # `config.web_config_file`.
  https: false
  # Without logins, the chart refuses an ingress, an HTTPRoute, a NodePort and a LoadBalancer. Set this if a gateway in
  # front of them authenticates every request.
  gatewayAuthenticates: false

storage:
  # Of each node's volume. A change is refused with the steps (docs/guides/kubernetes.md#enlarge-the-volumes).
  size: 50Gi
  # Empty selects the default storage class.
  className: ""

resources:
  requests: {cpu: "1", memory: 4Gi}
  limits: {memory: 6Gi}

# Additional nodes that only answer queries. They have no volume, and can be added and stopped at any time.
queriers:
  replicas: 0
  # If above `replicas`, an autoscaler adds queriers while they use more than this share of their requested CPU. It
  # needs `replicas` of 1 or more.
  maxReplicas: 0
  targetCPUPercent: 70
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 6Gi}
  # Each of these, if set, replaces the value of that name below.
  nodeSelector: {}
  tolerations: []
  affinity: {}

# Scheduled backups (docs/guides/back-up.md). They need `config.enable_admin_api`.
backup:
  # Turns them on: s3://…, gs://… or az://…, apart from `bucket`.
  to: ""
  # In UTC.
  schedule: "30 2 * * *"
  # The number of backups to keep. 0 keeps all.
  keep: 14
  # Secret with the location's credentials and, for a login, METROLITH_AUTHORIZATION. Empty means `bucketSecret`.
  secret: ""
  # For workload identity. Empty means the account of the nodes.
  serviceAccountName: ""
  # Empty means the release's service. With `web.https`, the nodes' certificate must list this URL's host.
  url: ""
  # Such as [--verify].
  extraArgs: []
  resources:
    requests: {cpu: 100m, memory: 512Mi}

service:
  # Empty means ClusterIP. NodePort and LoadBalancer need `web.secret` or `web.gatewayAuthenticates`.
  type: ""
  annotations: {}

# Routes the hosts to the service, below the path of `config.external_url`. It needs `web.secret` or
# `web.gatewayAuthenticates`.
ingress:
  enabled: false
  className: ""
  annotations: {}
  hosts: []
  # [{hosts: [metrics.example.org], secretName: metrics-tls}]
  tls: []

# The same for the Gateway API.
httpRoute:
  enabled: false
  annotations: {}
  # [{name: public, namespace: gateways, sectionName: https}]
  parentRefs: []
  hostnames: []
  # Such as {request: 5m}, if the gateway ends requests sooner than `config.query.timeout` does.
  timeouts: {}

# Lets the Prometheus Operator scrape all nodes as the job `metrolith`.
serviceMonitor:
  enabled: false
  # The labels that your Prometheus selects, such as {release: kube-prometheus-stack}.
  labels: {}
  # Further fields of the endpoint: interval, authorization, tlsConfig, relabelings, …
  endpoint: {}

# Further objects of the release. A map is applied as it is. A text is a template, as in `name: {{ .Release.Name }}-web`.
extraObjects: []

# The rest applies to all pods, queriers included, and is written as in a Pod.
podAnnotations: {}
podLabels: {}
# On OpenShift, set these three to null, so that the platform chooses them.
podSecurityContext: {runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532}
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
priorityClassName: ""
nodeSelector: {}
tolerations: []
# Nodes with volumes never share a machine, unless this has a `podAntiAffinity`. An empty one lifts the rule.
affinity: {}
# Empty spreads the pods over zones where possible. A constraint without `labelSelector` selects the pods of its kind.
topologySpreadConstraints: []
