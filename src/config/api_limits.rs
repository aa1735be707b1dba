//! Limits that operators set through the admin API, above those of the configuration file.
//!
//! *Invariants:* the API sets no limit that decides which stored samples are kept. Samples expire only while the files
//! of all nodes agree, and one call that reaches all nodes would defeat that safeguard.
//!
//! *Not here:* storing and replicating the values (`meta::tenant_limits`), the limits in effect (`live`).

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::file::canonical_name;
use crate::lists::is_list;
use crate::{Error, Limits, check_bounds, set_in};
use metrolith_model::TenantId;

/// Limits by name, written as in a configuration file.
pub type LimitValues = BTreeMap<String, String>;

/// The limits that the API has set, by tenant. No tenant has an empty entry.
pub type ApiLimits = BTreeMap<TenantId, Arc<LimitValues>>;

const MAX_VALUE_BYTES: usize = 256;
const MAX_LIST_BYTES: usize = 128 << 10;
const DROPS_SAMPLES: &str = "a wrong value would drop samples without an error";
const DELETES_SAMPLES: &str = "a wrong value would delete samples";
const WIDENS_ACCESS: &str = "it opens the nodes' files or networks to a tenant";

/// The limits that the API rejects, each with the reason.
pub const FILE_ONLY_LIMITS: [(&str, &str); 11] = [
    ("alertmanager_allow_proxies", WIDENS_ACCESS),
    ("alertmanager_allowed_networks", WIDENS_ACCESS),
    ("alertmanager_secrets_dir", WIDENS_ACCESS),
    ("drop_labels", DROPS_SAMPLES),
    ("metric_relabel_configs", DROPS_SAMPLES),
    ("out_of_order_time_window", "nodes also read it at start-up, to decide when they flush"),
    ("retention", DELETES_SAMPLES),
    ("retention_1h", DELETES_SAMPLES),
    ("retention_rules", DELETES_SAMPLES),
    ("retention_size", DELETES_SAMPLES),
    ("rollups", "it decides what is left once raw samples expire"),
];

/// Validates the value of a limit like one in a file, and returns its usual spelling.
pub fn validate(name: &str, text: &str) -> Result<String, String> {
    let mut limits = Limits::default();
    set(&mut limits, name, text)?;
    let usual = limits.values().remove(name).unwrap_or_else(|| text.to_owned());
    // Nodes apply the usual spelling, which can be far longer: `1e-300` has 302 digits.
    set(&mut limits, name, &usual).map(|()| usual)
}

/// Returns `configured` with `values` applied. Skips an invalid value, which only another release can have accepted.
pub(crate) fn apply(tenant: &TenantId, configured: &Limits, values: &LimitValues) -> Limits {
    let mut limits = configured.clone();
    for (name, text) in values {
        let mut changed = limits.clone();
        match set(&mut changed, name, text) {
            Ok(()) if name == "blocked_queries" => {
                limits.blocked_queries = limits.blocked_queries.followed_by(&changed.blocked_queries);
            }
            Ok(()) => limits = changed,
            Err(reason) => tracing::warn!(%tenant, limit = name, reason, "ignoring a limit from the admin API"),
        }
    }
    limits
}

fn set(limits: &mut Limits, name: &str, text: &str) -> Result<(), String> {
    if let Some((_, reason)) = FILE_ONLY_LIMITS.iter().find(|(limit, _)| *limit == canonical_name(name)) {
        return Err(format!("only the configuration file can set it, because {reason}: use overrides on every node"));
    }
    let max_bytes = if is_list(name) { MAX_LIST_BYTES } else { MAX_VALUE_BYTES };
    if text.len() > max_bytes {
        return Err(format!("the value has more than {max_bytes} bytes"));
    }
    set_in(limits, name, text)?;
    check_bounds(limits, "").map_err(|error| match error {
        Error::InvalidSetting { message, .. } => message,
        other => other.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_this_release_rejects_are_skipped() {
        let values =
            [("from_the_future", "1"), ("max_label_name_length", "0"), ("request_rate", "7"), ("retention", "1d")];
        let values = values.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
        let limits = apply(&TenantId::anonymous(), &Limits::default(), &values);
        assert_eq!(limits, Limits { request_rate: 7.0, ..Limits::default() });
    }

    #[test]
    fn a_value_is_rejected_if_its_usual_spelling_is_too_long() {
        assert_eq!(validate("request_rate", "1e-300"), Err("the value has more than 256 bytes".to_owned()));
    }

    #[test]
    fn every_limit_of_retention_is_file_only() {
        for (name, default) in Limits::default().values() {
            let is_file_only = FILE_ONLY_LIMITS.iter().any(|(limit, _)| *limit == name);
            assert!(is_file_only || !name.contains("retention"), "{name}");
            assert_eq!(validate(&name, &default).ok(), (!is_file_only).then_some(default), "{name}");
        }
    }
}
