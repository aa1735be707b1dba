groups:
  - name: general
    rules:
      - {alert: Watchdog, expr: vector(1)}
      - {alert: QueueLong, expr: sum(queue_length) > 5, for: 4s}
      # Fires in Metrolith until the history is there.
      - {alert: NoHistory, expr: absent(queue_length offset 1h)}
