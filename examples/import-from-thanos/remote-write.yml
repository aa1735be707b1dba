remote_write:
  - url: http://127.0.0.1:9009/api/v1/write
    headers: {X-Scope-OrgID: team-a}
