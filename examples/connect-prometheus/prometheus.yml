global:
  scrape_interval: 15s
  external_labels:
    cluster: eu-1

scrape_configs:
  - job_name: prometheus
    static_configs:
      - targets: ['127.0.0.1:9090']

remote_write:
  - name: metrolith
    url: http://127.0.0.1:9009/api/v1/write
    send_exemplars: true
    send_native_histograms: true
    # If Metrolith has tenants and tokens:
    # headers: {X-Scope-OrgID: team-a}
    # authorization: {credentials_file: /etc/prometheus/metrolith-token}
