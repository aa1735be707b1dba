tls_server_config:
  cert_file: tls.crt
  key_file: tls.key
bearer_tokens:
  admin: "HASH_OF_admin"
  prometheus: "HASH_OF_prometheus"
  grafana: "HASH_OF_grafana"
access:
  admin: {roles: [admin, read, write], all_tenants: true}
  prometheus: {roles: [push], tenants: [anonymous]}
  grafana: {roles: [read], tenants: [anonymous]}
