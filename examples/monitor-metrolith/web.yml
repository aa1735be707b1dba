bearer_tokens:
  monitor: "HASH_OF_monitor"
access:
  monitor: {roles: [read], all_tenants: true}
