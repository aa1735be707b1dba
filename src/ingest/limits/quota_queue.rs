//! Sends the waiting quota requests of a tenant as one, so that they share the round trip to its coordinator.
//!
//! *Invariants:*
//! - A node has one request per tenant in flight, and reserves all that it grants before the next.
//! - Only one write at a time asks for a series, so that it counts once.
//!
//! *Not here:* the claims (`group_quota`), the coordinator (`series_quota`).

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use foldhash::fast::RandomState;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::claims::verdicts;
use super::series_budget::{SeriesBudget, SeriesReservation};
use super::series_quota::SeriesQuotas;
use metrolith_formats::proto::v1::{GroupReply, SeriesGroup};
use metrolith_model::TenantId;

/// A request with so many claims takes no further writes.
const MAX_CLAIMS: usize = 20_000;

type Answer = (SeriesReservation, GroupReply);

#[derive(Debug, Default)]
pub(crate) struct QuotaQueue {
    waiting: Mutex<VecDeque<Waiter>>,
    undecided: Mutex<HashSet<u64, RandomState>>,
    decided: Notify,
}

#[derive(Debug)]
struct Waiter {
    demand: SeriesGroup,
    /// The series of all claims, in their order.
    hashes: Vec<u64>,
    answer: oneshot::Sender<Answer>,
}

/// Keeps other writes from asking for some series, until it is dropped.
pub(crate) struct Undecided<'a> {
    queue: &'a QuotaQueue,
    hashes: Vec<u64>,
}

impl QuotaQueue {
    /// Waits until no other write asks for any of these series.
    pub(crate) async fn begin(&self, hashes: Vec<u64>) -> Undecided<'_> {
        loop {
            let decided = self.decided.notified();
            {
                let mut undecided = self.undecided.lock();
                if !hashes.iter().any(|hash| undecided.contains(hash)) {
                    undecided.extend(&hashes);
                    return Undecided { queue: self, hashes };
                }
            }
            decided.await;
        }
    }

    /// The oldest writes that still wait, and the sum of their demands.
    fn take(&self) -> (Vec<Waiter>, SeriesGroup) {
        let mut waiting = self.waiting.lock();
        waiting.retain(|waiter| !waiter.answer.is_closed());
        let limit = waiting.front().map_or(0, |first| first.demand.limit);
        let (mut taken, mut all) = (Vec::new(), SeriesGroup { limit, ..SeriesGroup::default() });
        for waiter in std::mem::take(&mut *waiting) {
            if waiter.demand.limit == limit && all.claims.len() < MAX_CLAIMS {
                waiter.demand.claims.iter().for_each(|claim| all.add(*claim));
                taken.push(waiter);
            } else {
                waiting.push_back(waiter);
            }
        }
        (taken, all)
    }
}

impl Drop for Undecided<'_> {
    fn drop(&mut self) {
        let mut undecided = self.queue.undecided.lock();
        for hash in &self.hashes {
            undecided.remove(hash);
        }
        if undecided.is_empty() {
            undecided.shrink_to_fit();
        }
        self.queue.decided.notify_waiters();
    }
}

impl SeriesQuotas {
    /// Reserves the series of the claims that the coordinator admits.
    pub(super) async fn reserve(
        &self,
        (tenant, budget): (&TenantId, &Arc<SeriesBudget>),
        demand: &SeriesGroup,
        hashes: &[u64],
    ) -> Answer {
        while !hashes.is_empty() {
            let (answer, mut answered) = oneshot::channel();
            budget.queue.waiting.lock().push_back(Waiter { demand: demand.clone(), hashes: hashes.to_vec(), answer });
            let answer = loop {
                tokio::select! {
                    biased;
                    answer = &mut answered => break answer,
                    _lock = budget.quota_lock() => self.ask_for_waiters(tenant, budget).await,
                }
            };
            // Otherwise, the write that asked for this one was cancelled.
            if let Ok(answer) = answer {
                return answer;
            }
        }
        (budget.share_reserved(std::iter::empty()), GroupReply::default())
    }

    async fn ask_for_waiters(&self, tenant: &TenantId, budget: &Arc<SeriesBudget>) {
        let (waiters, all) = budget.queue.take();
        let (grant, reply) = self.request_quota(tenant, &all).await;
        let (mut verdicts, mut guard) = (verdicts(&all, &reply).into_iter(), budget.reserve_granted(grant));
        let answers = Vec::from_iter(waiters.iter().map(|Waiter { demand, hashes, .. }| {
            let admitted = Vec::from_iter(verdicts.by_ref().take(demand.claims.len()));
            let by_claim = demand.claims.iter().zip(&admitted);
            let by_series = by_claim.flat_map(|(claim, verdict)| std::iter::repeat_n(*verdict, claim.series as usize));
            let series = hashes.iter().zip(by_series).filter(|(hash, verdict)| *verdict && guard.try_reserve(**hash));
            let series = series.count() as u64;
            (guard.split_off(), GroupReply { series, admitted, ..GroupReply::default() })
        }));
        drop(guard);
        for (waiter, answer) in waiters.into_iter().zip(answers) {
            // The series of a cancelled write are released.
            drop(waiter.answer.send(answer));
        }
    }
}
