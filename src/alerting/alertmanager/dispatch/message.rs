//! Turns a notice into the request for its integration.
//!
//! *Invariants:* alerts appear in upstream's order. A delivery has the address guard of its integration.
//!
//! *Not here:* templates and payloads (`alertmanager`), sending (`flush`).

use std::cmp::Reverse;
use std::sync::Arc;

use super::context::Context;
use super::plan::Notice;
use crate::alertmanager::service::Compiled;
use metrolith_model::{Labels, TenantId};
use metrolith_rules::alertmanager::receivers::{Attempt, Delivery, Notification, Verdict};
use metrolith_rules::alertmanager::route::Route;
use metrolith_rules::alertmanager::template::{AlertData, Data, GroupData};

/// The group that a notification is about.
pub(super) struct Subject {
    pub tenant: TenantId,
    pub compiled: Arc<Compiled>,
    pub route: usize,
    pub receiver: Arc<str>,
    pub labels: Labels,
    pub key: String,
}

impl Subject {
    pub(super) fn route(&self) -> &Route {
        &self.compiled.config.routes.all()[self.route]
    }

    /// This is CPU-heavy.
    pub(super) fn render(&self, context: &Context, notice: &Notice) -> Result<Delivery, String> {
        let (config, integration) = (&self.compiled.config, Arc::clone(&notice.integration));
        let mut alerts = Vec::from_iter(notice.alerts.firing.iter().map(|alert| (alert, false)));
        alerts.extend(notice.alerts.resolved.iter().filter(|_| integration.send_resolved).map(|alert| (alert, true)));
        alerts.sort_by_cached_key(|(alert, _)| sort_key(&alert.labels));
        let alerts = || alerts.iter().map(|(alert, is_resolved)| AlertData::new(alert, *is_resolved)).collect();
        let mut group = GroupData {
            receiver: Arc::clone(&self.receiver),
            group_labels: self.labels.clone(),
            route_labels: Labels::empty(),
            external_url: context.external_url(&self.tenant),
            reason: notice.reason,
            now_ms: context.clock.now_ms(),
        };
        let mut label_error = None;
        if !self.route().labels.is_empty() {
            let sources = Vec::from_iter(self.route().labels.as_ref().clone());
            match config.templates.route_labels(&sources, &Data::new(group.clone(), alerts())) {
                Ok(labels) => group.route_labels = labels,
                Err(error) => label_error = Some(error),
            }
        }
        let data = Data::new(group, alerts());
        let notification =
            Notification { templates: &config.templates, data: &data, group_key: &self.key, memo: &notice.memo };
        let mut message = integration.render(&notification)?;
        message.template_error = label_error.or(message.template_error);
        let guard = integration.guard.clone();
        Ok(Delivery { integration, message, guard, issue: notice.issue, now_ms: context.clock.now_ms() })
    }
}

/// What a drill has in place of an attempt.
pub(super) fn withheld(delivery: &Delivery, reason: &str) -> Attempt {
    let note = delivery.message.template_error.as_ref().map(|error| format!("; a template fails: {error}"));
    Attempt::new(Verdict::Rejected, None, format!("{reason}{}", note.unwrap_or_default()))
}

/// By job and instance, with alerts that lack them last. Then fewer labels go first, and so does a missing label.
fn sort_key(labels: &Labels) -> impl Ord {
    let pairs = Vec::from_iter(labels.iter().map(|(name, value)| (Reverse(name), value)));
    (["job", "instance"].map(|name| labels.get(name)).map(|value| (value.is_empty(), value)), pairs.len(), pairs)
}
