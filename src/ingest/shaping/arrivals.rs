//! Finds series that relabelling makes equal although different nodes receive them.
//!
//! Only a new series can begin a merge. So each node fetches the *arrivals* of the others, which are the hashes of the
//! series that they have newly received, and looks for older series of its own that have the same result.
//!
//! *Invariants:* no write waits for another node. The asking node keeps its position, so a failed request loses
//! nothing. A series that several nodes receive is no rival of itself.
//!
//! *Not here:* rivals on one node (`shaping`).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::join_all;

use super::{Edit, Shaper, Shaping};
use crate::pipeline::Ingest;
use metrolith_env::long_work;
use metrolith_env::problems::kinds;
use metrolith_formats::proto::v1::{Arrival, ArrivalsPosition, ArrivalsReply, ArrivalsRequest, TenantArrivals};
use metrolith_model::{NodeId, TenantId};

const INTERVAL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(5);
/// About 300 KB, so that a page delays no write on the same connection.
const ARRIVALS_PER_PAGE: usize = 10_000;
/// Spreads the three million series of a restarted node over some minutes.
const PAGES_PER_ROUND: usize = 20;

impl Ingest {
    /// Compares the arrivals of the other nodes with this node's series, until dropped.
    #[metrolith_macros::boxed]
    pub async fn watch_arrivals(self: Arc<Self>, me: NodeId) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let state = self.flusher.meta.views.current();
            let others = state.nodes.values().filter(|node| node.id != me && !node.is_lost());
            let others = Vec::from_iter(others.map(|node| node.id));
            join_all(others.into_iter().map(|node| self.compare_arrivals(node))).await;
        }
    }

    async fn compare_arrivals(&self, node: NodeId) {
        let peers = &self.flusher.meta.peers;
        for _ in 0..PAGES_PER_ROUND {
            let request = self.shaping.positions_at(node);
            if request.positions.is_empty() {
                return;
            }
            let limit = peers.timing().reply_deadline(node, TIMEOUT);
            let reply = match tokio::time::timeout(limit, peers.arrivals(node, request, limit)).await {
                Ok(Ok(reply)) if reply.tenants.is_empty() => return,
                Ok(Ok(reply)) => reply,
                failure => return tracing::debug!(?node, ?failure, "cannot fetch new series, the next round goes on"),
            };
            for tenant in long_work::run(|| self.shaping.compare(node, &reply)) {
                let text = "relabelling makes series equal that reach different nodes; one is named at its next sample";
                self.flusher.bucket.problems.report_write(&kinds::SERIES_MERGED, &tenant, "", text);
            }
            if !reply.has_more {
                return;
            }
        }
    }
}

impl Shaping {
    fn existing(&self, name: &str) -> Option<(TenantId, Arc<Shaper>)> {
        let tenant = TenantId::new(name).ok()?;
        let shaper = Arc::clone(self.tenants.lock().get(&tenant)?);
        Some((tenant, shaper))
    }

    fn positions_at(&self, node: NodeId) -> ArrivalsRequest {
        let all = self.tenants.lock().clone();
        let positions = all.iter().filter(|(_, shaper)| shaper.changes_labels).filter_map(|(tenant, shaper)| {
            // What arrived before all series of this node has no older rival here.
            let oldest_us = shaper.results.read().by_hash.first()?.1.first_us;
            let from_us = shaper.positions.lock().get(&node).copied().unwrap_or(oldest_us);
            Some(ArrivalsPosition { tenant: tenant.as_str().to_owned(), from_us })
        });
        let mut positions = Vec::from_iter(positions);
        // The tenant that is furthest behind gets the page.
        positions.sort_unstable_by(|a, b| (a.from_us, &a.tenant).cmp(&(b.from_us, &b.tenant)));
        ArrivalsRequest { positions }
    }

    /// Answers another node with one page.
    pub fn arrivals(&self, request: &ArrivalsRequest) -> ArrivalsReply {
        let (mut tenants, mut room) = (Vec::new(), ARRIVALS_PER_PAGE);
        for ArrivalsPosition { tenant, from_us } in &request.positions {
            let Some((_, shaper)) = self.existing(tenant) else { continue };
            let results = shaper.results.read();
            let new = &results.by_hash[results.by_hash.partition_point(|_, known| known.first_us < *from_us)..];
            let page = &new[..new.len().min(room)];
            let Some((_, last)) = page.last() else { continue };
            room -= page.len();
            let stored = page.iter().filter(|(_, known)| !matches!(known.edit.as_deref(), Some(Edit::Drop)));
            let series =
                stored.map(|(sent, known)| Arrival { sent: *sent, result: known.result, at_us: known.first_us });
            tenants.push(TenantArrivals {
                tenant: tenant.clone(),
                next_us: last.first_us + 1,
                series: series.collect(),
            });
        }
        ArrivalsReply { tenants, has_more: room == 0 }
    }

