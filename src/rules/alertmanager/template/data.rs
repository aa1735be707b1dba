//! The data of a notification.
//!
//! *Invariants:* it shares the text of its alerts, and keeps their order.
//!
//! *Not here:* how templates see it (`object`), its JSON form (`json`).

use std::sync::Arc;

use crate::alertmanager::alert::{Alert, Annotations};
use metrolith_model::Labels;

/// An alert as a notification shows it.
#[derive(Debug, Clone)]
pub struct AlertData {
    pub labels: Labels,
    pub annotations: Annotations,
    pub starts_at_ms: i64,
    /// `None` while the alert fires.
    pub resolved_at_ms: Option<i64>,
    pub generator_url: Arc<str>,
    pub fingerprint: u64,
}

impl AlertData {
    pub fn new(alert: &Alert, is_resolved: bool) -> Self {
        Self {
            labels: alert.labels.clone(),
            annotations: alert.annotations.clone(),
            starts_at_ms: alert.starts_at,
            resolved_at_ms: is_resolved.then_some(alert.ends_at),
            generator_url: Arc::clone(&alert.generator_url),
            fingerprint: alert.fingerprint,
        }
    }

    pub(super) fn is_firing(&self) -> bool {
        self.resolved_at_ms.is_none()
    }
}

/// What a notification says besides its alerts.
#[derive(Debug, Clone, Default)]
pub struct GroupData {
    pub receiver: Arc<str>,
    pub group_labels: Labels,
    /// The route's `labels`, already rendered.
    pub route_labels: Labels,
    pub external_url: Arc<str>,
    /// Why the notification is sent, such as `first notification`.
    pub reason: &'static str,
    pub now_ms: i64,
}

impl GroupData {
    /// The receiver's name as a regular expression, because links use it as a filter.
    pub(super) fn quoted_receiver(&self) -> String {
        let backslash = |c| r"\.+*?()|[]{}^$".contains(c).then_some('\\');
        self.receiver.chars().flat_map(|c| backslash(c).into_iter().chain([c])).collect()
    }
}

/// The data of a notification. Clones share it.
#[derive(Debug, Clone)]
pub struct Data(Arc<Contents>);

#[derive(Debug)]
struct Contents {
    group: GroupData,
    alerts: Vec<AlertData>,
    is_firing: bool,
    common_labels: Labels,
    common_annotations: Annotations,
}

impl Data {
    pub fn new(group: GroupData, alerts: Vec<AlertData>) -> Self {
        let common_labels = Labels::from_sorted(common(alerts.iter().map(|alert| alert.labels.iter())).into_iter());
        let common_annotations = Annotations::from_pairs(common(alerts.iter().map(|alert| alert.annotations.iter())));
        let is_firing = alerts.iter().any(AlertData::is_firing);
        Self(Arc::new(Contents { group, alerts, is_firing, common_labels, common_annotations }))
    }

    pub(crate) fn group(&self) -> &GroupData {
        &self.0.group
    }

    pub(crate) fn alerts(&self) -> &[AlertData] {
        &self.0.alerts
    }

    /// Whether any alert fires.
    pub(crate) fn is_firing(&self) -> bool {
        self.0.is_firing
    }

    pub(crate) fn common_labels(&self) -> &Labels {
        &self.0.common_labels
    }

    pub(crate) fn common_annotations(&self) -> &Annotations {
        &self.0.common_annotations
    }

    /// The data of the first `max_alerts` alerts, or of all if that is 0.
    pub(crate) fn truncated(&self, max_alerts: usize) -> Self {
        if max_alerts == 0 || max_alerts >= self.alerts().len() {
            return self.clone();
        }
        Self::new(self.group().clone(), self.alerts()[..max_alerts].to_vec())
    }
}

pub(super) fn status(is_firing: bool) -> &'static str {
    if is_firing { "firing" } else { "resolved" }
}

/// The pairs of the first set on which all others agree. Each set is sorted by name.
fn common<'a>(mut sets: impl Iterator<Item = impl Iterator<Item = (&'a str, &'a str)>>) -> Vec<(&'a str, &'a str)> {
    let mut common: Vec<_> = sets.next().into_iter().flatten().collect();
    for set in sets {
        let mut set = set.peekable();
        common.retain(|(name, value)| {
            while set.next_if(|(other, _)| other < name).is_some() {}
            set.next_if(|(other, _)| other == name).map_or("", |(_, value)| value) == *value
        });
    }
    common
}
