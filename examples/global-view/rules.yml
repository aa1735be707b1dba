groups:
  - name: global
    interval: 5s
    source_tenants: [eu, us]
    rules:
      - record: job:up:sum
        expr: sum by (job) (up)
      - alert: DownEverywhere
        expr: sum by (job) (up) == 0
        for: 5m
