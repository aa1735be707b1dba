groups:
  - name: backup
    rules:
      - alert: MetrolithBackupMissing
        expr: absent(time() - backup_last_success_timestamp_seconds{job="metrolith-backup"} < 36 * 3600)
        for: 15m
        annotations:
          summary: No backup of Metrolith has succeeded for 36 hours.
