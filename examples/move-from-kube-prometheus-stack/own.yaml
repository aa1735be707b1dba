image:
  repository: registry.example.org/metrolith
bucket: s3://metrics/metrolith
# Metrolith's own metrics.
serviceMonitor:
  enabled: true
  labels: {release: kube-prometheus-stack}
config:
  # Links in notifications lead here.
  external_url: https://metrics.example.org
  limits:
    # Longer than in Prometheus, whose oldest block reaches beyond its retention.
    retention: 90d
