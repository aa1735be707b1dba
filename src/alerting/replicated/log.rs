//! The event log of a rule group: alert state changes and notification attempts.
//!
//! *Invariants:* the newest [`MAX_EVENTS`] events are kept, oldest first. State changes are derived from decisions;
//! notification attempts are reported by owners.
//!
//! *Not here:* serving the log (`api::http::rules::alert_log`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::alert::Alert;
use super::codec::{put_labels, read_labels};
use metrolith_model::Labels;
use metrolith_model::codec::{ByteReader, Malformed, put_str, put_varint, put_zigzag};
use metrolith_model::cold::Tree;
use metrolith_rules::alert::AlertState;

/// How many events a group keeps.
const MAX_EVENTS: usize = 256;

/// Identifies an alert by its labels. Alertmanager's fingerprint differs, because it includes external labels.
pub fn fingerprint(labels: &Labels) -> u64 {
    xxh3_64(labels.canonical().as_bytes())
}

#[derive(Debug, Clone, PartialEq)]
pub enum AlertEvent {
    /// An alert changed state.
    Changed {
        /// The slot, in milliseconds.
        at: i64,
        labels: Labels,
        /// The new state.
        state: AlertState,
    },
    /// Alerts were sent to an Alertmanager, successfully or not.
    Delivery(Delivery),
}

impl AlertEvent {
    /// The time of the event, in milliseconds.
    pub fn at(&self) -> i64 {
        match self {
            Self::Changed { at, .. } | Self::Delivery(Delivery { at, .. }) => *at,
        }
    }
}

/// An attempt to send alerts to an Alertmanager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// Time of the attempt, in milliseconds.
    pub at: i64,
    /// The Alertmanager's URL.
    pub alertmanager: String,
    /// Number of the group's alerts in the request that had changed state, or that newly failed to send.
    pub alerts: u64,
    /// The [`fingerprint`]s of those alerts; empty if the attempt was recorded below protocol level 11.
    pub fingerprints: Arc<[u64]>,
    /// `None` if the attempt succeeded.
    pub error: Option<String>,
}

impl Delivery {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_zigzag(out, self.at);
        put_str(out, &self.alertmanager);
        put_varint(out, self.alerts);
        put_str(out, self.error.as_deref().unwrap_or_default());
        if !self.fingerprints.is_empty() {
            put_varint(out, self.fingerprints.len() as u64);
            self.fingerprints.iter().for_each(|fingerprint| put_varint(out, *fingerprint));
        }
    }

    /// Reads all but the fingerprints.
    pub(super) fn read(r: &mut ByteReader<'_>) -> Result<Self, Malformed> {
        let (at, alertmanager) = (r.zigzag("time")?, r.str("address")?.to_owned());
        let (alerts, error) = (r.varint("alerts")?, r.str("error")?);
        let error = (!error.is_empty()).then(|| error.to_owned());
        Ok(Self { at, alertmanager, alerts, fingerprints: Arc::default(), error })
    }

    pub(super) fn read_fingerprints(self, r: &mut ByteReader<'_>) -> Result<Self, Malformed> {
        let fingerprints = (0..r.count("fingerprints")?).map(|_| r.varint("fingerprint")).collect::<Result<_, _>>()?;
        Ok(Self { fingerprints, ..self })
    }
}

/// The events of a group.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AlertLog(VecDeque<AlertEvent>);

