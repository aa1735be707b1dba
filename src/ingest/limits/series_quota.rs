//! Series quotas: enforces each tenant's limit of active series across the cluster.
//!
//! *Terms:*
//! - A series is *active* if it received a sample within `limits.active_series_idle_timeout`.
//! - A tenant's *quota coordinator* is the node that grants quota for new series to the shard leaders.
//!
//! *Invariants:*
//! - The coordinator decides (`claims`) by a `counter` for each group of series. The tenant is the group without a key.
//! - If the coordinator does not respond, the next node in rank takes over, and finally the requesting node itself. The
//!   loss of a coordinator therefore never blocks new series.
//! - Existing series need no quota, even if they move to a new epoch (`moved_series`).
//!
//! *Not here:* identifying new series (`shard::ingester`), counting series that are granted but not applied yet
//! (`limits::series_budget`).

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::counter::Counter;
use super::series_budget::SeriesBudgets;
use crate::limits::group_quota::GroupQuotas;
use crate::shard::ingester::Shard;
use crate::shard::machine::SharedShard;
use crate::shard::registry::Shards;
use metrolith_catalog::meta::Views;
use metrolith_env::durations::UNREACHABLE_AFTER;
use metrolith_env::{Clock, LongLock};
use metrolith_formats::proto::v1::{GroupReply, QuotaReply, QuotaRequest, ReplicaSeries, SeriesGroup};
use metrolith_model::cold::ColdSort;
use metrolith_model::{Epoch, NodeId, TenantId};
use metrolith_raft::GroupId;
use metrolith_raft::peers::{PeerProbes, Peers};

/// Timeout of a request to the coordinator.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of the coordinator's poll of another node.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// Sends a quota request. Returns `None` if the node does not respond or does not support quotas.
pub type SendQuotaRequest = Arc<dyn Fn(NodeId, QuotaRequest) -> BoxFuture<'static, Option<QuotaReply>> + Send + Sync>;

/// Sends quota requests over the peer connections.
pub fn peer_quota_sender(peers: Peers) -> SendQuotaRequest {
    Arc::new(move |node, request| {
        let peers = peers.clone();
        Box::pin(async move {
            peers.series_quota(node, request, peers.timing().reply_deadline(node, REQUEST_TIMEOUT)).await.ok()
        })
    })
}

/// Requests series quota, and grants it for the tenants that this node coordinates.
pub struct SeriesQuotas {
    pub me: NodeId,
    /// Provides the node list and the current epoch.
    pub views: Views,
    /// Probe results of the other nodes.
    pub probes: PeerProbes,
    /// The replicas of this node.
    pub shards: Shards,
    /// Series that are granted and not applied yet.
    pub budgets: SeriesBudgets,
    pub clock: Arc<dyn Clock>,
    pub send: SendQuotaRequest,
    /// The tenants that this node coordinates.
    pub coordinators: Mutex<HashMap<TenantId, QuotaCoordinator>>,
    /// Sequence number of this node's last quota request.
    pub sequence: AtomicU64,
    pub groups: GroupQuotas,
}

/// Quota granted for new series.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaGrant {
    pub series: u64,
    /// Sequence number of the request.
    pub sequence: u64,
}

/// The coordinator's view of a tenant's series.
#[derive(Debug, Default)]
pub struct QuotaCoordinator {
    /// By the key of their group.
    pub(super) counters: BTreeMap<String, Counter>,
}

fn demand(QuotaRequest { limit, wanted, claims, .. }: &QuotaRequest) -> SeriesGroup {
    SeriesGroup { limit: *limit, wanted: *wanted, claims: claims.clone(), ..SeriesGroup::default() }
}

fn decide_all(
    counters: &mut BTreeMap<String, Counter>,
    demands: &[SeriesGroup],
    grantee: Option<(NodeId, u64)>,
    now: Duration,
) -> Vec<GroupReply> {
    demands.iter().map(|demand| counters.entry(demand.key.clone()).or_default().decide(demand, grantee, now)).collect()
}

/// The count of the group at position `at` of a poll, in the form of a tenant's count.
fn report_of(reply: &QuotaReply, at: usize) -> QuotaReply {
    let Some(group) = reply.groups.get(at) else { return reply.clone() };
    let replica = |(group, series): (&u64, &u64)| ReplicaSeries { group: *group, series: *series, is_leader: false };
    QuotaReply { replicas: group.by_shard.iter().map(replica).collect(), ..QuotaReply::default() }
}

