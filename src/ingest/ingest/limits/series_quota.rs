//! Series quotas: enforces each tenant's limit of active series across the cluster.
//!
//! *Terms:*
//! - A series is *active* if it received a sample within `limits.active_series_idle_timeout`.
//! - A tenant's *quota coordinator* is the node that grants quota for new series to the shard leaders.
//!
//! *Invariants:*
//! - The coordinator decides (`claims`) on the active and granted series that it knows of. Each shard counts once,
//!   also while no node or two nodes report leading it.
//! - The coordinator denies a request only on counts that it polled from all nodes within [`REFRESH_INTERVAL`].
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
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::claims::Admissions;
use super::series_budget::SeriesBudgets;
use crate::env::{Clock, LongLock};
use crate::ingest::limits::group_quota::GroupQuotas;
use crate::ingest::shard::ingester::Shard;
use crate::ingest::shard::registry::Shards;
use crate::meta::Views;
use crate::model::cold::ColdSort;
use crate::model::{NodeId, TenantId};
use crate::peers::{PeerProbes, Peers};
use crate::proto::v1::{GroupReply, QuotaReply, QuotaRequest, ReplicaSeries, SeriesGroup};

/// Timeout of a request to the coordinator.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of the coordinator's poll of another node.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum interval between polls of all nodes' series counts, while leaders are stable.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Older counts are polled again even far below the limit: nodes report no series while a tenant has no limit.
pub(super) const MAX_COUNT_AGE: Duration = Duration::from_secs(30);
/// The coordinator stops counting a grant after this time, even if the node has not yet reported a count that includes
/// it.
pub(super) const GRANT_TTL: Duration = Duration::from_secs(2);
/// A node that has not responded to probes for this long is not chosen as coordinator.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);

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
    #[doc(hidden)]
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
    nodes: BTreeMap<NodeId, NodeSeriesCount>,
    /// When all nodes were last polled. Cleared when a shard's leader changes.
    refreshed_at: Option<Duration>,
    /// When a shard's leader last changed. For [`GRANT_TTL`] after that, every denial needs a new poll, because rows in
    /// flight to the old leader request quota again and could count twice.
    leader_changed_at: Option<Duration>,

    admissions: Admissions,
    /// When a node last requested quota.
    pub(super) asked_at: Duration,
}

/// The series of a tenant on one node.
#[derive(Debug, Default)]
struct NodeSeriesCount {
    /// Series in the shards that the node leads: the active ones, and those that are granted but not applied yet.
    active: u64,
    /// Hash of the set of shards that the node leads.
    led_shards: u64,
    replicas: Vec<ReplicaSeries>,
    /// The last grant and its time. The node may not have received it yet.
    granted: Option<(QuotaGrant, Duration)>,
    /// When the node last reported its count.
    reported_at: Duration,
}

impl QuotaCoordinator {
    /// The series that the nodes have reported, each at its own moment.
    fn reported(&self) -> u64 {
        let (mut shards, mut in_flight, mut of_earlier_releases) = (BTreeMap::<u64, (bool, u64)>::new(), 0, 0);
        for count in self.nodes.values() {
            let led: u64 = count.replicas.iter().filter(|it| it.is_leader).map(|it| it.series).sum();
            let rest = if count.replicas.is_empty() { &mut of_earlier_releases } else { &mut in_flight };
            *rest += count.active.saturating_sub(led);
            for replica in &count.replicas {
                // A leader goes first, because a follower may have applied series that the leader reported as in flight.
                let best = shards.entry(replica.group).or_default();
                *best = (replica.is_leader, replica.series).max(*best);
            }
        }
        let [led, others] =
            [true, false].map(|is_led| shards.values().filter(|it| it.0 == is_led).map(|it| it.1).sum::<u64>());
        // Earlier releases do not tell which of the other shards they lead.
        in_flight + led + others.max(of_earlier_releases)
    }

    fn total(&self, now: Duration) -> u64 {
        let is_pending = |(_, at): &&(QuotaGrant, Duration)| now.saturating_sub(*at) < GRANT_TTL;
        let granted =
            |count: &NodeSeriesCount| count.granted.as_ref().filter(is_pending).map_or(0, |(grant, _)| grant.series);
        self.reported() + self.nodes.values().map(granted).sum::<u64>()
    }

    /// Like [`QuotaCoordinator::total`], with expired grants too. Until the next poll, they are the only sign of the
    /// series that were created with them.
    fn upper_bound(&self) -> u64 {
        self.reported() + self.nodes.values().filter_map(|count| Some(count.granted?.0.series)).sum::<u64>()
    }

