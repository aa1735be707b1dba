alertmanager:
  secret: metrolith-quiet
config:
  alerting: {alertmanagers: []}
  remote_write: []
  enable_admin_api: true
