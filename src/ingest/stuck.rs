//! Tracks for how long a node's own writers, those of targets and rule groups, have been retrying without success.
//!
//! *Invariants:* one writer's success does not hide the failures of another, which may need other shards.
//!
//! *Not here:* the retries (`scrape::writer`, `alerting::ruler::write_queue`), the consequences (`node::fitness`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::unstored::{AtRisk, Unstored};

/// A writer that has not tried again for this long has given its samples up.
const MAX_RETRY_GAP: Duration = Duration::from_mins(1);

/// The writers of a node whose last attempt failed.
#[derive(Default)]
pub struct StuckWriters(Arc<Mutex<Writers>>);

#[derive(Default)]
struct Writers {
    last_id: u64,
    unstored: Unstored,
    failing: BTreeMap<u64, Failures>,
}

/// Monotonic times.
struct Failures {
    first: Duration,
    last: Duration,
}

/// Takes the outcomes of one writer, which counts until this is dropped.
pub struct WriterProgress {
    id: u64,
    writers: Arc<Mutex<Writers>>,
}

impl StuckWriters {
    pub fn track(&self) -> WriterProgress {
        let mut writers = self.0.lock();
        writers.last_id += 1;
        WriterProgress { id: writers.last_id, writers: Arc::clone(&self.0) }
    }

    /// Where the writers list what they hold.
    pub fn unstored(&self) -> Unstored {
        self.0.lock().unstored.clone()
    }

    pub fn at_risk(&self, now: Duration) -> Option<AtRisk> {
        self.unstored().at_risk(self.longest(now))
    }

    /// The longest time for which all attempts of some writer have failed.
    pub fn longest(&self, now: Duration) -> Duration {
        let mut writers = self.0.lock();
        writers.failing.retain(|_, failures| now < failures.last + MAX_RETRY_GAP);
        writers.failing.values().map(|failures| now.saturating_sub(failures.first)).max().unwrap_or_default()
    }
}

impl WriterProgress {
    /// Records an attempt. A refusal by the tenant's limits is no failure, because any node would get it.
    pub fn record(&self, has_failed: bool, now: Duration) {
        let mut writers = self.writers.lock();
        if has_failed {
            writers.failing.entry(self.id).or_insert(Failures { first: now, last: now }).last = now;
        } else {
            writers.failing.remove(&self.id);
        }
    }
}

impl Drop for WriterProgress {
    fn drop(&mut self) {
        self.writers.lock().failing.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_is_stuck_until_it_succeeds_ends_or_stops_trying() {
        let (writers, at) = (StuckWriters::default(), Duration::from_secs);
        let [first, second, third] = [1, 2, 3].map(|seconds| {
            let writer = writers.track();
            writer.record(true, at(seconds));
            writer
        });
        writers.track().record(false, at(4));
        third.record(true, at(5));
        assert_eq!(writers.longest(at(10)), at(9));
        first.record(false, at(10));
        assert_eq!(writers.longest(at(10)), at(8));
        drop(second);
        assert_eq!(writers.longest(at(10)), at(7));
        assert_eq!(writers.longest(at(5) + MAX_RETRY_GAP), Duration::ZERO);
    }
}
