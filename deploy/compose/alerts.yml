# Alerts for a monitor outside Metrolith. Grave problems page without this file: see docs/monitoring.md, which also
# says how to adapt `runbook_url` for Prometheus. `metrolith cluster status` has the details.
groups:
  - name: metrolith
    rules:
      - alert: MetrolithNodeDown
        expr: up{job="metrolith"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down; if another node fails, shards lose their majority"
          runbook_url: "{{ $externalURL }}/runbook#metrolithnodedown"
      # One alert for each kind of finding. Every node exports the findings of its whole cluster, hence the `max by`.
      # Alerts on a node's own findings keep its `instance`, which routes and silences rely on.
      # Generated from src/env/problems.
      - alert: MetrolithLeaderMissing
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="leader_missing"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "a node knows no leader of a group, although a majority answers"
          runbook_url: "{{ $externalURL }}/runbook#metrolithleadermissing"
      - alert: MetrolithNodeUnreachable
        expr: max by (cluster, namespace, job, node_name) (metrolith_health_finding{kind="node_unreachable"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} does not answer the other nodes"
          runbook_url: "{{ $externalURL }}/runbook#metrolithnodeunreachable"
      - alert: MetrolithReplicasMissing
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="replicas_missing"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "shards have too few replicas; another failure may stop them"
          runbook_url: "{{ $externalURL }}/runbook#metrolithreplicasmissing"
      - alert: MetrolithReplicationLow
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="replication_low"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the cluster keeps fewer copies than its settings ask"
          runbook_url: "{{ $externalURL }}/runbook#metrolithreplicationlow"
      - alert: MetrolithZoneHoldsMajority
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="zone_holds_majority"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "losing one zone would stop the cluster"
          runbook_url: "{{ $externalURL }}/runbook#metrolithzoneholdsmajority"
      - alert: MetrolithNetworkDegraded
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="network_degraded"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "requests between nodes are slow or lost"
          runbook_url: "{{ $externalURL }}/runbook#metrolithnetworkdegraded"
      - alert: MetrolithRoleMissing
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="role_missing"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "no running node has the role compact, or none has the role rule"
          runbook_url: "{{ $externalURL }}/runbook#metrolithrolemissing"
      - alert: MetrolithWorkUnshared
        expr: max by (cluster, namespace, job, node_name) (metrolith_health_finding{kind="work_unshared"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "only {{ $labels.node_name }} has a scrape job or an Alertmanager"
          runbook_url: "{{ $externalURL }}/runbook#metrolithworkunshared"
      - alert: MetrolithWorkStopped
        expr: max by (cluster, namespace, job, node_name) (metrolith_health_finding{kind="work_stopped"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node_name }} is down, and no other node has some of its scrape jobs or Alertmanagers"
          runbook_url: "{{ $externalURL }}/runbook#metrolithworkstopped"
      - alert: MetrolithReleasesDiffer
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="releases_differ"}) == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "the nodes run different releases"
          runbook_url: "{{ $externalURL }}/runbook#metrolithreleasesdiffer"
      - alert: MetrolithSettingsDiffer
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="settings_differ"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "settings that must agree differ between nodes"
          runbook_url: "{{ $externalURL }}/runbook#metrolithsettingsdiffer"
      - alert: MetrolithConfigurationRejected
        expr: max by (cluster, namespace, job, node_name) (metrolith_health_finding{kind="configuration_rejected"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node_name }} cannot load a configuration or rule file"
          runbook_url: "{{ $externalURL }}/runbook#metrolithconfigurationrejected"
      - alert: MetrolithNodesUnauthenticated
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="nodes_unauthenticated"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "clients must log in, but any machine can pass for a node"
          runbook_url: "{{ $externalURL }}/runbook#metrolithnodesunauthenticated"
      - alert: MetrolithClockWrong
        expr: max by (cluster, namespace, job, node_name) (metrolith_health_finding{kind="clock_wrong"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the clock of {{ $labels.node_name }} is wrong"
          runbook_url: "{{ $externalURL }}/runbook#metrolithclockwrong"
      - alert: MetrolithCertificateExpiring
        expr: max by (cluster, namespace, job, node_name) (metrolith_health_finding{kind="certificate_expiring"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a certificate of {{ $labels.node_name }} expires soon"
          runbook_url: "{{ $externalURL }}/runbook#metrolithcertificateexpiring"
      - alert: MetrolithCertificateExpired
        expr: max by (cluster, namespace, job, node_name) (metrolith_health_finding{kind="certificate_expired"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "a certificate of {{ $labels.node_name }} has expired"
          runbook_url: "{{ $externalURL }}/runbook#metrolithcertificateexpired"
      - alert: MetrolithLogStalled
        expr: max without (kind) (metrolith_health_own_finding{kind="disk_full"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no disk space for its write-ahead log"
          runbook_url: "{{ $externalURL }}/runbook#metrolithlogstalled"
      - alert: MetrolithDiskHung
        expr: max by (cluster, namespace, job, node_name) (metrolith_health_finding{kind="disk_hung"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.node_name }} does not answer"
          runbook_url: "{{ $externalURL }}/runbook#metrolithdiskhung"
      - alert: MetrolithDiskLow
        expr: max by (cluster, namespace, job, node_name) (metrolith_health_finding{kind="disk_low"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.node_name }} is nearly full"
          runbook_url: "{{ $externalURL }}/runbook#metrolithdisklow"
      - alert: MetrolithFsyncSlow
        expr: max without (kind) (metrolith_health_own_finding{kind="disk_slow"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} is slow, which delays write acknowledgements"
          runbook_url: "{{ $externalURL }}/runbook#metrolithfsyncslow"
      - alert: MetrolithSnapshotsFail
        expr: max without (kind) (metrolith_health_own_finding{kind="snapshots_failing"}) == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write snapshots, so its write-ahead log keeps growing"
          runbook_url: "{{ $externalURL }}/runbook#metrolithsnapshotsfail"
      - alert: MetrolithWritesRefused
        expr: max without (kind) (metrolith_health_own_finding{kind="writes_refused"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is overloaded and rejects writes with 503"
          runbook_url: "{{ $externalURL }}/runbook#metrolithwritesrefused"
      - alert: MetrolithQueriesQueued
        expr: max by (cluster, namespace, job, node_name) (metrolith_health_finding{kind="queries_queued"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "queries wait for a free slot on {{ $labels.node_name }}"
          runbook_url: "{{ $externalURL }}/runbook#metrolithqueriesqueued"
      - alert: MetrolithBucketAway
        expr: max without (kind) (metrolith_health_own_finding{kind="bucket_unavailable"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use the bucket; samples wait in memory and in the log"
          runbook_url: "{{ $externalURL }}/runbook#metrolithbucketaway"
      - alert: MetrolithBucketDegraded
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="bucket_degraded"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the bucket is slow, or fails many requests"
          runbook_url: "{{ $externalURL }}/runbook#metrolithbucketdegraded"
      - alert: MetrolithBucketAtRisk
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="bucket_at_risk"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "history can be lost with one node, or to a lifecycle rule"
          runbook_url: "{{ $externalURL }}/runbook#metrolithbucketatrisk"
      - alert: MetrolithBucketVersioned
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="bucket_versioned"}) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "the bucket keeps all deleted files"
          runbook_url: "{{ $externalURL }}/runbook#metrolithbucketversioned"
      - alert: MetrolithFlushesFail
        expr: max without (kind) (metrolith_health_own_finding{kind="flush_backlog"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot write blocks; the backlog is held in memory and in the log"
          runbook_url: "{{ $externalURL }}/runbook#metrolithflushesfail"
      - alert: MetrolithCatalogBacklog
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="catalog_backlog"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the tables in the bucket lag behind the cluster"
          runbook_url: "{{ $externalURL }}/runbook#metrolithcatalogbacklog"
      - alert: MetrolithCompactionBacklog
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="compaction_backlog"}) == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "compaction fails or does not keep up"
          runbook_url: "{{ $externalURL }}/runbook#metrolithcompactionbacklog"
      - alert: MetrolithBlockUnreadable
        expr: max without (kind) (metrolith_health_own_finding{kind="block_unreadable"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "a block in the bucket cannot be read; see the logs of {{ $labels.instance }} for its name"
          runbook_url: "{{ $externalURL }}/runbook#metrolithblockunreadable"
      - alert: MetrolithTableUnreadable
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="table_unreadable"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "a tenant's table cannot be read"
          runbook_url: "{{ $externalURL }}/runbook#metrolithtableunreadable"
      - alert: MetrolithHistoryRemoved
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="history_removed"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a new retention has removed history"
          runbook_url: "{{ $externalURL }}/runbook#metrolithhistoryremoved"
      - alert: MetrolithImportIncomplete
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="import_incomplete"}) == 1
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "a part of Prometheus' history is not imported"
          runbook_url: "{{ $externalURL }}/runbook#metrolithimportincomplete"
      - alert: MetrolithLostInRecovery
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="lost_in_recovery"}) == 1
        labels: {severity: warning}
        annotations:
          summary: "a recovery has lost the state of alerts, or samples to send"
          runbook_url: "{{ $externalURL }}/runbook#metrolithlostinrecovery"
      - alert: MetrolithArchiveIncomplete
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="archive_incomplete"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a restore from the bucket would lack something"
          runbook_url: "{{ $externalURL }}/runbook#metrolitharchiveincomplete"
      - alert: MetrolithRestoreIncomplete
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="restore_incomplete"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "samples or receivers in the archive are not restored"
          runbook_url: "{{ $externalURL }}/runbook#metrolithrestoreincomplete"
      - alert: MetrolithTenantSilent
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="tenant_silent"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "a restored tenant notifies and sends nothing"
          runbook_url: "{{ $externalURL }}/runbook#metrolithtenantsilent"
      - alert: MetrolithBackupsStopped
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="backups_stopped"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the next backup is overdue"
          runbook_url: "{{ $externalURL }}/runbook#metrolithbackupsstopped"
      - alert: MetrolithRuleEvaluationsFail
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="rules_failing"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "rules fail to evaluate"
          runbook_url: "{{ $externalURL }}/runbook#metrolithruleevaluationsfail"
      - alert: MetrolithRuleEvaluationsLate
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="rules_behind"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "rule groups are behind, so their alerts are late"
          runbook_url: "{{ $externalURL }}/runbook#metrolithruleevaluationslate"
      - alert: MetrolithRulesMisplaced
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="rules_misplaced"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "the rule files see none of their metrics, which another tenant has"
          runbook_url: "{{ $externalURL }}/runbook#metrolithrulesmisplaced"
      - alert: MetrolithResultsIncomplete
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="results_incomplete"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "recorded series lack samples that a sender has delivered late"
          runbook_url: "{{ $externalURL }}/runbook#metrolithresultsincomplete"
      - alert: MetrolithAlertsUndelivered
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="notifications_failing"}) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "alerts do not reach an Alertmanager or a receiver"
          runbook_url: "{{ $externalURL }}/runbook#metrolithalertsundelivered"
      - alert: MetrolithTemplatesFail
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="templates_failing"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a template fails, so a receiver gets default texts"
          runbook_url: "{{ $externalURL }}/runbook#metrolithtemplatesfail"
      - alert: MetrolithScrapingImpaired
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="scraping_impaired"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a scrape job has a problem, or scrapes are dropped"
          runbook_url: "{{ $externalURL }}/runbook#metrolithscrapingimpaired"
      - alert: MetrolithObjectsRejected
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="objects_rejected"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a monitor or a PrometheusRule is not in effect"
          runbook_url: "{{ $externalURL }}/runbook#metrolithobjectsrejected"
      - alert: MetrolithSendingImpaired
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="sending_impaired"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "a destination of remote_write is behind, or loses samples"
          runbook_url: "{{ $externalURL }}/runbook#metrolithsendingimpaired"
      - alert: MetrolithSamplesRefused
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="samples_refused"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "pushed samples are refused, and their sender drops them"
          runbook_url: "{{ $externalURL }}/runbook#metrolithsamplesrefused"
      - alert: MetrolithSeriesRefused
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="series_refused"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "new series of a metric or a label set are refused"
          runbook_url: "{{ $externalURL }}/runbook#metrolithseriesrefused"
      - alert: MetrolithSeriesMerged
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="series_merged"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "relabelling makes different series equal"
          runbook_url: "{{ $externalURL }}/runbook#metrolithseriesmerged"
      - alert: MetrolithTargetsDown
        expr: max by (cluster, namespace, job) (metrolith_health_finding{kind="targets_down"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "over a tenth of the targets of a scrape job are down"
          runbook_url: "{{ $externalURL }}/runbook#metrolithtargetsdown"
      # End of the generated rules.
      - alert: MetrolithTenantNearSeriesLimit
        # The count dips while a shard has no leader, and after a move until each series has sent again.
        # The slowest series take five minutes, so a count that is still rising gets a sixth.
        expr: |
          (
            max_over_time(sum by (cluster, namespace, job, tenant) (metrolith_tenant_active_series)[6m:1m])
              and delta(sum by (cluster, namespace, job, tenant) (metrolith_tenant_active_series)[5m:1m]) > 0
            or max_over_time(sum by (cluster, namespace, job, tenant) (metrolith_tenant_active_series)[5m:1m])
          )
          / (last_over_time(max by (cluster, namespace, job, tenant) (metrolith_tenant_limit{limit="max_global_series_per_user"})[6m:1m]) > 0)
          > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "tenant {{ $labels.tenant }} uses {{ $value | humanizePercentage }} of its series limit"
          runbook_url: "{{ $externalURL }}/runbook#metrolithtenantnearserieslimit"
      - alert: MetrolithTenantNearSampleRateLimit
        expr: |
          sum by (cluster, namespace, job, tenant) (avg_over_time(metrolith_tenant_samples_per_second[5m]))
          / max by (cluster, namespace, job, tenant) (metrolith_tenant_limit{limit="ingestion_rate"} > 0) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "tenant {{ $labels.tenant }} sends {{ $value | humanizePercentage }} of its ingestion_rate"
          runbook_url: "{{ $externalURL }}/runbook#metrolithtenantnearsampleratelimit"
      - alert: MetrolithTenantNearRequestRateLimit
        expr: |
          sum by (cluster, namespace, job, tenant) (avg_over_time(metrolith_tenant_requests_per_second[5m]))
          / max by (cluster, namespace, job, tenant) (metrolith_tenant_limit{limit="request_rate"} > 0) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "tenant {{ $labels.tenant }} sends {{ $value | humanizePercentage }} of its request_rate"
          runbook_url: "{{ $externalURL }}/runbook#metrolithtenantnearrequestratelimit"
      # A write that is stuck retries several times a second. The range is short, so that three elections cannot fill
      # the ten minutes.
      - alert: MetrolithWritesNotTaken
        expr: sum by (cluster, namespace, job, instance) (rate(metrolith_distributor_retries_total[3m])) > 0.1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write to some shards: a majority is unreachable, or a disk is full"
          runbook_url: "{{ $externalURL }}/runbook#metrolithwritesnottaken"
      # Only nodes with the built-in Alertmanager have these metrics. Route the alerts to two kinds of receiver.
      - alert: MetrolithReceiverFailing
        expr: |
          increase(alertmanager_notifications_failed_total[15m]) > 0
          and on (cluster, namespace, job, instance) metrolith_build_info
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} gave up on {{ $labels.integration }} notifications; its log names the receiver"
          runbook_url: "{{ $externalURL }}/runbook#metrolithreceiverfailing"
      - alert: MetrolithAlertsOverLimit
        expr: |
          (increase(alertmanager_alerts_limited_total[5m]) > 0 or alertmanager_dispatcher_ungrouped_alerts > 0)
          and on (cluster, namespace, job, instance) metrolith_build_info
        labels: {severity: critical}
        annotations:
          summary: "a limit on {{ $labels.instance }} keeps alerts from being notified"
          runbook_url: "{{ $externalURL }}/runbook#metrolithalertsoverlimit"
      - alert: MetrolithAlertmanagerFileRejected
        expr: |
          alertmanager_config_last_reload_successful == 0
          and on (cluster, namespace, job, instance) metrolith_build_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load alertmanager.config_file; its log says why"
          runbook_url: "{{ $externalURL }}/runbook#metrolithalertmanagerfilerejected"
