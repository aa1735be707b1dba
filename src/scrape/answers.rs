//! When targets have answered this node. That tells a dead target from a node whose own network was down.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;

/// As long as scrapes are buffered.
const MAX_SECONDS: usize = 3600;

/// The seconds of monotonic time with an answer.
#[derive(Default)]
pub(crate) struct Answers(Mutex<BTreeSet<u64>>);

impl Answers {
    pub(crate) fn record(&self, at: Duration) {
        let mut seconds = self.0.lock();
        if seconds.insert(at.as_secs()) && seconds.len() > MAX_SECONDS {
            seconds.pop_first();
        }
    }

    /// Whether the answers before and after `at` are no further apart than those of one healthy target.
    pub(crate) fn surround(&self, at: Duration, interval: Duration) -> bool {
        let (seconds, at) = (self.0.lock(), at.as_secs());
        let around = seconds.range(..=at).next_back().zip(seconds.range(at + 1..).next());
        around.is_some_and(|(before, after)| after - before <= interval.as_secs() + 1)
    }
}
