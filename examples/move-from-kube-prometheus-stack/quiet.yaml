alertmanager:
  secret: metrolith-quiet
config:
  alerting: {alertmanagers: []}
  operator: {alertmanager_configs: false}
  remote_write: []
  enable_admin_api: true
