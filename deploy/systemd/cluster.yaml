# /etc/metrolith/metrolith.yaml for a cluster node. Only grpc_advertise and zone differ between machines.
# The unit sets the data directory, /var/lib/metrolith.
http: 0.0.0.0:9009
grpc: 0.0.0.0:9095
# The logins of clients (docs/security.md), and the secret by which the nodes know each other: `openssl rand -hex 32`.
# Use the same files on every machine; the user metrolith must be able to read them.
web_config_file: /etc/metrolith/web.yml
cluster_secret_file: /etc/metrolith/cluster-secret
# This machine's address, exactly as it appears in the join list.
grpc_advertise: metrolith-1.example.org:9095
zone: a
# Use the same list on every machine. The first one bootstraps the cluster once the others have contacted it.
join: metrolith-1.example.org:9095,metrolith-2.example.org:9095,metrolith-3.example.org:9095
bucket: s3://metrics/metrolith
# Needed for `metrolith cluster drain` and `remove`.
#enable_admin_api: true

# The built-in Alertmanager. Use the same file on every machine.
#alertmanager:
#  config_file: /etc/metrolith/alertmanager.yml

# TLS between the nodes, in place of the secret; the user metrolith must be able to read the files.
#grpc_tls:
#  cert_file: /etc/metrolith/tls.crt
#  key_file: /etc/metrolith/tls.key
#  ca_file: /etc/metrolith/ca.crt
#  server_name: metrolith.internal
