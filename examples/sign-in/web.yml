jwt_issuers:
  - issuer: ISSUER
    audiences: [metrolith]
    # A person in several groups gets the rights of each.
    combine_entries: true
    access:
      - {claims: {groups: platform}, roles: [read, write, admin], all_tenants: true}
      - {claims: {groups: shop}, roles: [read, write], tenants: [anonymous], selectors: ['{team="shop"}']}
      - {claims: {groups: billing}, roles: [read, write], tenants: [anonymous], selectors: ['{team="billing"}']}

# Programs keep their tokens, and call the node directly.
bearer_tokens:
  script: "HASH"
access:
  script: {roles: [read], all_tenants: true}
