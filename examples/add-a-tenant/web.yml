bearer_tokens:
  admin: "HASH_OF_admin"
  team-a-prometheus: "HASH_OF_prometheus"
  team-a-grafana: "HASH_OF_grafana"
  team-a-deploy: "HASH_OF_deploy"

access:
  # A token may do only what its entry grants.
  admin: {roles: [admin, read], all_tenants: true}
  team-a-prometheus: {roles: [push], tenants: [team-a]}
  team-a-grafana: {roles: [read], tenants: [team-a]}
  team-a-deploy: {roles: [read, write, receivers], tenants: [team-a]}
