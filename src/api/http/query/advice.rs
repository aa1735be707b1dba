//! Who reads a metric, and which of its labels nobody needs.
//!
//! *Invariants:* a pattern counts for every metric that it can select. Rules count by their definitions, however seldom
//! they run.
//!
//! *Not here:* recording reads (`query::stats::metric_use`), proposing rules (`labels`, `sources`).

pub(super) mod labels;
mod proof;
pub(super) mod sources;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Serialize;

use metrolith_model::cold::{CollectTree, Tree};
use metrolith_model::error::Error;
use metrolith_model::labels::series_hash;
use metrolith_model::{Labels, METRIC_NAME, Matcher, TimeRange};
use metrolith_promql::parse_selector;
use metrolith_query::stats::metric_use::{ALL_LABELS, Use, patterns};
use metrolith_query::{ActiveQuery, Querier};

/// Among a metric's active series.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct UnreadLabels {
    names: BTreeSet<String>,
    series: usize,
    /// The series that would be left without those labels.
    series_left: usize,
}

/// The use of each of `names`, given the uses by key.
pub(super) async fn resolve(
    (querier, active): (&Querier, &ActiveQuery),
    uses: &BTreeMap<String, Use>,
    names: &[&str],
    range: TimeRange,
) -> Result<Vec<Use>, Error> {
    let mut found = Vec::from_iter(names.iter().map(|name| uses.get(*name).cloned().unwrap_or_default()));
    for (pattern, used) in Vec::from_iter(patterns(uses)) {
        // A metric's name may begin with a brace too.
        let Ok(matchers) = parse_selector(pattern) else { continue };
        let selected = match matchers.iter().all(|matcher| *matcher.name == *METRIC_NAME) {
            true => names
                .iter()
                .filter(|name| matchers.iter().all(|m| m.matches(name)))
                .map(|name| (*name).to_owned())
                .collect_tree(),
            false => querier.label_values(&active.job.tenant, METRIC_NAME, &[matchers], range, &active.budget).await?,
        };
        for (own, _) in found.iter_mut().zip(names).filter(|(_, name)| selected.contains(**name)) {
            own.merge(used);
        }
        active.budget.check()?;
    }
    Ok(found)
}

/// `None` if some reader needs all labels. Those of `guards` are needed even if nobody has read them.
pub(super) async fn unread_labels(
    (querier, active): (&Querier, &ActiveQuery),
    metric: &str,
    used: &Use,
    guards: &[Matcher],
) -> Result<Option<UnreadLabels>, Error> {
    if used.labels.contains_key(ALL_LABELS) {
        return Ok(None);
    }
    let (mut unread, mut left) = (UnreadLabels::default(), HashSet::new());
    let mut needed = BTreeSet::of(guards.iter().map(|guard| &*guard.name));
    needed.extend(used.labels.keys().map(String::as_str));
    let visit = |labels: Labels| {
        let (read, other): (Vec<_>, Vec<_>) =
            labels.iter().partition(|(name, _)| *name == METRIC_NAME || needed.contains(*name));
        unread.names.extend(other.into_iter().map(|(name, _)| name.to_owned()));
        unread.series += 1;
        left.insert(series_hash("", Labels::from_sorted(read.into_iter()).canonical()));
    };
    querier.for_each_active(&active.job.tenant, &[Matcher::equal(METRIC_NAME, metric)], &active.budget, visit).await?;
    Ok(Some(UnreadLabels { series_left: left.len(), ..unread }))
}
