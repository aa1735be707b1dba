global:
  scrape_interval: 5s
  external_labels:
    replica: ${SERVER}

scrape_configs:
  - job_name: metrolith
    static_configs:
      - targets: ["127.0.0.1:9009"]
