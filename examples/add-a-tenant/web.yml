# A token without an entry under `access` has no rights.
require_access: true
# If you give an entry `selectors`, they also cover its writes, alerts and silences.
team_access: true
# Only a token with the role `mirror` can send as the mirror of another cluster.
require_mirror_role: true

bearer_tokens:
  admin: "HASH_OF_admin"
  team-a-prometheus: "HASH_OF_prometheus"
  team-a-grafana: "HASH_OF_grafana"
  team-a-deploy: "HASH_OF_deploy"

access:
  # An entry without `tenants` applies to all tenants.
  admin: {roles: [admin, read]}
  team-a-prometheus: {roles: [push], tenants: [team-a]}
  team-a-grafana: {roles: [read], tenants: [team-a]}
  team-a-deploy: {roles: [read, write, receivers], tenants: [team-a]}
