# The settings that a running node applies when its ConfigMap changes. A change of any other restarts the pods.
settings:
  - alerting
  - builtin_alerts
  - builtin_alerts_for
  - builtin_alerts_tenant
  - evaluation_interval
  - external_labels
  - global
  - limits
  - log.level
  - otlp
  - overrides
  - query.slow_log_threshold
  - remote_write
  - rule_files
  - rule_query_offset
  - scrape_config_files
  - scrape_configs
  - scrape_tenant
