//! Calls the leaves of a query side by side, and moves the share of a failed or slow leaf to another node.
//!
//! *Invariants:* each share has at most one result, that of its first successful call; its other calls are cancelled.
//! At most half of the shares are repeated for being slow, once each, so an overloaded cluster gets little more work.
//!
//! *Not here:* the shares (`placement`), a single call (`client`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use crate::remote::heads_client::RemoteReadError;
use metrolith_model::NodeId;
use metrolith_model::error::Error;

/// After this many calls for one share, the cause is probably not the node.
const MAX_CALLS: usize = 3;
/// A leaf is slow once it has taken twice as long as half of the leaves, and at least this much longer. A silent node
/// fails sooner, which makes later queries avoid it.
const MIN_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Share<W> {
    pub(super) leaf: NodeId,
    pub(super) work: W,
}

pub(super) struct FanOut<W> {
    pub(super) shares: Vec<Share<W>>,
    /// The nodes that can take over a share, best first.
    pub(super) candidates: Vec<NodeId>,
}

/// The calls made so far.
#[derive(Default)]
struct Calls {
    /// By index of the share, and node.
    running: BTreeMap<(usize, NodeId), AbortHandle>,
    counts: BTreeMap<usize, usize>,
    failed: BTreeSet<NodeId>,
}

impl Calls {
    /// The least busy node that can take over a share.
    fn successor(&self, share: usize, candidates: &[NodeId]) -> Option<(usize, NodeId)> {
        self.counts.get(&share).filter(|count| **count < MAX_CALLS)?;
        let is_usable = |node: &NodeId| !self.failed.contains(node) && !self.running.contains_key(&(share, *node));
        let load = |node: &NodeId| self.running.keys().filter(|(_, busy)| busy == node).count();
        Some((share, candidates.iter().copied().filter(is_usable).min_by_key(load)?))
    }

    fn is_running(&self, share: usize) -> bool {
        self.running.keys().any(|(other, _)| *other == share)
    }

    fn cancel(&mut self, share: usize) {
        self.running.iter().filter(|((other, _), _)| *other == share).for_each(|(_, call)| call.abort());
        self.running.retain(|(other, _), _| *other != share);
    }
}

impl<W> FanOut<W> {
    /// Returns the result of each share, in order; `None` if its nodes have failed.
    pub(super) async fn run<'a, T, F>(&'a self, call: impl Fn(NodeId, &'a W) -> F) -> Result<Vec<Option<T>>, Error>
    where
        F: Future<Output = Result<T, RemoteReadError>>,
    {
        let mut due: Vec<(usize, NodeId)> = self.shares.iter().map(|share| share.leaf).enumerate().collect();
        let (mut calls, mut replies, mut results) = (Calls::default(), FuturesUnordered::new(), BTreeMap::new());
        let (began, mut slow_at) = (Instant::now(), None);
        loop {
            for (share, node) in due.drain(..) {
                let (reply, handle) = abortable(call(node, &self.shares[share].work));
                calls.running.insert((share, node), handle);
                *calls.counts.entry(share).or_default() += 1;
                replies.push(async move { (share, node, reply.await) });
            }
            let next = match slow_at {
                Some(at) => timeout_at(at, replies.next()).await,
                None => Ok(replies.next().await),
            };
            let Ok(next) = next else {
                // One share per turn, so that each finds another idle node.
                let mut slow = calls.running.keys().filter(|(share, _)| calls.counts[share] == 1);
                due.extend(slow.find_map(|(share, _)| calls.successor(*share, &self.candidates)));
                slow_at = slow_at.filter(|_| !due.is_empty());
                continue;
            };
            let Some((share, node, reply)) = next else {
                return Ok((0..self.shares.len()).map(|share| results.remove(&share)).collect());
            };
            calls.running.remove(&(share, node));
            match reply {
                Ok(Ok(result)) => {
                    calls.cancel(share);
                    results.insert(share, result);
                    if results.len() == self.shares.len().div_ceil(2) {
                        slow_at = Some(Instant::now() + began.elapsed().max(MIN_DELAY));
                    }
                }
                Ok(Err(RemoteReadError::Fatal(e))) if !calls.is_running(share) => return Err(e),
                Ok(Err(RemoteReadError::Fatal(_) | RemoteReadError::Retryable(_))) => {
                    calls.failed.insert(node);
                    if !calls.is_running(share) {
                        due.extend(calls.successor(share, &self.candidates));
                    }
                }
                Err(_cancelled) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use metrolith_model::error::Kind;

    const DEAD: u64 = 0;
    const REFUSES: u64 = u64::MAX;

    /// Gives a share to each node, which takes so many seconds for it. Returns the node that answered each share, the
    /// number of calls, and the simulated seconds.
    async fn run(seconds: &[u64]) -> (Option<Vec<u64>>, u32, u64) {
        let candidates: Vec<NodeId> = (0..seconds.len() as u64).map(NodeId).collect();
        let shares = candidates.iter().map(|leaf| Share { leaf: *leaf, work: () }).collect();
        let (fan_out, calls, began) = (FanOut { shares, candidates }, &Cell::new(0u32), Instant::now());
        let answered = fan_out.run(|node, _| async move {
            calls.set(calls.get() + 1);
            match seconds[node.0 as usize] {
                DEAD => return Err(RemoteReadError::Retryable(Error::new(Kind::Unavailable, "down"))),
                REFUSES => return Err(RemoteReadError::Fatal(Error::new(Kind::Limited, "too large"))),
                seconds => tokio::time::sleep(Duration::from_secs(seconds)).await,
            }
            Ok(node.0)
        });
        (answered.await.ok().and_then(Option::from_iter), calls.get(), began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn leaves_of_similar_speed_are_called_once() {
        assert_eq!(run(&[10, 19, 9]).await, (Some(vec![0, 1, 2]), 3, 19));
    }

    #[tokio::test(start_paused = true)]
    async fn the_share_of_a_dead_leaf_moves_at_once() {
        assert_eq!(run(&[10, DEAD, 10]).await, (Some(vec![0, 0, 2]), 4, 10));
    }

    #[tokio::test(start_paused = true)]
    async fn slow_leaves_race_against_idle_ones() {
        assert_eq!(run(&[900, 10, 900, 10]).await, (Some(vec![1, 1, 3, 3]), 6, 30));
        assert_eq!(run(&[25, 10, 10]).await, (Some(vec![0, 1, 2]), 4, 25));
    }

    #[tokio::test(start_paused = true)]
    async fn a_share_that_no_node_can_evaluate_has_no_result() {
        assert_eq!(run(&[DEAD; 9]).await.0, None);
        assert_eq!(run(&[10, 10, REFUSES]).await, (None, 3, 0));
    }
}
