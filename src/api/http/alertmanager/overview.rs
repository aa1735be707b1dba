//! What the Alertmanager adds to the alerts of rules: which of them are muted or sent, and which other alerts fire.
//!
//! *Invariants:* an alert of a rule is recognised by the labels that it is sent with.
//!
//! *Not here:* filters and pages (`api::http::rules::alert_list`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;

use super::context::Context;
use super::encode::ListedAlert;
use super::outcomes::{WithOutcomes, add_outcomes};
use crate::http::reply::ApiError;
use metrolith_alerting::alertmanager::dispatch::View;
use metrolith_model::Labels;
use metrolith_rules::alertmanager::alert::{Alert, fingerprint};

#[derive(Default)]
pub(in crate::http) struct Overview {
    /// By the labels that they have in their rules.
    of_rules: HashMap<Labels, ListedAlert>,
    view: Option<Arc<View>>,
    others: Vec<ListedAlert>,
    /// The reason why the overview is empty.
    pub error: Option<String>,
}

impl Overview {
    /// `of_rules` are the labels of all alerts of the tenant's rules.
    pub(in crate::http) async fn take(context: Result<Context, ApiError>, of_rules: Vec<Labels>) -> Self {
        let overview = async { Self::read(&context?, of_rules).await }.await;
        overview.unwrap_or_else(|e| Self { error: Some(e.message), ..Self::default() })
    }

    async fn read(context: &Context, of_rules: Vec<Labels>) -> Result<Self, ApiError> {
        let (app, tenant) = (Arc::clone(&context.app), context.tenant.clone());
        let read = context.read(move |snapshot| {
            let intervals = snapshot.muting_intervals();
            let listed = |alert: &Arc<Alert>| {
                let routes = snapshot.routes(&alert.labels);
                snapshot.listed(alert, &routes).with_intervals(&routes, &intervals)
            };
            let (mut found, mut known) = (HashMap::new(), HashSet::new());
            for labels in of_rules {
                let sent = app.rules.context.notifier.built_in_labels(&tenant, &labels);
                let Some(alert) = sent.and_then(|sent| snapshot.state.alerts.get(&fingerprint(&sent))) else {
                    continue;
                };
                known.insert(alert.fingerprint);
                found.insert(labels, listed(alert));
            }
            let others = snapshot.firing().filter(|alert| !known.contains(&alert.fingerprint)).map(listed).collect();
            Ok(Self { of_rules: found, view: snapshot.view.clone(), others, error: None })
        });
        Ok(read.await?.0)
    }

    /// Whether a silence, another alert or a time interval mutes the alert of a rule.
    pub(in crate::http) fn is_muted(&self, alert: &Labels) -> bool {
        self.of_rules.get(alert).is_some_and(ListedAlert::is_suppressed)
    }

    pub(in crate::http) fn add_outcomes<'a>(&self, row: &mut Value, of_rules: impl Iterator<Item = &'a Labels>) {
        add_outcomes(row, self.view.as_deref(), of_rules.filter_map(|labels| self.of_rules.get(labels)));
    }

    /// The firing alerts that are built in or were posted: their labels, whether they are muted, and their JSON.
    pub(in crate::http) fn others(&self) -> impl Iterator<Item = (&Labels, bool, impl Serialize)> {
        self.others
            .iter()
            .map(|listed| (&listed.alert.labels, listed.is_suppressed(), WithOutcomes(self.view.as_deref(), listed)))
    }
}
