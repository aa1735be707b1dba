//! Which metrics of Prometheus and Alertmanager a node exports.
//!
//! *Invariants:* the list has every such name of `/metrics`, which `tests/e2e/sending.rs` checks.

/// Prefixes, each with the rest of its names.
const EXPORTED: [(&str, &str); 10] = [
    ("prometheus_config_last_reload_", "successful success_timestamp_seconds"),
    ("prometheus_engine_", "queries queries_concurrent_max"),
    ("prometheus_notifications_", "alertmanagers_discovered dropped_total errors_total queue_length sent_total"),
    (
        "prometheus_remote_storage_",
        "bytes_total highest_timestamp_in_seconds metadata_failed_total queue_highest_sent_timestamp_seconds \
         queue_highest_timestamp_seconds samples_dropped_total samples_failed_total samples_pending \
         samples_retried_total samples_total",
    ),
    // Not exported. The mixin reads these names of Prometheus 2.22 only as alternatives.
    ("prometheus_remote_storage_", "failed_samples_total succeeded_samples_total"),
    (
        "prometheus_rule_",
        "evaluation_duration_seconds evaluation_failures_total evaluations_total group_duration_seconds \
         group_interval_seconds group_iterations_missed_total group_iterations_total group_last_duration_seconds \
         group_last_evaluation_samples group_last_evaluation_timestamp_seconds group_rules",
    ),
    ("prometheus_sd_", "kubernetes_failures_total refresh_failures_total"),
    (
        "prometheus_target_",
        "scrape_pool_exceeded_label_limits_total scrape_pool_exceeded_target_limit_total \
         scrapes_exceeded_body_size_limit_total scrapes_exceeded_sample_limit_total \
         scrapes_sample_duplicate_timestamp_total scrapes_sample_out_of_order_total sync_failed_total",
    ),
    ("prometheus_tsdb_", "compactions_failed_total compactions_total head_samples_appended_total head_series"),
    (
        "alertmanager_",
        "alerts alerts_held alerts_invalid_total alerts_limited_total alerts_received_total cluster_members \
         config_hash config_last_reload_success_timestamp_seconds config_last_reload_successful config_usable \
         dispatcher_aggregation_groups dispatcher_flushes dispatcher_ungrouped_alerts notification_latency_seconds \
         notification_rate_limited_total notification_requests_failed_total notification_requests_total \
         notifications_failed_total notifications_total silences",
    ),
];

/// Whether a metric is one of those programs', and has no counterpart here.
pub fn is_missing(metric: &str) -> bool {
    let family = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| metric.strip_suffix(suffix)).unwrap_or(metric);
    let has = |(prefix, names): &(&str, &str)| names.split(' ').any(|name| family.strip_prefix(prefix) == Some(name));
    let is_upstream = ["prometheus_", "alertmanager_"].iter().any(|prefix| metric.starts_with(prefix));
    is_upstream && !metric.contains(':') && !EXPORTED.iter().any(has)
}
