enable_admin_api: true
rule_files: [rules.yml]
alertmanager:
  config_file: alertmanager.yml
