//! Decides whose history a node commits next, and when.
//!
//! Each commit is a table version that every node applies, and adds small files. So a tenant's small commits are
//! paced, and its requests that arrive meanwhile share one.
//!
//! *Invariants:* a tenant's pace and room depend on its own requests alone. A tenant that is due waits for at most one
//! commit of each other tenant.
//!
//! *Not here:* writing and committing blocks (`history`).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use metrolith_model::TenantId;

/// The most waiting requests of a tenant.
pub(super) const CAPACITY: usize = 256;
/// A tenant earns one small commit in this time, and can save up those of `SAVED_TIME`.
const COMMIT_INTERVAL: Duration = Duration::from_secs(2);
const SAVED_TIME: Duration = Duration::from_secs(3600);
/// A commit of this many samples is not paced.
pub(crate) const LARGE_SAMPLES: usize = 100_000;
/// A commit takes no further request once it has this many samples, because other tenants wait for it.
const MAX_SAMPLES: usize = 500_000;

pub(super) struct HistoryQueue<T> {
    /// The tenants in the order of their turns, each with its requests and their numbers of samples.
    waiting: VecDeque<(TenantId, VecDeque<(T, usize)>)>,
    /// The monotonic time by which a tenant has earned back its commits so far.
    repaid_at: BTreeMap<TenantId, Duration>,
}

impl<T> HistoryQueue<T> {
    pub(super) fn new() -> Self {
        Self { waiting: VecDeque::new(), repaid_at: BTreeMap::new() }
    }

    /// Gives the request back if its tenant has no room.
    pub(super) fn push(&mut self, tenant: TenantId, request: T, samples: usize) -> Option<T> {
        match self.waiting.iter_mut().find(|(other, _)| *other == tenant) {
            Some((_, requests)) if requests.len() >= CAPACITY => return Some(request),
            Some((_, requests)) => requests.push_back((request, samples)),
            None => self.waiting.push_back((tenant, VecDeque::from([(request, samples)]))),
        }
        None
    }

    /// The monotonic time from which [`Self::pop`] has a commit; `None` if nothing waits.
    pub(super) fn next_due(&self) -> Option<Duration> {
        self.due_times().min()
    }

    /// Takes the requests of the next commit.
    pub(super) fn pop(&mut self, now: Duration) -> Option<(TenantId, Vec<T>)> {
        let turn = self.due_times().position(|due| due <= now)?;
        let (tenant, mut requests) = self.waiting.remove(turn)?;
        let (mut taken, mut total) = (Vec::new(), 0);
        while total < MAX_SAMPLES
            && let Some((request, samples)) = requests.pop_front()
        {
            taken.push(request);
            total += samples;
        }
        if !requests.is_empty() {
            self.waiting.push_back((tenant.clone(), requests));
        }
        self.repaid_at.retain(|_, at| *at > now);
        if total < LARGE_SAMPLES {
            *self.repaid_at.entry(tenant.clone()).or_insert(now) += COMMIT_INTERVAL;
        }
        Some((tenant, taken))
    }

    fn due_times(&self) -> impl Iterator<Item = Duration> {
        self.waiting.iter().map(|(tenant, requests)| {
            let is_small = requests.iter().map(|(_, samples)| samples).sum::<usize>() < LARGE_SAMPLES;
            let repaid_at = self.repaid_at.get(tenant).filter(|_| is_small);
            repaid_at.map_or(Duration::ZERO, |at| (*at + COMMIT_INTERVAL).saturating_sub(SAVED_TIME))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(10);

    fn tenant(name: &str) -> TenantId {
        TenantId::new(name).unwrap()
    }

    #[test]
    fn only_the_small_commits_of_the_busy_tenant_wait() {
        let mut queue = HistoryQueue::new();
        let mut commit = |name: &str, samples: usize| {
            assert_eq!(queue.push(tenant(name), (), samples), None);
            queue.pop(NOW).map(|(_, requests)| requests.len()).ok_or(queue.next_due())
        };
        assert!((0..1800).all(|_| commit("busy", 1) == Ok(1)));
        assert_eq!(commit("busy", 1), Err(Some(NOW + COMMIT_INTERVAL)));
        assert_eq!(commit("quiet", 1), Ok(1));
        assert_eq!(commit("busy", LARGE_SAMPLES), Ok(2));
        assert_eq!(commit("busy", 1), Err(Some(NOW + COMMIT_INTERVAL)));
        assert_eq!(queue.pop(NOW + COMMIT_INTERVAL), Some((tenant("busy"), vec![()])));
    }

    #[test]
    fn a_full_queue_takes_neither_the_room_nor_the_turn_of_another_tenant() {
        let mut queue = HistoryQueue::new();
        let refused = (0..=CAPACITY).filter_map(|n| queue.push(tenant("busy"), n, MAX_SAMPLES / 2));
        assert_eq!(refused.collect::<Vec<_>>(), [CAPACITY]);
        assert_eq!(queue.push(tenant("quiet"), 1000, 1), None);
        assert_eq!([(); 3].map(|()| queue.pop(NOW).unwrap().1), [vec![0, 1], vec![1000], vec![2, 3]]);
    }
}
