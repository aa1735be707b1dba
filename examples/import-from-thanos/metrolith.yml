# `metrolith import` uploads through the admin API.
enable_admin_api: true

overrides:
  team-a:
    # Stores the remote write of only one Prometheus of each HA pair.
    accept_ha_samples: true
    ha_cluster_label: cluster  # the external label that differs from pair to pair
    ha_replica_label: replica  # the external label that differs within a pair