impl SeriesQuotas {
    /// Requests quota for `wanted` new series of a tenant. A `limit` of 0 means unlimited.
    pub async fn grant(&self, tenant: &TenantId, limit: u64, wanted: u64) -> QuotaGrant {
        self.request_quota(tenant, &SeriesGroup { limit, wanted, ..SeriesGroup::default() }).await.0
    }

    pub(super) async fn request_quota(&self, tenant: &TenantId, all: &SeriesGroup) -> (QuotaGrant, GroupReply) {
        let (limit, wanted, sequence) = (all.limit, all.wanted, self.sequence.fetch_add(1, Ordering::Relaxed) + 1);
        if limit == 0 || wanted == 0 {
            return (QuotaGrant { series: wanted, sequence }, GroupReply { series: wanted, ..GroupReply::default() });
        }
        let QuotaReply { active, replicas, .. } = self.local_usage(tenant);
        let request = QuotaRequest {
            tenant: tenant.as_str().to_owned(),
            node: self.me.0,
            sequence,
            active,
            wanted,
            limit,
            replicas,
            claims: all.claims.clone(),
            ..QuotaRequest::default()
        };
        let QuotaReply { granted: series, admitted, .. } = self.ask_coordinator(tenant, &request).await;
        (QuotaGrant { series, sequence }, GroupReply { series, admitted, ..GroupReply::default() })
    }

    pub(super) async fn ask_coordinator(&self, tenant: &TenantId, request: &QuotaRequest) -> QuotaReply {
        for coordinator in self.coordinators_of(tenant).into_iter().take_while(|coordinator| *coordinator != self.me) {
            let limit = self.probes.timing.reply_deadline(coordinator, REQUEST_TIMEOUT);
            if let Ok(Some(reply)) = timeout(limit, (self.send)(coordinator, request.clone())).await {
                return reply;
            }
        }
        self.handle(request.clone()).await
    }

    /// Handles another node's request for quota, or its poll of the local series count (`request.node` is 0).
    #[metrolith_macros::boxed]
    pub async fn handle(&self, request: QuotaRequest) -> QuotaReply {
        let Ok(tenant) = TenantId::new(&request.tenant) else { return QuotaReply::default() };
        self.shards.catch_up().await;
        if request.node != 0 {
            let decision = self.decide(&tenant, &[demand(&request)], Some(&request)).await.pop().unwrap_or_default();
            return QuotaReply { granted: decision.series, admitted: decision.admitted, ..QuotaReply::default() };
        }
        if request.groups.iter().any(|group| group.wanted > 0 || !group.claims.is_empty()) {
            return QuotaReply { groups: self.decide(&tenant, &request.groups, None).await, ..QuotaReply::default() };
        }
        self.answer_poll(&tenant, &request)
    }

    fn answer_poll(&self, tenant: &TenantId, poll: &QuotaRequest) -> QuotaReply {
        match poll.groups.is_empty() {
            true if poll.hashes.is_empty() => self.local_usage(tenant),
            true => {
                let level = self.views.current().protocol_level();
                let moved = self.shards.hand_over(tenant, &poll.hashes, Epoch(poll.epoch), level);
                QuotaReply { moved, ..QuotaReply::default() }
            }
            false => QuotaReply { groups: self.count_groups(tenant, &poll.groups), ..QuotaReply::default() },
        }
    }

    /// The tenant's candidate coordinators: the reachable stateful nodes, ranked by a hash of tenant and node id.
    /// Every node computes the same ranking and uses the first candidate that responds.
    pub(super) fn coordinators_of(&self, tenant: &TenantId) -> Vec<NodeId> {
        let (state, now) = (self.views.current(), self.clock.monotonic());
        let rank = |node: &NodeId| xxh3_64_with_seed(tenant.as_str().as_bytes(), node.0);
        let is_reachable = |node: &NodeId| *node == self.me || self.probes.is_alive(*node, now, UNREACHABLE_AFTER);
        let mut coordinators: Vec<NodeId> = state.stateful_nodes().map(|node| node.id).filter(is_reachable).collect();
        coordinators.cold_sort_by_key(|node| std::cmp::Reverse(rank(node)));
        coordinators
    }

