# Shows alerts in the UI but sends no notifications. Add your own receiver to get them.
route:
  receiver: nobody
  group_by: [alertname, cluster]
receivers:
  - name: nobody
