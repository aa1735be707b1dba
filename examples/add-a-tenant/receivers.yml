alertmanager_config: |
  route:
    receiver: team-a-pager
    group_by: [alertname]
    group_wait: 5s
  receivers:
    - name: team-a-pager
      webhook_configs:
        - url: http://127.0.0.1:5001/
