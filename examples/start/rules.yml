groups:
  - name: machine
    rules:
      - alert: ExporterDown
        expr: up{job="node"} == 0
        annotations:
          summary: '{{ $labels.instance }} does not answer'