    /// Records a node's series count, which includes its grants up to sequence number `usage.accounted`.
    fn record(&mut self, node: NodeId, usage: QuotaReply, now: Duration) {
        let count = self.nodes.entry(node).or_default();
        if count.led_shards != usage.led_shards {
            (self.refreshed_at, self.leader_changed_at) = (None, Some(now));
        }
        (count.active, count.led_shards, count.reported_at) = (usage.active, usage.led_shards, now);
        count.granted = count.granted.take().filter(|(grant, _)| grant.sequence > usage.accounted);
        count.replicas = usage.replicas;
    }

    /// Records a poll, started at `polled_at`, of all nodes other than `except`. Nodes that did not respond are
    /// forgotten. A count from a quota request made since `polled_at` may be newer, and is kept.
    fn refresh(&mut self, responses: &[(NodeId, QuotaReply)], except: NodeId, polled_at: Duration, now: Duration) {
        let is_older = |count: &NodeSeriesCount| count.reported_at < polled_at;
        let responded = |node: &NodeId| responses.iter().any(|(other, _)| other == node);
        self.nodes.retain(|node, count| *node == except || !is_older(count) || responded(node));
        for (node, reply) in responses {
            if self.nodes.get(node).is_none_or(is_older) {
                self.record(*node, reply.clone(), now);
            }
        }
        self.refreshed_at = Some(now);
    }

    /// Grants the requested quota if it is available. Otherwise grants the remainder if `allow_partial` is set, or
    /// returns `None`.
    fn grant(&mut self, request: &QuotaRequest, now: Duration, allow_partial: bool) -> Option<GroupReply> {
        // A node sends a tenant's requests one at a time, so this one supersedes its previous grant.
        self.nodes.entry(NodeId(request.node)).or_default().granted = None;
        let (used, demand) = (self.total(now), demand(request));
        if !allow_partial && !self.admissions.fits(&demand, used) {
            return None;
        }
        let decision = self.admissions.decide(&demand, used, now);
        let grant = QuotaGrant { series: decision.series, sequence: request.sequence };
        self.nodes.entry(NodeId(request.node)).or_default().granted = Some((grant, now));
        Some(decision)
    }
}

