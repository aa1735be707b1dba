//! What the runner has seen: the input of the verdict.
//!
//! *Invariants:* times are Unix milliseconds of the one clock that all processes share. Lists are in order of arrival.
//!
//! *Not here:* the verdict (`judge`, `recorded`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::profile::Fault;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alert {
    pub name: String,
    /// The condition or rule group that the alert is about, or empty.
    pub subject: String,
}

impl Alert {
    pub fn new(name: &str, subject: impl ToString) -> Self {
        Self { name: name.to_owned(), subject: subject.to_string() }
    }
}

impl std::fmt::Display for Alert {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{{{}}}", self.name, self.subject)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    Firing,
    Resolved,
}

/// A call of the webhook.
#[derive(Debug, Clone)]
pub struct Notification {
    pub alert: Alert,
    /// The node that a built-in alert names, or empty.
    pub node: String,
    pub status: Status,
    pub caller: IpAddr,
    pub at: i64,
}

/// An acknowledged request of Prometheus.
#[derive(Debug, Clone, Copy)]
pub struct Delivery {
    pub oldest_sample: i64,
    pub at: i64,
}

#[derive(Debug, Clone, Default)]
pub struct Episode {
    pub faults: BTreeSet<Fault>,
    /// When the injection of the first fault began.
    pub begin: i64,
    /// When the last fault was healed.
    pub healed: Option<i64>,
    /// When each fault was first seen to have its effect.
    pub effects: BTreeMap<Fault, i64>,
    /// The timestamp of the first sample in which the episode's condition held.
    pub condition_start: Option<i64>,
    /// The timestamp of the first sample in which it no longer held.
    pub condition_end: Option<i64>,
    /// The longest evaluation of the slow group.
    pub slowest_evaluation_ms: i64,
}

impl Episode {
    /// The faults, as `--only` takes them.
    pub fn name(&self) -> String {
        self.faults.iter().map(|fault| fault.name()).collect::<Vec<_>>().join("+")
    }
}

#[derive(Debug, Clone, Default)]
pub struct Observations {
    pub episodes: Vec<Episode>,
    pub deliveries: Vec<Delivery>,
    pub notifications: Vec<Notification>,
    /// The answers to requests of Prometheus that a node rejected for good.
    pub rejections: Vec<String>,
}

impl Observations {
    /// The greatest lag of the samples that were on their way at some time in `period`.
    pub fn lag_ms(&self, period: RangeInclusive<i64>) -> i64 {
        let overlaps = |delivery: &&Delivery| delivery.at >= *period.start() && delivery.oldest_sample <= *period.end();
        self.deliveries.iter().filter(overlaps).map(|delivery| delivery.at - delivery.oldest_sample).max().unwrap_or(0)
    }

    pub fn notifications_of(&self, alert: &Alert) -> impl Iterator<Item = &Notification> {
        self.notifications.iter().filter(move |notification| notification.alert == *alert)
    }
}

/// The observations of a run; clones share them.
#[derive(Clone, Default)]
pub struct SharedObservations(Arc<Mutex<Observations>>);

impl SharedObservations {
    pub fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
