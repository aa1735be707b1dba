# /etc/metrolith/metrolith.yaml: the settings of this node, which is alone and keeps its history on its own disk. docs/configuration.md
# has all of them. `systemctl reload metrolith` takes up limits, overrides, rule_files and the log level.
# The unit sets the data directory, /var/lib/metrolith.
http: 0.0.0.0:9009

# If it may become a cluster later: every node needs the bucket, and it is settled at the first start.
#bucket: s3://metrics/metrolith

# A backup needs it. Whoever reaches the port of HTTP can then remove nodes, too.
#enable_admin_api: true

#limits:
#  retention: 400d
#overrides:
#  team-a:
#    max_global_series_per_user: 500000

#rule_files: [/etc/metrolith/rules/*.yml]
#alerting:
#  alertmanagers:
#    - static_configs: [{targets: ["127.0.0.1:9093"]}]
