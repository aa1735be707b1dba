route:
  receiver: slack
  group_by: [alertname, job]
  group_wait: 5s
  group_interval: 15s
  repeat_interval: 4h

receivers:
  - name: slack
    slack_configs:
      - api_url_file: slack-url
        send_resolved: true
        title: '{{ .Status | toUpper }}: {{ .CommonLabels.alertname }}'
        text: |-
          {{ range .Alerts }}{{ .Annotations.summary }}
          {{ end }}
