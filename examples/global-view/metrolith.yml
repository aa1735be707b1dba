tenant_federation:
  enabled: true

remote_read:
  - {tenant: eu, url: 'http://127.0.0.1:9091/api/v1/read', replica_labels: [replica]}
  - {tenant: eu, url: 'http://127.0.0.1:9092/api/v1/read', replica_labels: [replica]}
  - {tenant: us, url: 'http://127.0.0.1:9093/api/v1/read', replica_labels: [replica]}

rule_files: [rules.yml]
