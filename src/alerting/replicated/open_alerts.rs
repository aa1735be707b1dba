//! The replicated record of the alerts that Alertmanagers may hold as firing.
//!
//! *Terms:* an alert is *open* at an Alertmanager from before it is first sent there until its resolution has arrived.
//!
//! *Invariants:* alerts have the labels with which they were sent, so they can be resolved after their rule, the
//! configuration or their sender is gone.
//!
//! *Not here:* the command (`open_alerts_command`), deciding what to send (`notify`).

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::messages::{OpenAlert, UpdateOpenAlerts};
use metrolith_model::{Labels, TenantId};

/// A tenant, and the id of one of its Alertmanagers.
pub(crate) type Destination = (TenantId, u64);

/// The open alerts of one destination, by their canonical labels.
pub(crate) type OpenAlertMap = BTreeMap<String, Arc<OpenAlert>>;

/// No destination's map is empty.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct OpenAlerts(BTreeMap<Destination, Arc<OpenAlertMap>>);

impl OpenAlerts {
    pub(crate) fn at(&self, destination: &Destination) -> Arc<OpenAlertMap> {
        self.0.get(destination).cloned().unwrap_or_default()
    }

    pub(crate) fn destinations(&self) -> Vec<Destination> {
        self.0.keys().cloned().collect()
    }

    /// The starts of the built-in alerts that are open anywhere, by their tenant and their labels before relabelling.
    pub(crate) fn builtin_starts(&self) -> BTreeMap<(TenantId, Labels), i64> {
        let all = self.0.iter().flat_map(|((tenant, _), alerts)| alerts.values().map(move |alert| (tenant, alert)));
        all.filter(|(_, alert)| !alert.builtin_labels.is_empty())
            .filter_map(|(to, a)| Some(((to.clone(), Labels::from_canonical(&a.builtin_labels)?), a.starts_at)))
            .collect()
    }

    /// Returns `None`, and changes nothing, if the update is malformed.
    pub(crate) fn apply(&mut self, update: UpdateOpenAlerts) -> Option<()> {
        let destination = (TenantId::new(&update.tenant).ok()?, update.alertmanager);
        update.opened.keys().try_for_each(|labels| Labels::from_canonical(labels).map(drop))?;
        let alerts = Arc::make_mut(self.0.entry(destination.clone()).or_default());
        for labels in &update.closed {
            alerts.remove(labels);
        }
        alerts.extend(update.opened.into_iter().map(|(labels, alert)| (labels, Arc::new(alert))));
        if alerts.is_empty() {
            self.0.remove(&destination);
        }
        Some(())
    }

    /// The updates that rebuild the record.
    pub(super) fn to_updates(&self) -> Vec<UpdateOpenAlerts> {
        let updates = self.0.iter().map(|((tenant, alertmanager), alerts)| UpdateOpenAlerts {
            tenant: tenant.as_str().to_owned(),
            alertmanager: *alertmanager,
            opened: alerts.iter().map(|(labels, alert)| (labels.clone(), OpenAlert::clone(alert))).collect(),
            closed: Vec::new(),
        });
        updates.collect()
    }
}
