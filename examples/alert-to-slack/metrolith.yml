external_url: http://127.0.0.1:9009/

rule_files: [rules.yml]
rule_files_tenant: anonymous
evaluation_interval: 15s

alertmanager:
  config_file: alertmanager.yml
