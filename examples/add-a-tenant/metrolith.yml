web_config_file: web.yml
# Serves deletes and imports, to the tokens whose role allows them.
enable_admin_api: true
alertmanager:
  enabled: true
# Encrypts the copy of the tenants' receivers in the bucket.
archive:
  key_file: archive.key

overrides:
  team-a:
    retention: 90d
    max_global_series_per_user: 500000
    ingestion_rate: 50000  # samples per second
    # The private addresses that the team's receivers may call. Public ones need no entry.
    alertmanager_allowed_networks: [127.0.0.1/32]
