# Settings shared by all nodes; the StatefulSet adds each pod's name, address and zone.
# The nodes reload this file. A setting that needs a restart takes `kubectl rollout restart statefulset/metrolith`.
data_dir: /var/lib/metrolith
http: 0.0.0.0:9009
grpc: 0.0.0.0:9095
# Every pod uses the same list. metrolith-0 bootstraps the cluster once the others have contacted it, and never if one
# of them already belongs to a cluster.
join: metrolith-0.metrolith-peers:9095,metrolith-1.metrolith-peers:9095,metrolith-2.metrolith-peers:9095
bucket: s3://metrics/metrolith
# Needed to drain and remove nodes. Without users in web_config_file, every client can use it.
# enable_admin_api: true
# TLS between the pods, with the secret that statefulset.yaml mounts.
# grpc_tls: {cert_file: /etc/metrolith-tls/tls.crt, key_file: /etc/metrolith-tls/tls.key, ca_file: /etc/metrolith-tls/ca.crt, server_name: metrolith.internal}
# The built-in Alertmanager, with the secret that statefulset.yaml mounts.
# alertmanager: {config_file: /etc/metrolith-alertmanager/alertmanager.yaml}
# The pods are annotated for scraping instead.
self_monitoring:
  enabled: false
log:
  format: json