    /// Decides, as coordinator, how many series to grant to each group. Only the request for a tenant names its `asker`.
    async fn decide(
        &self,
        tenant: &TenantId,
        demands: &[SeriesGroup],
        asker: Option<&QuotaRequest>,
    ) -> Vec<GroupReply> {
        let began = self.clock.monotonic();
        let grantee = asker.map(|asker| (NodeId(asker.node), asker.sequence));
        let mut stale = Vec::new();
        {
            let mut coordinators = self.coordinators.lock();
            let counters = &mut coordinators.entry(tenant.clone()).or_default().counters;
            let needs_poll =
                |demand: &&SeriesGroup| counters.get(&demand.key).is_none_or(|it| it.needs_poll(demand, began));
            let bare = |demand: &SeriesGroup| SeriesGroup { key: demand.key.clone(), ..SeriesGroup::default() };
            stale.extend(demands.iter().filter(needs_poll).map(bare));
            if stale.is_empty() {
                return decide_all(counters, demands, grantee, began);
            }
        }
        let replies = self.count_everywhere(tenant, &stale, asker).await;
        let (now, mut coordinators) = (self.clock.monotonic(), self.coordinators.lock());
        let counters = &mut coordinators.entry(tenant.clone()).or_default().counters;
        for (at, group) in stale.into_iter().enumerate() {
            let reports = Vec::from_iter(replies.iter().map(|(node, reply)| (*node, report_of(reply, at))));
            counters.entry(group.key).or_default().record_poll(&reports, began);
        }
        decide_all(counters, demands, grantee, now)
    }

    /// Polls all nodes for the series of `groups`, or of the tenant if there is an `asker`. That has sent its own count.
    async fn count_everywhere(
        &self,
        tenant: &TenantId,
        groups: &[SeriesGroup],
        asker: Option<&QuotaRequest>,
    ) -> Vec<(NodeId, QuotaReply)> {
        let groups = if asker.is_some() { Vec::new() } else { groups.to_vec() };
        let poll = QuotaRequest { tenant: tenant.to_string(), groups, ..QuotaRequest::default() };
        let mut replies = Vec::from_iter(asker.map(|QuotaRequest { node, active, sequence, replicas, .. }| {
            // A node sends a tenant's requests one at a time, so it has received or given up all earlier grants.
            let usage = QuotaReply { active: *active, accounted: sequence.saturating_sub(1), ..QuotaReply::default() };
            (NodeId(*node), QuotaReply { replicas: replicas.clone(), ..usage })
        }));
        let is_polled = |node: &NodeId| asker.is_none_or(|asker| asker.node != node.0);
        let nodes = Vec::from_iter(self.views.current().stateful_nodes().map(|node| node.id).filter(is_polled));
        replies.extend(nodes.contains(&self.me).then(|| (self.me, self.answer_poll(tenant, &poll))));
        replies.extend(self.poll(nodes, poll).await);
        replies
    }

    /// Sends a request to `nodes`, other than this one. Nodes that do not respond are omitted.
    pub(super) async fn poll(&self, nodes: Vec<NodeId>, request: QuotaRequest) -> Vec<(NodeId, QuotaReply)> {
        let polls = nodes.into_iter().filter(|node| *node != self.me).map(|node| {
            let reply =
                timeout(self.probes.timing.reply_deadline(node, POLL_TIMEOUT), (self.send)(node, request.clone()));
            async move { Some((node, reply.await.ok().flatten()?)) }
        });
        join_all(polls).await.into_iter().flatten().collect()
    }

    /// The leaders that accept writes.
    pub(super) fn led_replicas(&self) -> Vec<Arc<Shard>> {
        let is_counted = |shard: &&Arc<Shard>| shard.group.is_leader() && !shard.state.lock_read().ledger.sealed;
        self.shards.all().iter().filter(is_counted).cloned().collect()
    }

