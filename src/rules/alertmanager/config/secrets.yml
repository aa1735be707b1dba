# Every secret is hunter2.
global:
  smtp_smarthost: 127.0.0.1:25
  smtp_from: a@example.com
  smtp_auth_password: hunter2
  smtp_auth_secret: hunter2
  slack_api_url: http://127.0.0.1/hunter2
  opsgenie_api_key: hunter2
  opsgenie_api_url: http://u:hunter2@127.0.0.1/
  victorops_api_key: hunter2
  http_config:
    proxy_url: http://u:hunter2@127.0.0.1
    oauth2: {client_id: a, client_secret: hunter2, token_url: 'http://127.0.0.1', endpoint_params: {a: hunter2}}
tracing: {endpoint: '127.0.0.1:1', headers: {a: {secrets: [hunter2]}}}
route: {receiver: all}
receivers:
- name: all
  webhook_configs:
  - &hook {url: 'http://127.0.0.1/hunter2', send_resolved: no, max_alerts: 1}
  - {<<: *hook, max_alerts: 5}
  email_configs: [{to: b@example.com, auth_password: hunter2, auth_secret: hunter2}]
  slack_configs: [{api_url: 'http://127.0.0.1/hunter2', http_config: {authorization: {credentials: hunter2}}}]
  pagerduty_configs: [{url: 'http://127.0.0.1/', routing_key: &key hunter2, details: {key: *key}}]
  opsgenie_configs: [{api_key: hunter2, http_config: {basic_auth: {username: u, password: hunter2}}}]
  telegram_configs: [{api_url: 'http://127.0.0.1', bot_token: hunter2, chat_id: -1}]
  discord_configs: [{webhook_url: 'http://127.0.0.1/hunter2', http_config: {http_headers: {A: {secrets: [hunter2]}}}}]
  msteamsv2_configs: [{webhook_url: 'http://127.0.0.1/hunter2', http_config: {bearer_token: hunter2}}]
  pushover_configs: [{user_key: hunter2, token: hunter2}]
  wechat_configs: [{api_url: 'http://127.0.0.1/', api_secret: hunter2, corp_id: a}]
  incidentio_configs: [{url: 'http://127.0.0.1/hunter2', alert_source_token: hunter2}]
  jira_configs: [{api_url: 'http://127.0.0.1/', project: P, issue_type: Bug, http_config: {bearer_token: hunter2}}]
  mattermost_configs: [{webhook_url: 'http://127.0.0.1/hunter2'}]
  rocketchat_configs: [{api_url: 'http://127.0.0.1/', token: hunter2, token_id: hunter2}]
  sns_configs: [{api_url: 'http://127.0.0.1/', topic_arn: a, sigv4: {region: r, access_key: a, secret_key: hunter2}}]
  victorops_configs: [{api_url: 'http://127.0.0.1/', api_key: hunter2, routing_key: r}]
  webex_configs: [{api_url: 'http://127.0.0.1/', room_id: r, http_config: {authorization: {credentials: hunter2}}}]
