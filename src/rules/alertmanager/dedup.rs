//! Decides whether a flush tells an integration anything new.
//!
//! *Invariants:* the reasons and their order are upstream's.
//!
//! *Not here:* which alerts a flush has, and where the log is kept (`alerting::alertmanager::dispatch`).

use super::alert::Fingerprint;

/// The alerts of a flush, or of the last notification. Both lists are sorted.
#[derive(Debug, Clone, Copy, Default)]
pub struct Report<'a> {
    pub at_ms: i64,
    pub firing: &'a [Fingerprint],
    pub resolved: &'a [Fingerprint],
}

/// Why `flush` is notified after `last`, in the words that templates and webhooks get.
pub fn reason(last: Report<'_>, flush: Report<'_>, send_resolved: bool, repeat_ms: i64) -> Option<&'static str> {
    let adds = |new: &[u64], old: &[u64]| new.iter().any(|alert| old.binary_search(alert).is_err());
    match (last.firing.is_empty(), flush.firing.is_empty()) {
        (true, true) => None,
        (true, false) => Some("first notification"),
        (false, true) => Some("all alerts resolved"),
        _ if adds(flush.firing, last.firing) => Some("new alerts added"),
        _ if send_resolved && adds(flush.resolved, last.resolved) => Some("some alerts resolved"),
        _ => (flush.at_ms - last.at_ms > repeat_ms).then_some("repeat interval elapsed"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn reasons_are_upstreams() {
        let Some(shared) = metrolith_fixtures::shared() else { return };
        let file: Value = std::fs::read_to_string(shared.join("rules/testdata/dedup.json")).unwrap().parse().unwrap();
        let list = |list: &Value| Vec::from_iter(list.as_array().into_iter().flatten().filter_map(Value::as_u64));
        let ms = |seconds: &Value| seconds.as_i64().unwrap_or(0) * 1000;
        for case in file["cases"].as_array().unwrap() {
            let entry = &case["entry"];
            let found = reason(
                Report { at_ms: 0, firing: &list(&entry["firing"]), resolved: &list(&entry["resolved"]) },
                Report { at_ms: ms(&entry["age"]), firing: &list(&case["firing"]), resolved: &list(&case["resolved"]) },
                case["send_resolved"] == true,
                ms(&case["repeat"]),
            );
            assert_eq!(found, case["result"].as_str(), "{case}");
        }
    }
}
