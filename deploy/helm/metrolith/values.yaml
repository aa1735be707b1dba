# The image that deploy/Dockerfile makes. Without a tag it is that of the chart's version.
image:
  repository: registry.example.org/metrolith
  tag: ""

# Nodes. For fewer ones first `metrolith cluster drain` and `remove` those that go.
replicas: 3

# Where history is kept; all nodes use it, and it cannot be changed later.
bucket: s3://metrics/metrolith
# Secret with the credentials of the bucket (AWS_REGION, AWS_ACCESS_KEY_ID, …). It may be missing where the pods' identity opens it.
bucketSecret: metrolith-bucket
# Service account of the pods, where the bucket knows them by it.
serviceAccountName: ""

# Settings of all nodes, as in a configuration file (docs/configuration.md): limits, overrides and so on.
config:
  # Nodes are drained and removed through it, by whoever reaches the port of HTTP.
  enable_admin_api: true
  # The metrics are scraped: pods are annotated for that.
  self_monitoring:
    enabled: false
  log:
    format: json

# Secret with tls.crt, tls.key and ca.crt for TLS between the nodes, as cert-manager makes it for `tlsServerName`. Pods with and without
# TLS do not understand each other: in a cluster that runs set replicas to 0 in between.
tlsSecret: ""
tlsServerName: metrolith.internal

storage:
  size: 50Gi
  # Empty is the default of the cluster.
  className: ""

resources:
  requests: {cpu: "1", memory: 4Gi}
  limits: {memory: 6Gi}

nodeSelector: {}
tolerations: []