impl AlertLog {
    /// Iterates over the events, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &AlertEvent> {
        self.0.iter()
    }

    /// Whether older events may have been dropped.
    pub fn is_full(&self) -> bool {
        self.0.len() >= MAX_EVENTS
    }

    /// The events of the alerts that pass `is_wanted`. `current` are such alerts, whose changes may have left the log.
    pub fn about<'a>(&'a self, is_wanted: impl Fn(&Labels) -> bool, current: impl Iterator<Item = &'a Labels>) -> Self {
        let logged = self.iter().filter_map(|event| match event {
            AlertEvent::Changed { labels, .. } => is_wanted(labels).then_some(labels),
            AlertEvent::Delivery(_) => None,
        });
        let wanted = BTreeSet::of(logged.chain(current).map(fingerprint));
        let events = self.iter().filter_map(|event| match event {
            AlertEvent::Changed { labels, .. } => is_wanted(labels).then(|| event.clone()),
            AlertEvent::Delivery(all) => {
                let fingerprints: Arc<[u64]> =
                    all.fingerprints.iter().copied().filter(|f| wanted.contains(f)).collect();
                let alerts = fingerprints.len() as u64;
                (alerts > 0).then(|| AlertEvent::Delivery(Delivery { alerts, fingerprints, ..all.clone() }))
            }
        });
        Self(events.collect())
    }

    pub(crate) fn push(&mut self, event: AlertEvent) {
        if self.is_full() {
            self.0.pop_front();
        }
        self.0.push_back(event);
    }

    /// Records the state changes of a rule's alerts at slot `at`.
    pub(super) fn record_changes(
        &mut self,
        at: i64,
        before: &BTreeMap<Labels, Alert>,
        after: &BTreeMap<Labels, Alert>,
    ) {
        for (labels, alert) in after {
            let (previous_state, state) = (before.get(labels).map(|alert| alert.times.state()), alert.times.state());
            if previous_state.unwrap_or(AlertState::Inactive) != state {
                self.push(AlertEvent::Changed { at, labels: labels.clone(), state });
            }
        }
        let is_gone = |(labels, _): &(&Labels, _)| !after.contains_key(*labels);
        for (labels, alert) in before.iter().filter(is_gone) {
            if alert.times.state() != AlertState::Inactive {
                self.push(AlertEvent::Changed { at, labels: labels.clone(), state: AlertState::Inactive });
            }
        }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.len() as u64);
        for event in &self.0 {
            match event {
                AlertEvent::Changed { at, labels, state } => {
                    out.push(match state {
                        AlertState::Inactive => 0,
                        AlertState::Pending => 1,
                        AlertState::Firing => 2,
                    });
                    put_zigzag(out, *at);
                    put_labels(out, labels);
                }
                AlertEvent::Delivery(delivery) => {
                    out.push(if delivery.fingerprints.is_empty() { 3 } else { 4 });
                    delivery.put(out);
                }
            }
        }
    }

    pub(super) fn read(r: &mut ByteReader<'_>) -> Result<Self, Malformed> {
        let event = |r: &mut ByteReader<'_>| {
            let state = match r.byte("event")? {
                0 => AlertState::Inactive,
                1 => AlertState::Pending,
                2 => AlertState::Firing,
                3 => return Ok(AlertEvent::Delivery(Delivery::read(r)?)),
                4 => return Ok(AlertEvent::Delivery(Delivery::read(r)?.read_fingerprints(r)?)),
                _ => return Err(r.malformed("event")),
            };
            Ok(AlertEvent::Changed { at: r.zigzag("time")?, labels: read_labels(r)?, state })
        };
        (0..r.count("events")?).map(|_| event(r)).collect::<Result<_, _>>().map(Self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delivery_keeps_its_fingerprints_and_has_the_old_bytes_without_them() {
        let (mut log, mut bytes) = (AlertLog::default(), Vec::new());
        for fingerprints in [vec![].into(), vec![7, u64::MAX].into(), vec![].into()] {
            let delivery = Delivery { at: 1, alertmanager: "a".into(), alerts: 2, fingerprints, error: None };
            log.push(AlertEvent::Delivery(delivery));
        }
        log.put(&mut bytes);
        assert_eq!(bytes[..8], [3, 3, 2, 1, b'a', 2, 0, 4]);
        assert_eq!(AlertLog::read(&mut ByteReader::new(&bytes)).unwrap(), log);
    }
}
