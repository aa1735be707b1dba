route:
  receiver: pager
  group_by: [alertname]
  group_wait: 1s
  group_interval: 5s

receivers:
  - name: pager
    webhook_configs:
      - url: http://127.0.0.1:5001/
