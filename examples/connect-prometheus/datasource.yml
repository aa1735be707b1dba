apiVersion: 1
datasources:
  - name: Metrolith
    type: prometheus
    access: proxy
    url: http://127.0.0.1:9009
    jsonData:
      httpMethod: POST
      prometheusType: Prometheus
      prometheusVersion: 3.14.0
      timeInterval: 15s  # your scrape interval
