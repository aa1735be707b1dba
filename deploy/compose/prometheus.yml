# Scrapes the demo's services and writes all samples to Metrolith.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
  external_labels:
    cluster: compose

remote_write:
  # Any node accepts any sample; the name resolves to all three.
  - url: http://metrolith:9009/api/v1/write
    remote_timeout: 30s

# A cluster without a majority evaluates no rules, so Prometheus raises that alert.
rule_files: [majority.yml]

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["alertmanager:9093"]

scrape_configs:
  - job_name: metrolith
    static_configs:
      - targets: ["metrolith-1:9009", "metrolith-2:9009", "metrolith-3:9009"]
  - job_name: prometheus
    static_configs:
      - targets: ["prometheus:9090"]
  - job_name: alertmanager
    static_configs:
      - targets: ["alertmanager:9093"]
  - job_name: grafana
    static_configs:
      - targets: ["grafana:3000"]
