# Evaluated by Prometheus, because a cluster without a majority takes no remote write.
groups:
  - name: majority
    rules:
      - alert: MetrolithMajorityDown
        # The queriers of the chart hold no replicas.
        expr: count by (cluster, namespace, job) (up{job="metrolith",pod!~".+-querier-[a-z0-9]+-?[a-z0-9]{5}"} == 0) >= 2
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes are down: shards with a majority of replicas on them accept no writes"
          runbook_url: http://127.0.0.1:9009/runbook#metrolithmajoritydown
      - alert: MetrolithMajorityLost
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="majority_lost"}) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "a node reaches no majority of a shard, of meta or of the alerting group"
          runbook_url: http://127.0.0.1:9009/runbook#metrolithmajoritylost
      - alert: MetrolithAbsent
        expr: absent(up{job="metrolith"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "no node of Metrolith is scraped as job metrolith"
          runbook_url: http://127.0.0.1:9009/runbook#metrolithabsent
