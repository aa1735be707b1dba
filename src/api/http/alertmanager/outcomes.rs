//! Counts, for each receiver of some alerts, those that it has got and those that fail to reach it.
//!
//! *Not here:* the single attempts (`routing`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};

use super::encode::ListedAlert;
use metrolith_alerting::alertmanager::dispatch::View;
use metrolith_alerting::alertmanager::dispatch::record_of;
use metrolith_rules::alertmanager::route::Route;

const MAX_AUTHORS: usize = 3;

/// An alert in none of the counts waits for its group's next flush.
#[derive(Clone, Default, Serialize)]
struct Outcome {
    alerts: usize,
    sent: usize,
    failed: usize,
    muted: usize,
    /// The receiver has no integration.
    discarded: usize,
    error: Option<String>,
}

/// By receiver.
#[derive(Clone, Default, Serialize)]
pub(super) struct Outcomes(BTreeMap<Arc<str>, Outcome>);

impl Outcomes {
    /// Adds a firing alert on each of these routes.
    pub(super) fn add(&mut self, view: &View, listed: &ListedAlert, routes: &[&Route]) {
        let alert = &listed.alert;
        for route in routes.iter().filter(|_| !listed.is_resolved) {
            let (config, record) = (&view.compiled.config, view.record(route, &alert.labels));
            let integrations = config.receiver(&route.receiver).map_or(&[][..], |receiver| &receiver.integrations);
            let logs = integrations.iter().map(|to| record_of(&record?.integrations, to));
            let unsent = Vec::from_iter(logs.filter(|log| {
                log.and_then(|log| log.notified.as_ref())
                    .is_none_or(|sent| sent.firing.binary_search(&alert.fingerprint).is_err())
            }));
            let failure = unsent.iter().flatten().filter_map(|log| log.attempts.first()).find(|attempt| !attempt.ok);
            let outcome = self.0.entry(Arc::clone(&route.receiver)).or_default();
            outcome.alerts += 1;
            if integrations.is_empty() {
                outcome.discarded += 1;
            } else if unsent.is_empty() {
                outcome.sent += 1;
            } else if listed.is_suppressed() || !config.time_intervals.muting(route, view.now_ms).is_empty() {
                outcome.muted += 1;
            } else if let Some(failure) = failure {
                outcome.failed += 1;
                outcome.error.get_or_insert_with(|| failure.answer.clone());
            }
        }
    }
}

/// Adds to a row of a page what has become of its alerts, and who has acknowledged them.
pub(super) fn add_outcomes<'a>(
    row: &mut Value,
    view: Option<&View>,
    alerts: impl IntoIterator<Item = &'a ListedAlert>,
) {
    let (mut outcomes, mut authors) = (Outcomes::default(), BTreeSet::new());
    if let Some(view) = view {
        for listed in alerts {
            outcomes.add(view, listed, &view.compiled.config.routes.matching(&listed.alert.labels));
            let silences = listed.silenced_by.iter().filter_map(|id| view.state.silences.get(id));
            authors.extend(silences.filter(|silence| silence.is_acknowledgement()).map(|s| s.created_by.as_str()));
        }
    }
    row["outcomes"] = json!(outcomes);
    if !authors.is_empty() {
        row["acknowledgedBy"] = Value::from_iter(authors.into_iter().take(MAX_AUTHORS));
    }
}

/// An alert as the page lists it.
pub(super) struct WithOutcomes<'a>(pub(super) Option<&'a View>, pub(super) &'a ListedAlert);

impl Serialize for WithOutcomes<'_> {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let mut alert = json!(self.1);
        add_outcomes(&mut alert, self.0, [self.1]);
        alert.serialize(out)
    }
}
