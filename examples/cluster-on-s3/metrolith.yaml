bucket: s3://metrics/prod
# Every node, including this one, in the same order everywhere.
join: 127.0.0.1:9095,127.0.0.2:9095,127.0.0.3:9095

node_name: ${NODE}
zone: ${ZONE}          # the availability zone or rack
http: ${ADDRESS}:9009  # for clients
grpc: ${ADDRESS}:9095  # for the other nodes

web_config_file: ${CONFIG_DIR}/web.yml
enable_admin_api: true  # for backups, and for removing nodes
grpc_tls:
  cert_file: ${CONFIG_DIR}/tls.crt
  key_file: ${CONFIG_DIR}/tls.key
  ca_file: ${CONFIG_DIR}/ca.crt
  server_name: metrolith.internal
archive:
  key_file: ${CONFIG_DIR}/archive.key
