//! The record of attempted and acknowledged writes. This is a history in the sense of linearizability checking, not the
//! old samples that the write path calls history.
//!
//! *Invariants:* each client writes one series, and the value for a timestamp never changes.

use std::collections::{BTreeMap, BTreeSet};

use super::clock::START_MS;
use metrolith_model::TimeRange;

#[derive(Default)]
pub(super) struct History {
    clients: BTreeMap<u64, ClientHistory>,
    /// The newest timestamp that any client attempted, in milliseconds.
    newest: i64,
}

#[derive(Default)]
struct ClientHistory {
    attempted: BTreeSet<i64>,
    /// Timestamps that were acknowledged, or returned by any read.
    required: BTreeSet<i64>,
    acked: usize,
}

/// The value a client writes at a time.
pub(super) fn value(client: u64, t: i64) -> f64 {
    (client * 1_000_000_000_000) as f64 + (t - START_MS) as f64
}

impl History {
    /// Records and returns the timestamp of a client's next sample: the first unused one at or after `t`.
    pub(super) fn next(&mut self, client: u64, mut t: i64) -> i64 {
        let client = self.clients.entry(client).or_default();
        while !client.attempted.insert(t) {
            t += 1;
        }
        self.newest = self.newest.max(t);
        t
    }

    /// Returns how far `t` lags behind the newest attempted sample, in milliseconds.
    pub(super) fn lateness(&self, t: i64) -> i64 {
        self.newest - t
    }

    /// Records that a client's write at `t` was acknowledged.
    pub(super) fn acked(&mut self, client: u64, t: i64) {
        let client = self.clients.entry(client).or_default();
        client.required.insert(t);
        client.acked += 1;
    }

    /// Records the result of a read. Later reads must return these samples too, even if they were never acknowledged.
    pub(super) fn read(&mut self, client: u64, read: &[(i64, f64)]) {
        self.clients.entry(client).or_default().required.extend(read.iter().map(|(t, _)| *t));
    }

    /// Returns the timestamps that a client's series must contain from now on.
    pub(super) fn required(&self, client: u64, range: TimeRange) -> BTreeSet<i64> {
        let required = self.clients.get(&client).map(|c| c.required.range(range.start..=range.end));
        required.into_iter().flatten().copied().collect()
    }

    /// Returns the number of acknowledged writes.
    pub(super) fn count(&self) -> usize {
        self.clients.values().map(|c| c.acked).sum()
    }

    /// Describes the first anomaly in a read: a sample that is out of order, duplicated, never written or has a wrong
    /// value.
    pub(super) fn find_anomaly(&self, client: u64, read: &[(i64, f64)]) -> Option<String> {
        if let Some(pair) = read.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
            return Some(format!("client {client}: {} comes after {}", pair[1].0, pair[0].0));
        }
        let attempted = self.clients.get(&client).map(|c| &c.attempted);
        let is_wrong =
            |(t, v): &&(i64, f64)| !attempted.is_some_and(|attempted| attempted.contains(t)) || *v != value(client, *t);
        read.iter().find(is_wrong).map(|(t, v)| format!("client {client} never wrote {v} at {t}"))
    }
}
