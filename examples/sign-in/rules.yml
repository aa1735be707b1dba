groups:
  - name: targets
    interval: 5s
    rules:
      - alert: TargetDown
        expr: up == 0
