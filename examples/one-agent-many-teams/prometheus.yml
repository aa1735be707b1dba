global:
  scrape_interval: 5s

scrape_configs:
  - job_name: pods
    static_configs:
      - {targets: ["127.0.0.1:9090"], labels: {namespace: team-shop}}
      - {targets: ["127.0.0.1:9090"], labels: {namespace: team-search}}
      - {targets: ["127.0.0.1:9090"], labels: {namespace: kube-system}}

remote_write:
  - url: http://127.0.0.1:9009/api/v1/write
    headers: {X-Scope-OrgID: fleet}
