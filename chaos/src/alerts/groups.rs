//! The rule groups of the alert profiles.
//!
//! *Invariants:* no group sets `query_offset`, so all wait for the sender as they do by default.
//!
//! *Not here:* when their alerts are due (`judge`).

use serde_json::{Value, json};

pub const INTERVAL_MS: i64 = 5_000;
/// The slow group's interval while it is slow. A short one takes less work to overrun.
pub const SLOW_INTERVAL_MS: i64 = 1_000;
/// The `for` of [`HOLDS`] and of the built-in alerts.
pub const FOR_MS: i64 = 5_000;

pub const MAIN_GROUP: &str = "main";
pub const SLOW_GROUP: &str = "slow";

/// The exporter's gauge, with one series per value of [`CONDITION_LABEL`].
pub const CONDITION_METRIC: &str = "chaos_condition";
pub const CONDITION_LABEL: &str = "condition";
/// The exporter's counters. Every scrape raises them, so a result that lacks a single sample is wrong.
pub const COUNTER_METRIC: &str = "chaos_scrapes_total";
/// A series whose samples are so old that they are written straight to the bucket.
pub const HISTORY_METRIC: &str = "chaos_history";
pub const HISTORY_AGE_MS: i64 = 2 * 24 * 3_600_000;

/// Fires for each condition that holds.
pub const HOLDS: &str = "Holds";
/// Like [`HOLDS`], without `for`.
pub const HOLDS_IN_SLOW_GROUP: &str = "HoldsInSlowGroup";
/// Fires from the first scrape on.
pub const STANDING: &str = "Standing";
/// Fires all the time, and needs the bucket.
pub const FROM_HISTORY: &str = "FromHistory";
/// Fires in a tenant that the gateway refuses.
pub const REFUSED: &str = "Refused";

/// The names and queries of the main group's recording rules.
pub fn recordings() -> [(&'static str, String); 2] {
    [("scrapes:sum", format!("sum({COUNTER_METRIC})")), ("scrapes:rate", format!("sum(rate({COUNTER_METRIC}[30s]))"))]
}

pub fn history_query() -> String {
    format!("max(last_over_time({HISTORY_METRIC}[2h] offset {HISTORY_AGE_MS}ms))")
}

/// A query that reads no series, and whose CPU time is proportional to `cost`.
pub fn costly_query(cost: u64) -> String {
    format!("max_over_time(quantile_over_time(0.5, sin(vector(time()))[2000s:1s])[{cost}s:1s])")
}

pub fn main_group() -> Value {
    // The rule that can fail comes first, where it is most in the way.
    let mut rules = vec![
        json!({"alert": FROM_HISTORY, "expr": history_query()}),
        json!({"alert": HOLDS, "expr": format!("{CONDITION_METRIC} == 1"), "for": format!("{FOR_MS}ms")}),
        json!({"alert": STANDING, "expr": format!("count({CONDITION_METRIC})")}),
    ];
    rules.extend(recordings().map(|(name, query)| json!({"record": name, "expr": query})));
    group(MAIN_GROUP, INTERVAL_MS, &rules)
}

/// The slow group, which is slow only with a `cost`.
pub fn slow_group(cost: Option<u64>) -> Value {
    let alert = json!({"alert": HOLDS_IN_SLOW_GROUP, "expr": format!("{CONDITION_METRIC} == 1")});
    let Some(cost) = cost else { return group(SLOW_GROUP, INTERVAL_MS, &[alert]) };
    // A rule with the same name would inherit the evaluation time of the previous cost.
    let costly = json!({"alert": format!("Never{cost}"), "expr": format!("{} > 1", costly_query(cost))});
    group(SLOW_GROUP, SLOW_INTERVAL_MS, &[costly, alert])
}

pub fn refused_group(episode: usize) -> Value {
    let alert = json!({"alert": REFUSED, "expr": "vector(1)", "labels": {CONDITION_LABEL: episode.to_string()}});
    group("refused", INTERVAL_MS, &[alert])
}

/// A group whose only alert fires for each condition that holds.
pub fn plain_group(alert: &str) -> Value {
    group(MAIN_GROUP, INTERVAL_MS, &[json!({"alert": alert, "expr": format!("{CONDITION_METRIC} == 1")})])
}

fn group(name: &str, interval_ms: i64, rules: &[Value]) -> Value {
    json!({"name": name, "interval": format!("{interval_ms}ms"), "rules": rules})
}
