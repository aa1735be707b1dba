apiVersion: 1
datasources:
  - name: Metrolith
    uid: metrolith
    type: prometheus
    access: proxy
    url: http://metrolith:9009
    isDefault: true
    jsonData:
      httpMethod: POST
      # The Prometheus version that Metrolith emulates; Grafana uses it to choose API calls.
      prometheusType: Prometheus
      prometheusVersion: 3.14.0
      timeInterval: 15s
