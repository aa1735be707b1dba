web_config_file: web.yml
cluster_secret_file: cluster.secret

# Where the built-in alerts go.
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["127.0.0.1:9093"]

# The address at which your browser reaches the cluster. Alerts link to the runbook there.
external_url: http://127.0.0.1:9001
