# /etc/metrolith/metrolith.yaml for a single-node cluster that stores its blocks on local disk. See
# docs/configuration.md for all settings. `systemctl reload metrolith` applies limits, overrides, rule_files and the log
# level.
# The unit sets the data directory, /var/lib/metrolith.

# On 127.0.0.1, only this machine reaches the node. Before it listens on 0.0.0.0:9009, list logins in web.yml
# (docs/security.md).
http: 127.0.0.1:9009
#web_config_file: /etc/metrolith/web.yml

# Set this if you may add nodes later: all nodes must share the bucket, and moving it needs a downtime.
#bucket: s3://metrics/metrolith

# Needed for backups. Without logins, every client can then also remove nodes.
#enable_admin_api: true

#limits:
#  retention: 400d
#overrides:
#  team-a:
#    max_global_series_per_user: 500000

#rule_files: [/etc/metrolith/rules/*.yml]
# The built-in Alertmanager, external ones, or both.
#alertmanager:
#  config_file: /etc/metrolith/alertmanager.yml
#alerting:
#  alertmanagers:
#    - static_configs: [{targets: ["127.0.0.1:9093"]}]
