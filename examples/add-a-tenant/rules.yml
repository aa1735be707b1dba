groups:
  - name: targets
    interval: 10s
    rules:
      - alert: TargetDown
        expr: up == 0
        for: 10s
        annotations:
          summary: "{{ $labels.instance }} of job {{ $labels.job }} is down"
