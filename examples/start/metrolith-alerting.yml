global:
  scrape_interval: 5s
  evaluation_interval: 5s

scrape_configs:
  - job_name: node
    static_configs:
      - targets: ['127.0.0.1:9100']

rule_files: [rules.yml]

alertmanager:
  config_file: alertmanager.yml
