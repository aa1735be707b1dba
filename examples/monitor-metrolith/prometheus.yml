global:
  scrape_interval: 5s
  evaluation_interval: 5s

scrape_configs:
  # The rules and the dashboard expect this job name.
  - job_name: metrolith
    authorization: {credentials_file: monitor.token}
    static_configs:
      - targets: ["127.0.0.1:9001", "127.0.0.1:9002", "127.0.0.1:9003"]

rule_files: [alerts.yml, majority.yml]

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["127.0.0.1:9093"]
