groups:
  - name: targets
    rules:
      - alert: TargetDown
        expr: up == 0
