# What all nodes are told; the StatefulSet adds each pod's name, address and zone.
data_dir: /var/lib/metrolith
http: 0.0.0.0:9009
grpc: 0.0.0.0:9095
# The same list for every pod: metrolith-0 makes the cluster once the others wait for it, and never if one of them has one.
join: metrolith-0.metrolith-peers:9095,metrolith-1.metrolith-peers:9095,metrolith-2.metrolith-peers:9095
bucket: s3://metrics/metrolith
# Nodes are drained and removed through it, by whoever reaches the port of HTTP.
enable_admin_api: true
# TLS between the pods, with the secret that statefulset.yaml mounts.
# grpc_tls: {cert_file: /etc/metrolith-tls/tls.crt, key_file: /etc/metrolith-tls/tls.key, ca_file: /etc/metrolith-tls/ca.crt, server_name: metrolith.internal}
# The metrics are scraped: pods are annotated for that.
self_monitoring:
  enabled: false
log:
  format: json
