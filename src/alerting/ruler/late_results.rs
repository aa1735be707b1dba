//! The finding on recorded results that lack the samples of a sender, with the command that corrects them.
//!
//! *Invariants:* results are never replaced unasked, because that deletes samples.
//!
//! *Not here:* noticing the periods (`replicated::late`), replacing (`backfill`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::trace::{Trace, groups_read};
use crate::replicated::definition::of_tenant;
use crate::replicated::machine::AlertingStateHandle;
use metrolith_env::problems::kinds::RESULTS_INCOMPLETE;
use metrolith_env::problems::{Problem, list};
use metrolith_model::time::format_time;
use metrolith_model::{TenantId, TimeRange};
use metrolith_rules::file::RuleKind;

pub(super) fn problems(state: &AlertingStateHandle, now_ms: i64) -> Vec<Problem> {
    let mut found: BTreeMap<TenantId, (TimeRange, Vec<String>)> = BTreeMap::new();
    let mut traces: BTreeMap<TenantId, Vec<(u64, Trace)>> = BTreeMap::new();
    let periods = state.read().senders.late.clone();
    for period in periods.into_iter().filter(|period| !period.is_forgotten(now_ms)) {
        let Ok(tenant) = TenantId::new(&period.tenant) else { continue };
        let groups = traces.entry(tenant.clone()).or_insert_with(|| recording_groups(state, &tenant));
        let mut selectors = groups
            .iter()
            .filter(|(digest, _)| period.groups.contains(digest))
            .flat_map(|(_, trace)| trace.selectors.values());
        if selectors.any(|selector| period.sender.as_ref().is_none_or(|sender| sender.may_feed(selector))) {
            let own = TimeRange::new(period.start_ms, period.end_ms);
            let (times, senders) = found.entry(tenant).or_insert((own, Vec::new()));
            *times = TimeRange::new(times.start.min(own.start), times.end.max(own.end));
            let name = period.sender.map_or_else(|| "several senders".to_owned(), |sender| sender.describe());
            senders.extend((!senders.contains(&name)).then_some(name));
        }
    }
    found.into_iter().map(|(tenant, (times, senders))| problem(&tenant, times, senders)).collect()
}

/// The digest of each group's key, and what its recording rules read.
fn recording_groups(state: &AlertingStateHandle, tenant: &TenantId) -> Vec<(u64, Trace)> {
    let groups = Vec::from_iter(
        of_tenant(&state.read().groups, tenant).map(|(key, group)| (key.clone(), group.definition.clone())),
    );
    let traces = groups.iter().map(|(key, definition)| {
        let read = groups_read(&state.read(), key, definition);
        (key.digest(), Trace::of_group(definition, &read, |kind| matches!(kind, RuleKind::Record(_))))
    });
    traces.collect()
}

/// The command has no end, because rules that read the results carry the error on.
fn problem(tenant: &TenantId, times: TimeRange, senders: Vec<String>) -> Problem {
    let [start, end] = [times.start, times.end].map(format_time);
    let quoted = tenant.as_str().replace('\'', r"'\''");
    let start_s = times.start.div_euclid(1000);
    let command = format!("metrolith rules backfill --replace --tenant '{quoted}' --start {start_s}");
    let text = format!(
        "Rules of tenant {tenant} have recorded {start} to {end} before all samples had arrived. Run `{command}`."
    );
    let senders = list(senders);
    let problem = Problem::new(&RESULTS_INCOMPLETE, text).of(tenant).about(&senders).after(Duration::ZERO);
    problem.because(format!("The samples came from {senders}."))
}
