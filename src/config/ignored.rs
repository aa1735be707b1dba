//! The one list of other systems' settings that Metrolith accepts without effect.
//!
//! *Invariants:* nothing in it can change a result, a page or a right, and each entry says why. Any other setting has
//! its effect, or is an error.
//!
//! *Not here:* reading the settings (`config`, `rules::file`, `alertmanager::config`, `cli::serve::prometheus`).

use crate::yaml::YamlNode;

/// Where a setting is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// Names are dotted paths, in which lists take no part.
    File,
    Overrides,
    RuleGroup,
    Rule,
    Alertmanager,
    /// Prometheus' flags with a value.
    Flag,
    /// Prometheus' flags without one.
    Switch,
    Feature,
}
use Place::{Alertmanager, Feature, File, Flag, Overrides, Rule, RuleGroup, Switch};

const OTHER_ENGINE: &str = "it tunes another storage engine";
const NO_GO: &str = "it tunes Go's runtime";
const NO_TRACES: &str = "Metrolith sends no traces of itself";
const OWN_UI: &str = "Metrolith has its own web UI, and no consoles";
const OWN_ORDER: &str = "rules that do not depend on each other always run concurrently";
const ONLY_LOGS: &str = "it only adds to vmalert's log and status page";
const OWN_QUEUES: &str = "alerts wait in the cluster's state until an Alertmanager has them";
const SAME_TIMES: &str = "it only helps Prometheus to compress timestamps";

/// The place, the names with spaces between them, and the reason.
pub(crate) const IGNORED: &[(Place, &str, &str)] = &[
    (File, "tracing", NO_TRACES),
    (File, "runtime", NO_GO),
    (File, "global.query_log_file", "it only logs, as query.slow_log_threshold does here"),
    (
        File,
        "global.scrape_failure_log_file scrape_configs.scrape_failure_log_file",
        "it only logs, and /api/v1/targets has the last errors",
    ),
    (
        File,
        "storage.exemplars storage.tsdb.stale_series_compaction_threshold storage.tsdb.chunk_encoding \
         storage.tsdb.wal-compression storage.tsdb.min-block-duration storage.tsdb.max-block-duration",
        OTHER_ENGINE,
    ),
    (
        File,
        "remote_write.queue_config.capacity remote_write.queue_config.min_shards remote_write.round_robin_dns",
        "it only paces the sending, and samples wait for sending.max_backlog",
    ),
    (
        File,
        "remote_write.queue_config.max_retries",
        "Prometheus never read it, and samples are retried until they expire",
    ),
    (File, "remote_write.failed_request_logging", "it only logs"),
    (
        Overrides,
        "ingestion_tenant_shard_size ingestion_partitions_tenant_shard_size store_gateway_tenant_shard_size \
         ruler_tenant_shard_size compactor_tenant_shard_size compactor_split_and_merge_shards compactor_split_groups",
        "Metrolith places a tenant by its size",
    ),
    (
        Overrides,
        "max_queriers_per_tenant max_query_parallelism query_sharding_total_shards query_sharding_max_sharded_queries \
         split_instant_queries_by_interval max_cache_freshness results_cache_ttl cache_unaligned_requests",
        "Metrolith divides and caches queries without changing their results",
    ),
    (RuleGroup, "partial_response_strategy params.denyPartialResponse", "a rule waits for all shards of its tenants"),
    (RuleGroup, "concurrency", OWN_ORDER),
    (RuleGroup, "params.nocache", "rules read no cached results"),
    (RuleGroup, "debug", ONLY_LOGS),
    (Rule, "debug update_entries_limit", ONLY_LOGS),
    (Alertmanager, "tracing", NO_TRACES),
    (Alertmanager, "event_recorder", "it only logs"),
    (Flag, "web.console.libraries web.console.templates web.local-assets web.user-assets web.page-title", OWN_UI),
    (
        Flag,
        "storage.tsdb.min-block-duration storage.tsdb.max-block-duration",
        "there are no blocks for a Thanos sidecar to upload: set bucket",
    ),
    (
        Flag,
        "storage.tsdb.max-block-chunk-segment-size storage.tsdb.wal-segment-size storage.tsdb.wal-compression-type \
         storage.tsdb.head-chunks-write-queue-size storage.tsdb.samples-per-chunk storage.tsdb.delay-compact-file.path \
         storage.agent.path",
        OTHER_ENGINE,
    ),
    (Flag, "storage.remote.flush-deadline", "unsent samples outlast a restart"),
    (
        Flag,
        "storage.remote.read-sample-limit storage.remote.read-concurrent-limit storage.remote.read-max-bytes-in-frame \
         web.read-timeout web.max-connections web.max-notifications-subscribers",
        "it protects Prometheus' memory and connections, for which Metrolith has its own limits",
    ),
    (Flag, "web.remote-write-receiver.accepted-protobuf-messages", "both versions store the same samples"),
    (
        Flag,
        "rules.alert.for-outage-tolerance rules.alert.for-grace-period",
        "alerts keep their state across a restart of any length",
    ),
    (Flag, "rules.alert.resend-delay", "an Alertmanager does not notify again for a repeated alert"),
    (Flag, "rules.max-concurrent-evals", OWN_ORDER),
    (Flag, "alertmanager.notification-queue-capacity alertmanager.notification-batch-size", OWN_QUEUES),
    (Flag, "alertmanager.timeout", "as in Prometheus, timeout in alerting.alertmanagers counts"),
    (Flag, "scrape.timestamp-tolerance", SAME_TIMES),
    (Flag, "scrape.discovery-reload-interval config.auto-reload-interval", "changes are noticed without this delay"),
    (Flag, "auto-gomemlimit.ratio", NO_GO),
    (Switch, "auto-gomaxprocs auto-gomemlimit", NO_GO),
    (
        Switch,
        "storage.tsdb.no-lockfile storage.tsdb.wal-compression storage.tsdb.allow-overlapping-blocks \
         storage.tsdb.allow-overlapping-compaction",
        OTHER_ENGINE,
    ),
    (Switch, "alertmanager.drain-notification-queue-on-shutdown", OWN_QUEUES),
    (Switch, "scrape.adjust-timestamps", SAME_TIMES),
    (
        Feature,
        "memory-snapshot-on-shutdown delayed-compaction metadata-wal-records use-uncached-io xor2-encoding \
         histograms-st-encoding fast-startup",
        OTHER_ENGINE,
    ),
    (Feature, "auto-gomaxprocs auto-gomemlimit", NO_GO),
    (Feature, "concurrent-rule-eval", OWN_ORDER),
    (Feature, "old-ui", OWN_UI),
    (Feature, "query-cost", "it only reports estimates, and its limits are keys of their own"),
    (Feature, "zstd-scrape openmetrics2", "targets send the same samples in the older encodings"),
];

