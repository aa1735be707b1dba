data_dir: data
bucket: ./history

limits:
  retention: 2y

# Optional: tenants that differ.
overrides:
  dev:
    retention: 30d
