//! Finds another node for each target that does not answer its home, and takes the target back once it does.
//!
//! *Invariants:* the home goes on storing `up 0` until another node has got an answer, so a dead target pages no later.
//! Searches are few at a time, and become rare for a target that nobody reaches.
//!
//! *Not here:* announcing the stand-ins (`driver`), ownership (`members`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::context::Context;
use crate::members::PoolKey;
use crate::target::Target;
use crate::target_task::Plan;
use metrolith_formats::proto::scrape::{ProbeReply, ProbeRequest, request};
use metrolith_model::NodeId;
use metrolith_model::cold::{ColdSort, CollectTree};

const MAX_SEARCHES: usize = 128;
/// The home, and the nodes that it asks.
const CANDIDATES: usize = 3;
/// The pause between searches: with a stand-in, and at most without one.
const PAUSES: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(120));

struct Unreached {
    target: Arc<Target>,
    stand_in: Option<NodeId>,
    /// The monotonic time of the next search.
    due: Duration,
    pause: Duration,
}

/// The targets of one pool that do not answer this node.
#[derive(Default)]
pub(crate) struct StandIns {
    targets: BTreeMap<u64, Unreached>,
    /// Each yields a target's hash, and the first node that reached it.
    searches: JoinSet<(u64, Option<NodeId>)>,
}

impl StandIns {
    /// `unanswered` are those of the `active` targets whose last scrape on this node had no answer. Returns the
    /// stand-ins by target.
    pub(crate) fn update(
        &mut self,
        context: &Arc<Context>,
        (key, plan): (&PoolKey, &Plan),
        active: &BTreeMap<u64, Arc<Target>>,
        unanswered: &BTreeMap<u64, Arc<Target>>,
    ) -> BTreeMap<u64, u64> {
        let (now, homes) = (context.clock.monotonic(), context.members().homes(key));
        self.collect(context.me, now);
        for (hash, target) in unanswered {
            let new = || Unreached { target: Arc::clone(target), stand_in: None, due: now, pause: Duration::ZERO };
            self.targets.entry(*hash).or_insert_with(new);
        }
        self.targets.retain(|hash, known| {
            let Some(target) = active.get(hash) else { return false };
            // Its zone may have changed.
            known.target = Arc::clone(target);
            let is_unreached =
                known.stand_in.map_or(unanswered.contains_key(hash), |node| homes.nodes().contains(&node));
            is_unreached && homes.of(target) == Some(context.me)
        });
        let mut due = Vec::from_iter(self.targets.values_mut().filter(|known| known.due <= now));
        due.cold_sort_by_key(|known| (known.stand_in.is_some(), known.due));
        for known in due.into_iter().take(MAX_SEARCHES.saturating_sub(self.searches.len())) {
            known.due = Duration::MAX;
            // Without a stand-in, this node's own scrapes tell whether it reaches the target.
            let nodes = homes.candidates(&known.target).take(CANDIDATES).skip(usize::from(known.stand_in.is_none()));
            self.searches.spawn(search(Arc::clone(context), plan.clone(), Arc::clone(&known.target), nodes.collect()));
        }
        self.targets.iter().filter_map(|(hash, known)| Some((*hash, known.stand_in?.0))).collect_tree()
    }

    /// Whether another node may turn out to reach a target that does not answer this one.
    pub(crate) fn may_find(&self, target: u64) -> bool {
        self.targets.get(&target).is_some_and(|known| known.stand_in.is_some() || known.pause.is_zero())
    }

    fn collect(&mut self, me: NodeId, now: Duration) {
        while let Some(ended) = self.searches.try_join_next() {
            let log = |error: &_| tracing::error!(%error, "the search for a node that reaches a target has stopped");
            let Ok((hash, found)) = ended.inspect_err(log) else { continue };
            let Some(known) = self.targets.get_mut(&hash) else { continue };
            // A target that is down stays with the node that reached it last.
            known.stand_in = found.or(known.stand_in).filter(|node| *node != me);
            known.pause =
                if found.is_some() { PAUSES.0 } else { (2 * known.pause).min(PAUSES.1) }.max(known.target.interval);
            known.due = now + known.pause;
        }
    }
}

async fn search(context: Arc<Context>, plan: Plan, target: Arc<Target>, nodes: Vec<NodeId>) -> (u64, Option<NodeId>) {
    for node in nodes {
        let is_reached = if node == context.me {
            plan.reaches(&target).await
        } else {
            let probe = ProbeRequest { job: PoolKey::of(&plan.job).announced_name(), target: target.hash };
            let reply = context.ask_patiently::<ProbeReply>(node, request::Kind::Probe(probe), target.timeout).await;
            reply
                .inspect_err(|reason| tracing::debug!(reason, "cannot have a target tried"))
                .is_ok_and(|reply| reply.is_reached)
        };
        if is_reached {
            return (target.hash, Some(node));
        }
    }
    (target.hash, None)
}