    /// Marks the rivals of the arrivals. Returns the tenants in which one has been sent since.
    fn compare(&self, node: NodeId, reply: &ArrivalsReply) -> Vec<TenantId> {
        let mut merged = Vec::new();
        for arrivals in &reply.tenants {
            let Some((tenant, shaper)) = self.existing(&arrivals.tenant) else { continue };
            let (results, mut is_merged) = (shaper.results.read(), false);
            for new in &arrivals.series {
                let rivals = results.rivals(new.sent, new.result).filter(|rival| !rival.is_delta);
                for rival in rivals.filter(|rival| rival.first_us <= new.at_us) {
                    rival.has_rival.store(true, Relaxed);
                    is_merged |= rival.last_us.load(Relaxed) > new.at_us;
                }
            }
            shaper.positions.lock().insert(node, arrivals.next_us);
            merged.extend(is_merged.then_some(tenant));
        }
        merged
    }
}

#[cfg(test)]
mod tests {
    use super::super::Pass;
    use super::super::tests::{batch_of, room_for, without_pod};
    use super::*;
    use metrolith_model::labels::LabelBounds;

    /// Returns whether the write itself reports a merge.
    fn send(node: &Shaping, job: &str, pod: &str, at_us: i64) -> bool {
        let (shaper, mut bounds) = (without_pod(node), LabelBounds::UNKNOWN);
        shaper
            .shape(Pass::All, &mut batch_of(&shaper, &[(job, pod)]), &mut bounds, &mut room_for(usize::MAX), at_us)
            .1
            .is_some()
    }

    fn fetch(node: &Shaping, other: &Shaping) -> bool {
        !node.compare(NodeId(1), &other.arrivals(&node.positions_at(NodeId(1)))).is_empty()
    }

    #[test]
    fn series_side_by_side_are_reported_and_successors_are_not() {
        for (sends, is_merged) in [
            (&[(0, "a"), (1, "b"), (0, "a")][..], true),
            (&[(0, "a"), (1, ""), (0, "a")], true),
            (&[(0, ""), (1, "a"), (0, "")], true),
            (&[(0, "a"), (1, "a"), (0, "a"), (1, "a")], false),
            (&[(0, "a"), (0, "a"), (1, "b"), (1, "b")], false),
            (&[(0, "a"), (1, "a"), (0, "b"), (1, "b"), (0, "b")], false),
        ] {
            for fetches_between in [false, true] {
                let (nodes, mut is_reported) = (<[Shaping; 2]>::default(), false);
                for (at, (node, pod)) in sends.iter().enumerate() {
                    is_reported |= send(&nodes[*node], "j", pod, 1000 * (at as i64 + 1));
                    if fetches_between || at + 1 == sends.len() {
                        is_reported |= fetch(&nodes[0], &nodes[1]) | fetch(&nodes[1], &nodes[0]);
                    }
                }
                assert_eq!(is_reported, is_merged, "{sends:?}, {fetches_between}");
            }
        }
    }

    #[test]
    fn pages_carry_each_arrival_once() {
        let [node, other] = <[Shaping; 2]>::default();
        assert!(!send(&node, "last", "a", 1) && !send(&node, "last", "a", 1_000_000));
        let (shaper, mut bounds) = (without_pod(&other), LabelBounds::UNKNOWN);
        let jobs = Vec::from_iter((0..ARRIVALS_PER_PAGE).map(|job| job.to_string()).chain(["last".to_owned()]));
        let series = Vec::from_iter(jobs.iter().map(|job| (job.as_str(), "b")));
        assert!(
            shaper
                .shape(Pass::All, &mut batch_of(&shaper, &series), &mut bounds, &mut room_for(usize::MAX), 1000)
                .1
                .is_none()
        );
        assert_eq!([(); 3].map(|()| fetch(&node, &other)), [false, true, false]);
    }
}
