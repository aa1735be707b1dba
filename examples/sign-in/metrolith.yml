web_config_file: web.yml
# The proxy's address, so that the links in notifications lead through the login.
external_url: http://127.0.0.1:4180
ui:
  sign_in_url: /oauth2/start?rd={path}
  sign_out_url: /oauth2/sign_out

alertmanager:
  config_file: alertmanager.yml
rule_files: [rules.yml]
scrape_configs:
  # Nothing listens on these ports, so each team has an alert.
  - job_name: apps
    scrape_interval: 5s
    static_configs:
      - {targets: ["127.0.0.1:9998"], labels: {team: shop}}
      - {targets: ["127.0.0.1:9999"], labels: {team: billing}}
