//! Reads the body of a push, and refuses what a scrape of it could not store.
//!
//! *Invariants:* a tenant's groups share one scrape, so accepted families must never fail it. They are therefore
//! checked as that scrape reads them.
//!
//! *Not here:* the limit on active series, which `series_limit` checks.

use std::collections::HashSet;

use metrolith_alerting::messages::PushAction;
use metrolith_alerting::replicated::pushed::{Groups, TIME_FAMILIES};
use metrolith_config::Limits;
use metrolith_formats::exposition::Format;
use metrolith_formats::exposition::families::{Families, convert, gauges, series_of};
use metrolith_ingest::limits::admit::{describe, validate_labels};
use metrolith_model::Labels;

/// A push is one entry of the log, and delays those behind it. This is about 50,000 series.
pub(super) const MAX_BYTES: usize = 8 << 20;

/// `None` if the families are another team's. They are then not compared with other groups, which would name those.
pub(super) fn read(
    format: Format,
    body: &[u8],
    (key, action): (&Labels, PushAction),
    groups: &Groups,
    limits: &Limits,
    is_foreign: impl Fn(&Families) -> bool,
) -> Result<Option<Families>, String> {
    let mut families = convert(format, body, key, MAX_BYTES)?;
    let times = TIME_FAMILIES.map(|(name, help, _)| {
        // The group's own times win, as in the Pushgateway.
        families.remove(name);
        gauges(name, help, [(key, 0.0)].into_iter())
    });
    if is_foreign(&families) {
        return Ok(None);
    }
    let mut pushed = HashSet::new();
    for family in families.values().chain(&times) {
        for series in series_of(family)? {
            validate_labels(series.canonical(), limits)?;
            if let Some(series) = pushed.replace(series) {
                return Err(format!("{} is part of two metric families", describe(series.canonical())));
            }
        }
    }
    for (other, group) in groups.by_key.iter().filter(|(other, _)| may_share_series(key, other)) {
        let stays = |name: &String| other != key || action == PushAction::Merge && !families.contains_key(name);
        for (_, family) in group.families.iter().filter(|(name, _)| stays(name) && has_relative(&families, name)) {
            if let Some(series) = series_of(family)?.iter().find(|series| pushed.contains(*series)) {
                let (series, other) = (describe(series.canonical()), describe(other.canonical()));
                return Err(format!("{series} is already in the group {other}: delete that group, or change a label"));
            }
        }
    }
    Ok(Some(families))
}

/// A group is stored, listed and deleted in one tenant. `destination` gives the other tenant of a series.
pub(super) fn refuse_moves(families: &Families, destination: impl Fn(&Labels) -> Option<String>) -> Result<(), String> {
    for family in families.values() {
        for series in series_of(family)? {
            if let Some(tenant) = destination(&series) {
                let series = describe(series.canonical());
                return Err(format!("relabelling moves {series} to the tenant {tenant:?}: push its group there"));
            }
        }
    }
    Ok(())
}

/// Nearly all groups differ in the value of a label that both keys have.
fn may_share_series(key: &Labels, other: &Labels) -> bool {
    key.iter().all(|(name, value)| ["", value].contains(&other.get(name)))
}

/// Whether one of `families` may have a series with the same metric name as one of the family `name`.
fn has_relative(families: &Families, name: &str) -> bool {
    ["", "_bucket", "_count", "_sum"].iter().any(|suffix| {
        families.contains_key(&format!("{name}{suffix}"))
            || name.strip_suffix(suffix).is_some_and(|base| families.contains_key(base))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_alerting::messages::PushedGroup;

    #[test]
    fn a_series_belongs_to_one_group_and_obeys_the_label_limits() {
        let push = |groups: &Groups, key: &Labels, action, body: &str| {
            read(Format::Text, body.as_bytes(), (key, action), groups, &Limits::default(), |_| false)
                .map(Option::unwrap)
        };
        let [job, host, long] =
            ["", "x", &"x".repeat(20_000)].map(|host| Labels::from_pairs([("job", "j"), ("host", host)]));
        let mut groups = Groups::default();
        let families = push(&groups, &host, PushAction::Replace, "a_sum 1\npush_time_seconds 1").unwrap();
        assert_eq!(families.len(), 1);
        groups.by_key.insert(host.clone(), PushedGroup { families, ..PushedGroup::default() }.into());
        for (key, action, body, error) in [
            (&host, PushAction::Merge, "a_sum 2", None),
            (&job, PushAction::Merge, "a_sum{host=\"y\"} 2", None),
            (&job, PushAction::Replace, "a_sum{host=\"x\"} 2", Some("already in the group")),
            (&host, PushAction::Merge, "# TYPE a summary\na_sum 2", Some("already in the group")),
            (&host, PushAction::Replace, "# TYPE a summary\na_sum 2", None),
            (&long, PushAction::Replace, "", Some("limits.max_label_value_length")),
        ] {
            let got = push(&groups, key, action, body).err();
            assert_eq!(got.as_ref().map(|got| got.contains(error.unwrap_or_default())), error.map(|_| true), "{got:?}");
        }
    }
}
