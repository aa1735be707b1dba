global:
  scrape_interval: 5s

scrape_configs:
  - job_name: prometheus
    static_configs:
      - targets: ["127.0.0.1:9090"]
  # Nothing listens here, so this target is down.
  - job_name: shop
    static_configs:
      - targets: ["127.0.0.1:9999"]

remote_write:
  - url: http://127.0.0.1:9009/api/v1/write
    headers: {X-Scope-OrgID: team-a}
    authorization: {credentials_file: prometheus.token}
