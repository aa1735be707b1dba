route: {receiver: pager, group_by: [alertname], group_wait: 1s}
receivers: [{name: pager, webhook_configs: [{url: "http://127.0.0.1:8080/page"}]}]
templates: [/etc/alertmanager/config/*.tmpl]
