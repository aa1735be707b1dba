# Settings shared by all three nodes; per-node settings are flags in compose.yaml.
data_dir: /var/lib/metrolith
http: 0.0.0.0:9009
grpc: 0.0.0.0:9095
# Use the same list on every node. The first one bootstraps the cluster once the others have contacted it.
join: metrolith-1:9095,metrolith-2:9095,metrolith-3:9095
bucket: s3://metrics/metrolith
# Needed to drain and remove nodes. Anyone who can reach the HTTP port can use it.
enable_admin_api: true
# Scaled down, because all three nodes share one machine.
shards: 6
head:
  max_memory_bytes: 512MiB
query:
  max_bytes: 256MiB
  max_total_bytes: 512MiB
store:
  cache_memory_bytes: 64MiB
  cache_disk_bytes: 1GiB
# The nodes evaluate their own alerting rules.
rule_files: [/etc/alerts.yml]
evaluation_interval: 15s
external_url: http://127.0.0.1:9009/
external_labels:
  cluster: compose
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["alertmanager:9093"]
# Prometheus scrapes the nodes.
self_monitoring:
  enabled: false
