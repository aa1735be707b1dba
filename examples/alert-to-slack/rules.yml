groups:
  - name: targets
    rules:
      - alert: TargetDown
        expr: up == 0
        for: 15s
        annotations:
          summary: '{{ $labels.instance }} of job {{ $labels.job }} is down'

      # Without samples, TargetDown cannot fire.
      - alert: NoTargets
        expr: absent(up{job!="metrolith"})
        for: 10m
        annotations:
          summary: The rules see no targets. Check the senders and rule_files_tenant.
