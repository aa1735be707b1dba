rule_files: [../../../deploy/compose/alerts.yml, ../../../deploy/compose/majority.yml]
tests:
  # A tenant's use is the sum over the nodes, and its limit is not. A limit of 0 is off.
  - interval: 1m
    input_series:
      - {series: 'up{job="metrolith"}', values: 1x40}
      - {series: 'metrolith_tenant_active_series{instance="1",tenant="a"}', values: 50x25}
      - {series: 'metrolith_tenant_active_series{instance="2",tenant="a"}', values: 45x19 30x5}
      - {series: 'metrolith_tenant_limit{instance="1",tenant="a",limit="max_global_series_per_user"}', values: 100x25}
      - {series: 'metrolith_tenant_limit{instance="2",tenant="a",limit="max_global_series_per_user"}', values: 100x25}
      - {series: 'metrolith_tenant_samples_per_second{instance="1",tenant="b"}', values: 950x25}
      - {series: 'metrolith_tenant_limit{instance="1",tenant="b",limit="ingestion_rate"}', values: 1000x19 0x5}
      - {series: 'metrolith_tenant_requests_per_second{instance="1",tenant="c"}', values: 12x19 1x5}
      - {series: 'metrolith_tenant_limit{instance="1",tenant="c",limit="request_rate"}', values: 10x25}
    promql_expr_test:
      - expr: count by (alertname, tenant) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="MetrolithTenantNearSeriesLimit",tenant="a"}', value: 1}
          - {labels: '{alertname="MetrolithTenantNearSampleRateLimit",tenant="b"}', value: 1}
          - {labels: '{alertname="MetrolithTenantNearRequestRateLimit",tenant="c"}', value: 1}
      - {expr: ALERTS, eval_time: 24m, exp_samples: []}
  # After a move, series count again only with their next sample. That neither delays the alert nor resolves it.
  - interval: 1m
    input_series:
      - {series: 'up{job="metrolith"}', values: 1x40}
      - {series: 'metrolith_tenant_active_series{tenant="a"}', values: 95x7 stale 20 40 60 80 95x7 stale 20 95x10}
      - {series: 'metrolith_tenant_limit{tenant="a",limit="max_global_series_per_user"}', values: 100x7 stale 100x11 stale 100x5 200x5}
    promql_expr_test:
      - {expr: 'sum(count_over_time(ALERTS{alertstate="firing"}[1h]))', eval_time: 33m, exp_samples: [{labels: '{}', value: 13}]}
  # The alerts on the built-in Alertmanager. An upstream one has metrics of the same names, and must not raise them.
  - interval: 1m
    input_series:
      - {series: 'up{job="metrolith"}', values: 1x40}
      - {series: 'metrolith_build_info{instance="node"}', values: 1+0x40}
      - {series: 'alertmanager_notifications_failed_total{instance="node",integration="email"}', values: 0+0x9 1+0x30}
      - {series: 'alertmanager_notifications_failed_total{instance="node",integration="slack"}', values: 0+0x40}
      - {series: 'alertmanager_notifications_failed_total{instance="upstream",integration="email"}', values: 0+1x40}
      - {series: 'alertmanager_alerts_limited_total{instance="node",tenant="a"}', values: 0+0x14 9+0x25}
      - {series: 'alertmanager_dispatcher_ungrouped_alerts{instance="node"}', values: 0+0x9 3+0x9 0+0x20}
      - {series: 'alertmanager_config_last_reload_successful{instance="node"}', values: 1+0x9 0+0x9 1+0x20}
      - {series: 'alertmanager_config_last_reload_successful{instance="upstream"}', values: 0+0x40}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="MetrolithReceiverFailing"}', value: 1}
          - {labels: '{alertname="MetrolithAlertsOverLimit"}', value: 2}
          - {labels: '{alertname="MetrolithAlertmanagerFileRejected"}', value: 1}
      - {expr: ALERTS, eval_time: 30m, exp_samples: []}
  # Three retries, or three elections on a busy node, raise nothing. Writes that stay stuck do.
  - interval: 1m
    input_series:
      - {series: 'up{job="metrolith"}', values: 1x40}
      - {series: 'metrolith_distributor_retries_total{instance="few"}', values: 0 1x3 2x3 3x20}
      - {series: 'metrolith_distributor_retries_total{instance="trickle"}', values: 0+1x30}
      - {series: 'metrolith_distributor_retries_total{instance="elections"}', values: 0 900x3 1800x3 2700x20}
      - {series: 'metrolith_distributor_retries_total{instance="stuck"}', values: 0+40x15 600x15}
    promql_expr_test:
      - expr: count by (alertname, instance) (last_over_time(ALERTS{alertstate="firing"}[20m]))
        eval_time: 20m
        exp_samples: [{labels: '{alertname="MetrolithWritesNotTaken",instance="stuck"}', value: 1}]
      - {expr: ALERTS, eval_time: 20m, exp_samples: []}
  # Clusters are judged apart, even if their nodes have the same names.
  - interval: 1m
    input_series:
      - {series: 'up{job="metrolith",cluster="a",instance="1"}', values: 0x15}
      - {series: 'up{job="metrolith",cluster="a",instance="2",pod="m-querier-7d4b9c6f5-x2x9q"}', values: 0x15}
      - {series: 'up{job="metrolith",cluster="a",instance="3",pod="a-name-that-was-cut-querier-7d4bx2x9q"}', values: 0x15}
      - {series: 'up{job="metrolith",cluster="b",instance="1"}', values: 0x15}
      - {series: 'up{job="metrolith",cluster="b",namespace="n",instance="1"}', values: 0x15}
      - {series: 'up{job="metrolith",cluster="c",instance="1"}', values: 0x15}
      - {series: 'up{job="metrolith",cluster="c",instance="2"}', values: 0x15}
      - {series: 'metrolith_distributor_retries_total{cluster="a",instance="1"}', values: 0+40x15}
      - {series: 'metrolith_distributor_retries_total{cluster="b",instance="1"}', values: 0x15}
      - {series: 'metrolith_build_info{cluster="a",instance="1"}', values: 1x15}
      - {series: 'alertmanager_notifications_failed_total{cluster="b",instance="1"}', values: 0+1x15}
      - {series: 'alertmanager_dispatcher_ungrouped_alerts{cluster="b",instance="1"}', values: 1x15}
      - {series: 'alertmanager_config_last_reload_successful{cluster="b",instance="1"}', values: 0x15}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing",alertname!="MetrolithNodeDown"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MetrolithMajorityDown",cluster="c"}', value: 1}
          - {labels: '{alertname="MetrolithWritesNotTaken",cluster="a"}', value: 1}
  # The alerts of release 0.1 keep the labels of the node that has the problem.
  - interval: 1m
    input_series:
      - {series: 'up{job="metrolith"}', values: 1x40}
      - {series: 'metrolith_health_own_finding{kind="disk_full",instance="1",zone="z"}', values: 1x15}
      - {series: 'metrolith_health_own_finding{kind="disk_slow",instance="1",zone="z"}', values: 1x15}
      - {series: 'metrolith_health_own_finding{kind="snapshots_failing",instance="1",zone="z"}', values: 1x15}
      - {series: 'metrolith_health_own_finding{kind="writes_refused",instance="1",zone="z"}', values: 1x15}
      - {series: 'metrolith_health_own_finding{kind="bucket_unavailable",instance="1",zone="z"}', values: 1x15}
      - {series: 'metrolith_health_own_finding{kind="flush_backlog",instance="1",zone="z"}', values: 1x15}
      - {series: 'metrolith_health_own_finding{kind="block_unreadable",instance="1",zone="z"}', values: 1x15}
      - {series: 'metrolith_health_own_finding{kind="disk_full",instance="2",zone="z"}', values: 0x15}
    promql_expr_test:
      - expr: sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MetrolithLogStalled",instance="1",zone="z"}', value: 1}
          - {labels: '{alertname="MetrolithFsyncSlow",instance="1",zone="z"}', value: 1}
          - {labels: '{alertname="MetrolithSnapshotsFail",instance="1",zone="z"}', value: 1}
          - {labels: '{alertname="MetrolithWritesRefused",instance="1",zone="z"}', value: 1}
          - {labels: '{alertname="MetrolithBucketAway",instance="1",zone="z"}', value: 1}
          - {labels: '{alertname="MetrolithFlushesFail",instance="1",zone="z"}', value: 1}
          - {labels: '{alertname="MetrolithBlockUnreadable",instance="1",zone="z"}', value: 1}
  # Nodes that are scraped under another job name would silence the alerts that select this one.
  - interval: 1m
    input_series:
      - {series: 'up{job="kubernetes-pods"}', values: 1x20}
      - {series: 'up{job="metrolith"}', values: _x10 1x10}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{labels: '{alertname="MetrolithAbsent"}', value: 1}]
      - {expr: ALERTS, eval_time: 12m, exp_samples: []}