fn demand(QuotaRequest { limit, wanted, claims, .. }: &QuotaRequest) -> SeriesGroup {
    SeriesGroup { limit: *limit, wanted: *wanted, claims: claims.clone(), ..SeriesGroup::default() }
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
        let QuotaReply { active, led_shards, replicas, .. } = self.local_usage(tenant);
        let request = QuotaRequest {
            tenant: tenant.as_str().to_owned(),
            node: self.me.0,
            sequence,
            active,
            wanted,
            limit,
            led_shards,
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
        if !request.groups.is_empty() {
            return QuotaReply { groups: self.answer_groups(&tenant, &request.groups).await, ..QuotaReply::default() };
        }
        if request.node != 0 {
            let GroupReply { series, admitted, .. } = self.decide(&tenant, &request).await;
            return QuotaReply { granted: series, admitted, ..QuotaReply::default() };
        }
        QuotaReply { moved: self.shards.in_sealed_shards(&tenant, &request.hashes), ..self.local_usage(&tenant) }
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

    /// Decides, as coordinator, how many of the requested series to grant.
    async fn decide(&self, tenant: &TenantId, request: &QuotaRequest) -> GroupReply {
        if let Some(granted) = self.decide_from_cache(tenant, request) {
            return granted;
        }
        let (polled_at, node) = (self.clock.monotonic(), NodeId(request.node));
        let nodes = Vec::from_iter(self.views.current().stateful_nodes().map(|it| it.id).filter(|id| *id != node));
        let mut others = Vec::from_iter(nodes.contains(&self.me).then(|| (self.me, self.local_usage(tenant))));
        others.extend(self.poll(nodes, QuotaRequest { tenant: tenant.to_string(), ..QuotaRequest::default() }).await);
        let (now, mut coordinators) = (self.clock.monotonic(), self.coordinators.lock());
        let coordinator = coordinators.entry(tenant.clone()).or_default();
        coordinator.refresh(&others, node, polled_at, now);
        coordinator.grant(request, now, true).unwrap_or_default()
    }

    /// Decides without polling if possible: grants the full request, or the remainder if the counts are fresh.
    fn decide_from_cache(&self, tenant: &TenantId, request: &QuotaRequest) -> Option<GroupReply> {
        let (now, mut coordinators) = (self.clock.monotonic(), self.coordinators.lock());
        let coordinator = coordinators.entry(tenant.clone()).or_default();
        let usage = QuotaReply {
            active: request.active,
            accounted: request.sequence,
            led_shards: request.led_shards,
            replicas: request.replicas.clone(),
            ..QuotaReply::default()
        };
        coordinator.record(NodeId(request.node), usage, now);
        coordinator.asked_at = now;
        let age = coordinator.refreshed_at.map(|at| now.saturating_sub(at)).filter(|age| *age < MAX_COUNT_AGE)?;
        if age >= REFRESH_INTERVAL && !coordinator.admissions.fits(&demand(request), coordinator.upper_bound()) {
            return None;
        }
        let has_stable_leaders = coordinator.leader_changed_at.is_none_or(|at| now.saturating_sub(at) >= GRANT_TTL);
        coordinator.grant(request, now, has_stable_leaders && age < REFRESH_INTERVAL)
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
        let (shards, replicas) = (self.shards.all(), RefCell::new(Vec::<ReplicaSeries>::new()));
        let count = |shard: &Arc<Shard>| {
            let (group, is_leader) = (shard.group.id().0, shard.group.is_leader());
            let state = shard.state.lock_read();
            // A series moves to the next epoch only once its shard is sealed, so it counts once.
            let series = if state.ledger.sealed { 0 } else { state.head.active_series(tenant) };
            ReplicaSeries { group, series, is_leader }
        };
        let (active, accounted) = self.budgets.of(tenant).count(|| {
            replicas.replace(shards.iter().map(count).collect());
            replicas.borrow().iter().filter(|it| it.is_leader).map(|it| it.series).sum()
        });
        let replicas = replicas.into_inner();
        let led_shards =
            self.led_replicas().iter().fold(0, |all, shard| all ^ xxh3_64(&shard.group.id().0.to_le_bytes()));
        QuotaReply { active, accounted, led_shards, replicas, ..QuotaReply::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::clock::ManualClock;
    use crate::meta::{ClusterId, Command, Init, JoinDetails, MetaMachine, Node};
    use crate::model::Epoch;
    use crate::peers::PeerProbe;
    use crate::proto::v1::SeriesClaim;
    use crate::raft::{ReplicaId, StateMachine};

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
        let (quotas, tenant) = (SeriesQuotas { clock: clock.clone(), ..quotas }, TenantId::new("t").unwrap());
        let request = |node, wanted| QuotaRequest { node, wanted, sequence: 1, limit: 10, ..QuotaRequest::default() };
        assert_eq!(quotas.decide(&tenant, &request(2, 7)).await.series, 7);
        on_node_two.store(7, Ordering::Relaxed);
        clock.set(10_000);
        assert_eq!(quotas.decide(&tenant, &request(3, 5)).await.series, 3);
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
        let (quotas, tenant) = (SeriesQuotas { clock: clock.clone(), ..quotas }, TenantId::new("t").unwrap());
        assert_eq!(quotas.decide(&tenant, &quota_request(3, 1, 5)).await.series, 5);
        on_node_two.store(1000, Ordering::Relaxed);
        clock.set(60_000);
        assert_eq!(quotas.decide(&tenant, &quota_request(3, 2, 5)).await.series, 0);
    }

    #[tokio::test]
    async fn all_nodes_are_polled_before_each_partial_grant_while_leaders_change() {
        let poll_count = Arc::new(AtomicU64::default());
        let counter = Arc::clone(&poll_count);
        let quotas = first_of_three_nodes(Arc::new(move |_, _| {
            counter.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { Some(usage(6, 1)) })
        }));
        let clock = Arc::new(ManualClock::at(0));
        let (quotas, tenant) = (SeriesQuotas { clock: clock.clone(), ..quotas }, TenantId::new("t").unwrap());
        let mut polls = Vec::new();
        for (sequence, now_ms) in [(1, 0), (2, 0), (3, 2000), (4, 2000)] {
            clock.set(now_ms);
            let request = QuotaRequest { wanted: 5, limit: 10, led_shards: 7, ..quota_request(2, sequence, 0) };
            assert_eq!(quotas.decide(&tenant, &request).await.series, 4);
            polls.push(poll_count.load(Ordering::Relaxed));
        }
        assert_eq!(polls, [1, 2, 3, 3]);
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
            assert_eq!(quotas.moved_series(&tenant, vec![0, other]).await, expected, "minute {minute}");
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

    #[test]
    fn a_grant_counts_until_its_node_confirms_it() {
        let (mut coordinator, now) = (QuotaCoordinator::default(), Duration::from_secs(100));
        assert_eq!(coordinator.grant(&quota_request(1, 1, 600), now, false).map(|it| it.series), Some(600));
        assert_eq!(coordinator.grant(&quota_request(2, 1, 600), now, false).map(|it| it.series), None);
        assert_eq!(coordinator.grant(&quota_request(2, 1, 600), now, true).map(|it| it.series), Some(400));
        coordinator.record(NodeId(1), usage(0, 0), now);
        assert_eq!(coordinator.total(now), 1000, "the first node has not received its grant yet");
        coordinator.record(NodeId(1), usage(600, 1), now);
        assert_eq!(coordinator.total(now), 1000);
        coordinator.record(NodeId(2), usage(300, 1), now);
        assert_eq!(coordinator.total(now), 900, "100 of the granted series already existed");
    }

    #[test]
    fn a_stale_poll_response_is_ignored() {
        let mut coordinator = QuotaCoordinator::default();
        let at = Duration::from_millis;
        // A poll for node 1 starts at 10, and node 2 obtains quota before it completes.
        coordinator.record(NodeId(1), usage(0, 1), at(10));
        for (sequence, active) in [(1, 0), (2, 300)] {
            coordinator.record(NodeId(2), usage(active, sequence), at(11));
            assert_eq!(
                coordinator.grant(&quota_request(2, sequence, 300), at(11), true).map(|it| it.series),
                Some(300)
            );
        }
        coordinator.refresh(&[(NodeId(2), usage(0, 0))], NodeId(1), at(10), at(12));
        assert_eq!(coordinator.grant(&quota_request(1, 1, 600), at(12), true).map(|it| it.series), Some(400));
        // Later node 2 reports no series, and node 1 counts as empty because it does not respond.
        coordinator.refresh(&[(NodeId(2), usage(0, 2))], NodeId(3), at(20), at(21));
        assert_eq!(coordinator.total(at(21)), 0);
    }

    #[test]
    fn a_leader_change_forces_a_new_poll() {
        let (mut coordinator, now) = (QuotaCoordinator::default(), Duration::from_secs(100));
        let led_shards = |active, led_shards| QuotaReply { active, led_shards, ..QuotaReply::default() };
        coordinator.refresh(&[(NodeId(1), led_shards(30, 3)), (NodeId(2), led_shards(0, 4))], NodeId(3), now, now);
        coordinator.record(NodeId(2), led_shards(5, 4), now);
        assert_eq!(coordinator.refreshed_at, Some(now));
        coordinator.record(NodeId(2), led_shards(10, 5), now);
        assert_eq!((coordinator.refreshed_at, coordinator.total(now)), (None, 40), "some series may count twice");
    }

    #[test]
    fn a_shard_counts_once_with_any_number_of_leaders() {
        let node = |in_flight: u64, shards: [(bool, u64); 2]| {
            let replicas =
                (0..).zip(shards).map(|(group, (is_leader, series))| ReplicaSeries { group, series, is_leader });
            let led: u64 = shards.iter().filter(|it| it.0).map(|it| it.1).sum();
            QuotaReply { active: in_flight + led, replicas: replicas.collect(), ..QuotaReply::default() }
        };
        for (case, second, want) in [
            ("one leader", Some(node(0, [(false, 400), (true, 500)])), 910),
            ("a follower has applied what is in flight", Some(node(0, [(false, 410), (true, 500)])), 910),
            ("no leader", Some(node(0, [(false, 400), (false, 500)])), 910),
            ("two leaders", Some(node(0, [(true, 400), (true, 500)])), 910),
            ("a leader of an earlier release", Some(usage(500, 0)), 910),
            ("a silent leader", None, 900),
            ("a sealed leader", Some(node(0, [(false, 400), (true, 0)])), 410),
        ] {
            let (mut coordinator, now) = (QuotaCoordinator::default(), Duration::from_secs(100));
            coordinator.record(NodeId(1), node(10, [(true, 400), (false, 490)]), now);
            coordinator.refresh(second.map(|reply| (NodeId(2), reply)).as_slice(), NodeId(1), now, now);
            assert_eq!(coordinator.total(now), want, "{case}");
        }
    }

    #[test]
    fn an_unconfirmed_grant_expires() {
        let (mut coordinator, now) = (QuotaCoordinator::default(), Duration::from_secs(100));
        coordinator.grant(&quota_request(1, 1, 600), now, false);
        assert_eq!([0, 1, 2].map(|s| coordinator.total(now + Duration::from_secs(s))), [600, 600, 0]);
    }
}
