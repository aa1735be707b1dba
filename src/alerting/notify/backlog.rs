//! The order in which a queue sends its alerts.
//!
//! *Invariants:* new alerts never wait for a retry, and never share its batch. A batch that fails is halved, so an
//! alert that an Alertmanager cannot take ends up alone.
//!
//! *Not here:* requests (`queue`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metrolith_env::Backoff;

/// Maximum number of alerts per request.
const MAX_BATCH_SIZE: usize = 256;
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(10));

pub(super) struct Batch<K> {
    pub keys: Vec<K>,
    /// The number of failed attempts.
    pub failures: u32,
}

pub(super) struct Backlog<K> {
    new: BTreeSet<K>,
    /// The halves of earlier batches, by their failures and then their age.
    retries: BTreeMap<(u32, u64), Vec<K>>,
    /// The keys in `retries`.
    retried: BTreeSet<K>,
    sequence: u64,
    retry_at: Duration,
    backoff: Backoff,
}

impl<K: Ord + Clone> Backlog<K> {
    pub(super) fn new() -> Self {
        let (new, retries, retried) = (BTreeSet::new(), BTreeMap::new(), BTreeSet::new());
        Self { new, retries, retried, sequence: 0, retry_at: Duration::ZERO, backoff: RETRY_BACKOFF }
    }

    pub(super) fn len(&self) -> usize {
        self.new.len() + self.retried.len()
    }

    pub(super) fn extend(&mut self, keys: impl IntoIterator<Item = K>) {
        self.new.extend(keys.into_iter().filter(|key| !self.retried.contains(key)));
    }

    /// Whether halves of a rejected batch have not been tried yet.
    pub(super) fn has_rejected_halves(&self) -> bool {
        self.retries.keys().next().is_some_and(|(failures, _)| *failures == 0)
    }

    /// Drops retries, which otherwise pile up while an Alertmanager is down.
    pub(super) fn retain_retries(&mut self, keep: impl Fn(&K) -> bool) {
        self.retried.retain(keep);
        self.retries.retain(|_, keys| {
            keys.retain(|key| self.retried.contains(key));
            !keys.is_empty()
        });
    }

    /// How long until the next batch is due, or `None` if there is none.
    pub(super) fn delay(&self, now: Duration) -> Option<Duration> {
        if !self.new.is_empty() {
            return Some(Duration::ZERO);
        }
        let (failures, _) = self.retries.keys().next()?;
        Some(if *failures == 0 { Duration::ZERO } else { self.retry_at.saturating_sub(now) })
    }

    /// Takes the next batch if it is due.
    pub(super) fn pop(&mut self, now: Duration) -> Option<Batch<K>> {
        if !self.delay(now)?.is_zero() {
            return None;
        }
        if !self.new.is_empty() {
            let keys = std::iter::from_fn(|| self.new.pop_first()).take(MAX_BATCH_SIZE).collect();
            return Some(Batch { keys, failures: 0 });
        }
        let ((failures, _), keys) = self.retries.pop_first()?;
        for key in &keys {
            self.retried.remove(key);
        }
        Some(Batch { keys, failures })
    }

    /// Makes the retries due, because the Alertmanager is back.
    pub(super) fn record_success(&mut self) {
        (self.retry_at, self.backoff) = (Duration::ZERO, RETRY_BACKOFF);
    }

    /// Queues a batch again, after a delay.
    pub(super) fn record_failure(&mut self, batch: Batch<K>, now: Duration) {
        if now >= self.retry_at {
            self.retry_at = now + self.backoff.next_delay();
        }
        self.halve(Batch { failures: batch.failures.saturating_add(1), ..batch });
    }

    pub(super) fn halve(&mut self, Batch { mut keys, failures }: Batch<K>) {
        keys.retain(|key| self.retried.insert(key.clone()));
        for half in keys.chunks(keys.len().div_ceil(2).max(1)) {
            self.sequence += 1;
            self.retries.insert((failures, self.sequence), half.to_vec());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejection_is_known_until_its_halves_are_taken() {
        let mut backlog = Backlog::new();
        backlog.halve(Batch { keys: vec![1, 2], failures: 0 });
        backlog.record_failure(Batch { keys: vec![3], failures: 0 }, Duration::ZERO);
        let known = std::iter::from_fn(|| backlog.pop(Duration::ZERO).map(|_| backlog.has_rejected_halves()));
        assert_eq!(Vec::from_iter(known), [true, false]);
    }

    #[test]
    fn an_alert_that_always_fails_ends_up_alone_and_delays_no_new_one() {
        let (mut backlog, mut delivered) = (Backlog::new(), 0);
        backlog.extend(0..300);
        for now in (0..=20).map(Duration::from_secs) {
            while let Some(batch) = backlog.pop(now) {
                if batch.keys.contains(&0) {
                    backlog.record_failure(batch, now);
                } else {
                    delivered += batch.keys.len();
                    backlog.record_success();
                }
            }
        }
        assert_eq!((delivered, backlog.len()), (299, 1));
        backlog.extend([0, 300]);
        assert_eq!(backlog.pop(Duration::from_secs(20)).unwrap().keys, [300]);
        backlog.retain_retries(|_| false);
        assert_eq!((backlog.len(), backlog.delay(Duration::ZERO)), (0, None));
    }

    #[test]
    fn an_unavailable_alertmanager_gets_one_retry_per_backoff() {
        let (mut backlog, mut attempts) = (Backlog::new(), Vec::new());
        backlog.extend(0..100);
        for now in (0..40).map(Duration::from_secs) {
            while let Some(batch) = backlog.pop(now) {
                attempts.push(now.as_secs());
                backlog.record_failure(batch, now);
            }
        }
        assert_eq!((attempts, backlog.len()), (vec![0, 1, 3, 7, 15, 25, 35], 100));
    }
}
