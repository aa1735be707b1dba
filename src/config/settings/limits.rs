//! The section `limits`, which `overrides` repeats for single tenants.

use std::time::Duration;

use super::{hours, secs};
use crate::alertmanager::Networks;
use crate::blocked::BlockedQuery;
use crate::lists::{LabelSetLimit, List};
use crate::relabel::Relabel;
use crate::retention::RetentionRules;
use crate::rule_default::RuleDefault;
use crate::section::section;
use crate::value::ByteSize;

section! {
    /// The limits of a tenant.
    pub struct Limits {
        /// How far an out-of-order sample may lag behind its tenant's newest sample. A sample that is the newest of
        /// its own series may lag by an hour even if this is shorter.
        out_of_order_time_window: Duration = hours(4), within secs(0), hours(24 * 365 * 100);
        /// How far in the future a sample's timestamp may be.
        creation_grace_period: Duration = secs(600), within secs(0), hours(24 * 365);
        /// Maximum number of labels per series, including the metric name.
        max_label_names_per_series: usize = 256, within 1, 1024;
        /// Maximum length of a label name, in bytes.
        max_label_name_length: usize = 1024, within 1, 65_536;
        /// Maximum length of a label value, in bytes.
        max_label_value_length: usize = 16_384, within 1, 65_536;
        /// Maximum number of active series per tenant across the cluster; 0 is unlimited. Existing series are never
        /// rejected. The default rises to what the cluster's heads can hold.
        max_global_series_per_user: u64 = 2_000_000;
        /// The share by which a tenant may exceed that limit, except for a cardinality spike; 0 makes it hard.
        series_reserve: f64 = 0.2, within 0.0, 0.5;
        /// Maximum number of active series of one metric across the cluster; 0 is unlimited.
        max_global_series_per_metric: u64 = 0;
        /// Limits on the active series with some labels, as in `[{label_set: {team: a}, limits: {max_series: 1000}}]`.
        /// An empty `label_set` stands for the series of no other entry.
        limits_per_label_set: List<LabelSetLimit> = List::default();
        /// Relabelling rules for pushed series, also for those that the rules of another tenant move here.
        metric_relabel_configs: List<Relabel> = List::default();
        /// Those rules move no series to a new tenant once the cluster has this many tenants.
        max_tenants_from_labels: u32 = 1000;
        /// Labels that are removed from pushed series, after those rules.
        drop_labels: List<String> = List::default();
        /// Queries that get status 400, as in `[{pattern: '.*big.*', regex: true, reason: too slow}]`. Rules are never
        /// blocked. Entries from the admin API add to those of the file.
        blocked_queries: List<BlockedQuery> = List::default();
        /// Maximum samples per second per tenant across the cluster; 0 is unlimited. Excess requests fail with 503,
        /// which clients retry.
        ingestion_rate: f64 = 0.0, within 0.0, 1e12;
        /// Maximum burst of samples per tenant; 0 means ten seconds of `ingestion_rate`.
        ingestion_burst_size: u64 = 0;
        /// Maximum write requests per second per tenant across the cluster; 0 is unlimited.
        request_rate: f64 = 0.0, within 0.0, 1e12;
        /// Maximum burst of write requests per tenant; 0 means ten seconds of `request_rate`.
        request_burst_size: u64 = 0;
        /// Whether rate-limited requests fail with 429, as in Mimir, instead of 503. **Prometheus drops samples on
        /// 429** unless its `queue_config` sets `retry_on_http_429`.
        rate_limits_answer_429: bool = false;
        /// Maximum size of a tenant's groups in the Pushgateway API; 0 refuses new groups.
        max_pushed_bytes: ByteSize = ByteSize::mib(32), within ByteSize(0), ByteSize::gib(1);
        /// Maximum rate of a tenant's pushes to those groups across the cluster, with bursts of ten seconds. A push
        /// counts at least 4 KiB.
        max_pushed_bytes_per_second: ByteSize = ByteSize::mib(2), within ByteSize::kib(1), ByteSize::gib(1);
        /// How long a pushed group is kept after its last successful push; 0s is for ever.
        pushed_group_expiry: Duration = secs(0), within secs(0), hours(24 * 365 * 100);
        /// Maximum number of series a query may read; 0 is unlimited. A series counts once per distinct selector.
        max_fetched_series_per_query: u64 = 0;
        /// How far back queries can see samples and labels; 0s is unlimited.
        max_query_lookback: Duration = secs(0), within secs(0), hours(24 * 365 * 100);
        /// Maximum time between the first and last step of a range query; 0s is unlimited.
        max_total_query_length: Duration = secs(0), within secs(0), hours(24 * 365 * 100);
        /// Default evaluation interval of the tenant's rule groups, from 1s to 1d. Empty means `evaluation_interval`.
        ruler_evaluation_interval: RuleDefault<1> = RuleDefault(None);
        /// Default query offset of the tenant's rule groups, up to 1d. Empty means `rule_query_offset`.
        ruler_query_offset: RuleDefault<0> = RuleDefault(None);
        /// How long alerts on the series of a stalled remote-write client, or of a failing `remote_read` entry without a tenant, go on firing; 0s resolves them as soon as their samples are missing.
        ruler_sender_outage_tolerance: Duration = secs(600), within secs(0), hours(1);
        /// How old recorded results may be to be evaluated again once their samples have arrived; 0s repairs none.
        ruler_max_repair_age: Duration = hours(24), within secs(0), hours(24 * 7);
        /// Maximum number of rules per group accepted by the configuration API; 0 is unlimited.
        ruler_max_rules_per_rule_group: u64 = 0;
        /// Maximum number of rule groups a tenant may set through the configuration API; 0 is unlimited.
        ruler_max_rule_groups_per_tenant: u64 = 0;
        /// Maximum number of series that a rule's query may return; above it, the rule fails. 0 is unlimited.
        ruler_max_rule_evaluation_results: u64 = 0;
        /// Maximum size of an uploaded Alertmanager configuration with its templates; 0 is unlimited.
        alertmanager_max_config_size_bytes: ByteSize = ByteSize::mib(1);
        /// Maximum number of template files in an uploaded configuration; 0 is unlimited.
        alertmanager_max_templates_count: u64 = 100;
        /// Maximum size of one uploaded template file; 0 is unlimited.
        alertmanager_max_template_size_bytes: ByteSize = ByteSize::kib(256);
        /// Maximum number of a tenant's alerts in the Alertmanager; 0 is unlimited.
        alertmanager_max_alerts_count: u64 = 500_000;
        /// Maximum total size of those alerts; 0 is unlimited. Every node holds them in memory.
        alertmanager_max_alerts_size_bytes: ByteSize = ByteSize::mib(256);
        /// Maximum alerts per second that a tenant may post to one node; 0 is unlimited.
        alertmanager_alerts_rate_limit: f64 = 50_000.0, within 0.0, 1e12;
        /// Maximum number of a tenant's alert groups; 0 is unlimited.
        alertmanager_max_dispatcher_aggregation_groups: u64 = 250_000;
        /// Maximum number of a tenant's silences, including expired ones; 0 is unlimited.
        alertmanager_max_silences_count: u64 = 50_000;
        /// Maximum size of one silence; 0 is unlimited.
        alertmanager_max_silence_size_bytes: ByteSize = ByteSize::kib(16);
        /// Maximum notifications per second per tenant across the cluster; 0 is unlimited.
        alertmanager_notification_rate_limit: f64 = 1000.0, within 0.0, 1e12;
        /// Private networks that the receivers of an uploaded configuration may reach, such as `10.4.0.0/16`.
        alertmanager_allowed_networks: Networks = Networks::default();
        /// Whether an uploaded configuration may set `proxy_url`. The tenant then reaches all that the proxy reaches.
        alertmanager_allow_proxies: bool = false;
        /// An uploaded configuration may name the files in `DIRECTORY/TENANT/`. Empty allows no files.
        alertmanager_secrets_dir: String = String::new();
        /// How long a series counts as active after its last sample.
        active_series_idle_timeout: Duration = secs(1200), within secs(60), hours(24);
        /// Whether to deduplicate samples from HA pairs. One replica per HA cluster is elected, and samples from the
        /// others are dropped. After 30 s without samples, another replica takes over.
        accept_ha_samples: bool = false;
        /// External label that identifies an HA cluster. A value that only an exporter sets identifies none.
        ha_cluster_label: String = "cluster".to_owned();
        /// Label that identifies a replica within an HA cluster. It is not stored. With `__name__` or the cluster
        /// label, nothing is deduplicated.
        ha_replica_label: String = "__replica__".to_owned();
        /// Maximum number of HA clusters per tenant; 0 means no limit.
        ha_max_clusters: u64 = 100;
        /// How long samples are kept: at least 2h, or 0s for ever. A block is removed once its newest sample expires,
        /// so samples may be kept up to an eighth longer. That margin is at least 2h and at most four weeks. Writes of
        /// expired samples are rejected. Also called `compactor_blocks_retention_period`.
        retention: Duration = secs(0), within secs(0), hours(24 * 365 * 100);
        /// Other retentions for some series, as in `[{match: '{env="dev"}', keep: 30d}]`. The first rule that matches
        /// decides. `keep` corresponds to `retention`, and the optional `keep_1h` to `retention_1h`. Without it,
        /// rollups stay for `keep`, or for `retention_1h` if that is set and longer.
        retention_rules: RetentionRules = RetentionRules::default();
        /// How long hourly rollups are kept, if longer than `retention`; 0s keeps them as long as the raw samples.
        retention_1h: Duration = secs(0), within secs(0), hours(24 * 365 * 100);
        /// The size of a tenant's table above which its oldest days are removed, rollups included; 0 is unlimited. The
        /// last 24 hours always stay. Removed and replaced files take space for `store.gc_age` more.
        retention_size: ByteSize = ByteSize(0);
        /// Whether finished days get hourly rollups, which make queries over months faster and add about a fifth to the
        /// size of the bucket.
        rollups: bool = true;
        /// Whether a query over weeks whose steps are off the hour, as Grafana sends them from UTC+5:30, is evaluated
        /// at the whole hour before each step. It then reads rollups instead of raw samples, and has a warning.
        align_long_queries: bool = false;
    }
}