impl Place {
    /// Each name with its reason.
    fn entries(self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let own = IGNORED.iter().filter(move |(place, ..)| *place == self);
        own.flat_map(|(_, names, reason)| names.split(' ').map(move |name| (name, *reason)))
    }

    pub fn names(self) -> impl Iterator<Item = &'static str> {
        self.entries().map(|(name, _)| name)
    }

    /// Why `name` may be ignored here; `None` if it may not.
    pub fn reason(self, name: &str) -> Option<&'static str> {
        self.entries().find(|(known, _)| *known == name).map(|(_, reason)| reason)
    }

    /// The warning about `name`; `None` if it may not be ignored here.
    pub fn warning(self, name: &str) -> Option<String> {
        self.reason(name).map(|reason| format!("{name} has no effect: {reason}"))
    }

    pub(crate) fn title(self) -> &'static str {
        match self {
            File => "this file",
            Overrides => "`overrides`",
            RuleGroup => "a rule group",
            Rule => "a rule",
            Alertmanager => "`alertmanager.yml`",
            Flag | Switch => "Prometheus' flags",
            Feature => "`--enable-feature`",
        }
    }
}

/// Warns of each ignored key in `node`, whose own path is `prefix`: empty, or with a dot at its end.
pub(crate) fn warn_of_keys(node: &YamlNode, prefix: &str, warnings: &mut Vec<String>) {
    for item in node.items().unwrap_or_default() {
        warn_of_keys(item, prefix, warnings);
    }
    // The reader of a section reports what is no mapping.
    for entry in node.merged_entries().unwrap_or_default().into_iter().filter(|entry| !entry.value.is_null()) {
        let path = format!("{prefix}{}", entry.key);
        warnings.extend(File.warning(&path).map(|warning| format!("line {}: {warning}", entry.line)));
        let prefix = path + ".";
        if File.names().any(|name| name.starts_with(&prefix)) {
            warn_of_keys(entry.value, &prefix, warnings);
        }
    }
}
