# Alerts for Metrolith. The metrics are explained in docs/monitoring.md.
groups:
  - name: metrolith
    rules:
      - alert: MetrolithNodeDown
        expr: up{job="metrolith"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down; if another node fails, shards lose their majority"
      - alert: MetrolithLogStalled
        expr: metrolith_raft_log_stalled == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no disk space for its write-ahead log"
      - alert: MetrolithFsyncSlow
        expr: |
          histogram_quantile(0.99, sum by (instance, le) (rate(metrolith_raft_log_fsync_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} is slow, which delays write acknowledgements"
      - alert: MetrolithSnapshotsFail
        expr: increase(metrolith_raft_snapshots_failed_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write snapshots, so its write-ahead log keeps growing"
      - alert: MetrolithBucketAway
        expr: metrolith_flush_backlog_bytes > 0 or metrolith_catalog_backlog_age_seconds > 600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "uploads to the bucket have been behind for 15 minutes; the backlog is held in memory and in the log"
      - alert: MetrolithFlushesFail
        expr: increase(metrolith_flush_failures_total[15m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write blocks"
      - alert: MetrolithBlockUnreadable
        expr: metrolith_compaction_quarantined_blocks > 0 or increase(metrolith_bucket_damaged_reads_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "a block in the bucket cannot be read; see the logs of {{ $labels.instance }} for its name"
      - alert: MetrolithWritesRefused
        expr: rate(metrolith_write_overloaded_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and rejects writes with 503"
      - alert: MetrolithWritesNotTaken
        expr: sum by (instance) (rate(metrolith_distributor_retries_total[5m])) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write to some shards: a majority is unreachable, or a disk is full"
      # Only nodes with the built-in Alertmanager have these metrics. Route the alerts to two kinds of receiver.
      - alert: MetrolithReceiverFailing
        expr: |
          increase(alertmanager_notifications_failed_total[15m]) > 0 and on (job, instance) metrolith_build_info
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} gave up on {{ $labels.integration }} notifications; its log names the receiver"
      - alert: MetrolithAlertsOverLimit
        expr: |
          (increase(alertmanager_alerts_limited_total[5m]) > 0 or alertmanager_dispatcher_ungrouped_alerts > 0)
          and on (job, instance) metrolith_build_info
        labels: {severity: critical}
        annotations:
          summary: "a limit on {{ $labels.instance }} keeps alerts from being notified"
      - alert: MetrolithAlertmanagerFileRejected
        expr: alertmanager_config_last_reload_successful == 0 and on (job, instance) metrolith_build_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load alertmanager.config_file; its log says why"