    fn local_usage(&self, tenant: &TenantId) -> QuotaReply {
        let (shards, replicas) = (self.shards.counting_states(), RefCell::new(Vec::<ReplicaSeries>::new()));
        let count = |(group, state): (&GroupId, &SharedShard)| {
            let is_leader = self.shards.get(*group).is_some_and(|shard| shard.group.is_leader());
            ReplicaSeries { group: group.0, series: state.lock_read().head.active_series(tenant), is_leader }
        };
        let (active, accounted) = self.budgets.of(tenant).count(|| {
            replicas.replace(shards.iter().map(count).collect());
            replicas.borrow().iter().filter(|it| it.is_leader).map(|it| it.series).sum()
        });
        let replicas = replicas.into_inner();
        QuotaReply { active, accounted, replicas, ..QuotaReply::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_catalog::meta::{ClusterId, Command, Init, JoinDetails, MetaMachine, Node};
    use metrolith_env::clock::ManualClock;
    use metrolith_formats::proto::v1::SeriesClaim;
    use metrolith_raft::peers::PeerProbe;
    use metrolith_raft::{ReplicaId, StateMachine};

    /// The quota state of the first node in a three-node cluster.
    fn first_of_three_nodes(send: SendQuotaRequest) -> SeriesQuotas {
        let ((mut machine, views), cluster) = (MetaMachine::new(), ClusterId(uuid::Uuid::from_u128(1)));
        let node = Node { id: NodeId(1), name: "one".into(), ..Node::default() };
        let (bucket, shard_replicas, tables) = (String::new(), vec![ReplicaId(100)], Vec::new());
        let init = Init { cluster, node, bucket, replication: 1, shards: 1, shard_replicas, epoch: Epoch(1), tables };
        machine.apply(1, &Command::Init(init).encode());
        for (name, replica) in [("two", 2), ("three", 3)] {
            let meta_replica = Some(ReplicaId(replica));
            let join = JoinDetails { name: name.into(), grpc: name.into(), meta_replica, ..JoinDetails::default() };
            machine.apply(replica, &Command::Join(join).encode());
        }
        let probes = PeerProbes::default();
        let nodes: Vec<NodeId> = views.current().nodes.keys().copied().collect();
        assert_eq!(nodes.len(), 3);
        nodes.iter().for_each(|node| probes.record(*node, PeerProbe { at: Duration::ZERO, ahead_ms: None }));
        SeriesQuotas {
            me: NodeId(1),
            views,
            probes,
            shards: Shards::default(),
            budgets: SeriesBudgets::default(),
            clock: Arc::new(ManualClock::at(0)),
            send,
            coordinators: Mutex::default(),
            sequence: AtomicU64::default(),
            groups: GroupQuotas::new(Default::default(), Default::default()),
        }
    }

    #[tokio::test]
    async fn the_next_node_grants_quota_if_the_coordinator_is_unreachable() {
        let (contacted_nodes, responses) =
            (Arc::new(Mutex::new(Vec::new())), Arc::new(Mutex::new(vec![Some(3), None])));
        let recorded_nodes = Arc::clone(&contacted_nodes);
        let quotas = first_of_three_nodes(Arc::new(move |node, request| {
            // Node 0 marks a poll of the series count.
            let granted = if request.node == 0 { None } else { responses.lock().pop().flatten() };
            if request.node != 0 {
                recorded_nodes.lock().push(node);
            }
            Box::pin(async move { granted.map(|granted| QuotaReply { granted, ..QuotaReply::default() }) })
        }));
        let tenants = (0..100).map(|n| TenantId::new(&format!("t{n}")).unwrap());
        let tenant = tenants.into_iter().find(|tenant| quotas.coordinators_of(tenant)[2] == quotas.me).unwrap();
        let coordinators = quotas.coordinators_of(&tenant);
        assert_eq!(quotas.grant(&tenant, 10, 20).await.series, 3);
        assert_eq!(*contacted_nodes.lock(), coordinators[..2]);
        assert_eq!(quotas.grant(&tenant, 10, 20).await.series, 10, "the limit holds without other nodes");
        assert_eq!(*contacted_nodes.lock(), [&coordinators[..2], &coordinators[..2]].concat());
    }

    #[tokio::test]
    async fn series_of_an_expired_grant_still_count_after_a_pause() {
        let on_node_two = Arc::new(AtomicU64::default());
        let series = Arc::clone(&on_node_two);
        let quotas = first_of_three_nodes(Arc::new(move |node, _| {
            let active = if node == NodeId(2) { series.load(Ordering::Relaxed) } else { 0 };
            Box::pin(async move { Some(QuotaReply { active, accounted: 1, ..QuotaReply::default() }) })
        }));
        let clock = Arc::new(ManualClock::at(0));
        let quotas = SeriesQuotas { clock: clock.clone(), ..quotas };
        let request = |node, wanted| QuotaRequest { limit: 10, ..quota_request(node, 1, wanted) };
        assert_eq!(quotas.handle(request(2, 7)).await.granted, 7);
        on_node_two.store(7, Ordering::Relaxed);
        clock.set(10_000);
        assert_eq!(quotas.handle(request(3, 5)).await.granted, 3);
    }

    #[tokio::test]
    async fn series_created_without_a_limit_count_once_it_is_set_again() {
        let on_node_two = Arc::new(AtomicU64::default());
        let series = Arc::clone(&on_node_two);
        let quotas = first_of_three_nodes(Arc::new(move |node, _| {
            let active = if node == NodeId(2) { series.load(Ordering::Relaxed) } else { 0 };
            Box::pin(async move { Some(usage(active, 0)) })
        }));
        let clock = Arc::new(ManualClock::at(0));
        let quotas = SeriesQuotas { clock: clock.clone(), ..quotas };
        assert_eq!(quotas.handle(quota_request(3, 1, 5)).await.granted, 5);
        on_node_two.store(1000, Ordering::Relaxed);
        clock.set(60_000);
        assert_eq!(quotas.handle(quota_request(3, 2, 5)).await.granted, 0);
    }

    #[tokio::test]
    async fn other_nodes_are_asked_for_moved_series_only_after_a_new_epoch() {
        let quotas = first_of_three_nodes(Arc::new(|node, request| {
            let moved = request.hashes.into_iter().filter(|hash| *hash == node.0).collect();
            Box::pin(async move { Some(QuotaReply { moved, ..QuotaReply::default() }) })
        }));
        let (tenant, state) = (TenantId::anonymous(), quotas.views.current());
        let other = state.nodes.keys().find(|node| **node != quotas.me).unwrap().0;
        for minute in 0..10 {
            let expected = if minute < 8 { vec![other] } else { Vec::new() };
            assert_eq!(quotas.take_over(&tenant, [0, other].into_iter(), Epoch(1)).await, expected, "minute {minute}");
            quotas.shards.age(&state.epochs);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_writes_share_a_request_even_if_the_one_that_sends_it_is_cancelled() {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&requests);
        let quotas = first_of_three_nodes(Arc::new(move |_, request| {
            recorded.lock().push(request.wanted);
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(400)).await;
                Some(QuotaReply {
                    granted: request.wanted.min(request.limit - request.active),
                    ..QuotaReply::default()
                })
            })
        }));
        let mut tenants = (0..100).map(|n| TenantId::new(&format!("t{n}")).unwrap());
        let tenant = tenants.find(|tenant| quotas.coordinators_of(tenant)[0] != quotas.me).unwrap();
        let (budget, mut demand) = (quotas.budgets.of(&tenant), SeriesGroup { limit: 7, ..SeriesGroup::default() });
        demand.add(SeriesClaim { series: 1, whole: 1, ..SeriesClaim::default() });
        let write = async |hash: u64| {
            let patience = Duration::from_millis(if hash == 1 { 600 } else { 5000 });
            timeout(patience, quotas.reserve((&tenant, &budget), &demand, &[hash])).await.ok()
        };
        let answers = join_all((0..10).map(write)).await;
        let reserved = Vec::from_iter(answers.iter().flatten().flat_map(|(reserved, _)| reserved.hashes()).copied());
        assert_eq!((reserved, budget.active()), (vec![0, 2, 3, 4, 5, 6, 7], 7));
        assert_eq!(*requests.lock(), [1, 9, 8]);
    }

    fn quota_request(node: u64, sequence: u64, wanted: u64) -> QuotaRequest {
        QuotaRequest { tenant: "t".into(), node, sequence, active: 0, wanted, limit: 1000, ..QuotaRequest::default() }
    }

    fn usage(active: u64, accounted: u64) -> QuotaReply {
        QuotaReply { active, accounted, ..QuotaReply::default() }
    }
}
