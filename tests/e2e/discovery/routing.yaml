# SINK is the test's server. GLOBAL is one at an address that tenants may not reach.

base:
  global: {opsgenie_api_url: GLOBAL/genie/, opsgenie_api_key: base-key}
  route:
    receiver: default
    group_by: [alertname]
    routes: [{receiver: pager, matchers: [severity=critical]}]
  receivers:
    - {name: default, webhook_configs: [{url: SINK/default}]}
    - {name: pager, webhook_configs: [{url: SINK/pager}]}

# The specs, by NAMESPACE/NAME.
objects:
  # The example of the operator's guide "Alerting Routes".
  bank/config-example:
    route: {groupBy: [job], groupWait: 30s, groupInterval: 5m, repeatInterval: 12h, receiver: webhook}
    receivers: [{name: webhook, webhookConfigs: [{url: SINK/example}]}]
  shop/team:
    route:
      receiver: chat
      groupBy: []
      matchers: [{name: severity, value: none, matchType: "!="}]
      routes:
        - {receiver: genie, matchers: [{name: job, value: 'db-\d+|"quoted"', regex: true}], continue: true}
        - {matchers: [{name: job, value: "db.*", matchType: "=~"}], groupBy: ["..."]}
        - {matchers: [{name: job, value: muted}], muteTimeIntervals: [always]}
        - {matchers: [{name: job, value: inactive}], activeTimeIntervals: [past]}
        - {matchers: [{name: job, value: active}], activeTimeIntervals: [always], muteTimeIntervals: [past]}
    receivers:
      - name: chat
        webhookConfigs:
          - urlSecret: {name: chat, key: url}
            httpConfig: {basicAuth: {username: {name: chat, key: user}, password: {name: chat, key: password}}}
      - {name: genie, opsgenieConfigs: [{details: [{key: team, value: shop}]}]}
    inhibitRules:
      - {sourceMatch: [{name: alertname, value: Outage}], targetMatch: [{name: severity, value: warning}], equal: [job]}
    muteTimeIntervals:
      - name: always
        timeIntervals:
          - {times: [{startTime: "00:00", endTime: "24:00"}], weekdays: ["Sunday:Saturday"], daysOfMonth: [{start: 1, end: -1}], months: []}
      - {name: past, timeIntervals: [{years: ["2000:2001"], months: ["January:3"]}]}
  # It tries to get the alerts of another namespace.
  shop/wide:
    route: {receiver: all, matchers: [{name: namespace, value: bank}]}
    receivers: [{name: all, webhookConfigs: [{url: SINK/stolen}]}]

# What the operator adds to `base`, written by hand from its documentation. The routes go before those of `base`.
generated:
  routes:
    - {receiver: bank/config-example/webhook, matchers: ['namespace="bank"'], continue: true,
       group_by: [job], group_wait: 30s, group_interval: 5m, repeat_interval: 12h}
    - receiver: shop/team/chat
      matchers: ['severity!="none"', 'namespace="shop"']
      continue: true
      routes:
        - {receiver: shop/team/genie, matchers: ['job=~"db-\\d+|\"quoted\""'], continue: true}
        - {matchers: ['job=~"db.*"'], group_by: ["..."]}
        - {matchers: ['job="muted"'], mute_time_intervals: [shop/team/always]}
        - {matchers: ['job="inactive"'], active_time_intervals: [shop/team/past]}
        - {matchers: ['job="active"'], active_time_intervals: [shop/team/always], mute_time_intervals: [shop/team/past]}
    - {receiver: shop/wide/all, matchers: ['namespace="bank"', 'namespace="shop"'], continue: true}
  receivers:
    - {name: bank/config-example/webhook, webhook_configs: [{url: SINK/example}]}
    - name: shop/team/chat
      webhook_configs: [{url: SINK/chat-1, http_config: {basic_auth: {username: hidden-user, password: hidden-password}}}]
    - {name: shop/team/genie, opsgenie_configs: [{details: {team: shop}}]}
    - {name: shop/wide/all, webhook_configs: [{url: SINK/stolen}]}
  inhibit_rules:
    - source_matchers: ['alertname="Outage"', 'namespace="shop"']
      target_matchers: ['severity="warning"', 'namespace="shop"']
      equal: [job]
  mute_time_intervals:
    - name: shop/team/always
      time_intervals: [{times: [{start_time: "00:00", end_time: "24:00"}], weekdays: ["sunday:saturday"], days_of_month: ["1:-1"]}]
    - {name: shop/team/past, time_intervals: [{years: ["2000:2001"], months: ["1:3"]}]}
