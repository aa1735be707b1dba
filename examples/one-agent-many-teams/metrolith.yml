tenant_federation:
  enabled: true

overrides:
  fleet:
    metric_relabel_configs:
      - source_labels: [namespace]
        regex: (team-.+)
        target_label: __meta_tenant_id
  # A team's own limits and rules apply to the series that are moved to it.
  team-shop:
    max_global_series_per_user: 500000
