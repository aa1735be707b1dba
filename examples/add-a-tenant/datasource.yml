apiVersion: 1
datasources:
  - name: Metrolith team-a
    type: prometheus
    access: proxy
    url: http://127.0.0.1:9009
    jsonData:
      httpHeaderName1: X-Scope-OrgID
      httpHeaderName2: Authorization
    secureJsonData:
      httpHeaderValue1: team-a
      httpHeaderValue2: Bearer ${TEAM_A_TOKEN}
