prometheus: {enabled: false}
alertmanager: {enabled: false}
prometheusOperator: {enabled: false}
grafana:
  sidecar:
    datasources:
      url: http://metrolith.monitoring:9009
      alertmanager: {url: "http://metrolith.monitoring:9009/alertmanager"}
