//! Three nodes with several groups in simulated time: batched read indexes, failover, and a slow follower.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use http_body_util::BodyExt;
use tonic::body::Body;
use tonic::codegen::{StdError, http};

use super::slow::SlowDisk;
use super::*;
use crate::peers::Peers;
use crate::peers::simulated_grpc as grpc;
use metrolith_formats::proto::v1::{ExchangeRequest, ExchangeResponse, RequestPayload, ResponsePayload};

/// The running nodes, and a count of replica status requests.
#[derive(Default)]
pub(super) struct TestNetwork {
    pub(super) hosts: Mutex<BTreeMap<NodeId, Host>>,
    pub(super) round_trip: Mutex<Duration>,
    /// A node whose incoming Raft messages are delayed, and the delay.
    slow_node: Mutex<Option<(NodeId, Duration)>>,
    status_requests: AtomicU64,
}

impl TestNetwork {
    /// Serves Raft messages and replica statuses. Any other request fails, in particular a read index of one group.
    async fn call(self: Arc<Self>, to: NodeId, request: http::Request<Body>) -> Result<http::Response<Body>, StdError> {
        let is_exchange = request.uri().path() == grpc::EXCHANGE;
        let exchange_request = grpc::decode::<ExchangeRequest>(&request.into_body().collect().await?.to_bytes());
        let host = self.hosts.lock().get(&to).cloned().ok_or("the node is down")?;
        let reply = match exchange_request.filter(|_| is_exchange).and_then(|exchange_request| exchange_request.payload)
        {
            Some(RequestPayload::Raft(message)) => {
                let delay = self.slow_node.lock().filter(|(node, _)| *node == to).map(|(_, delay)| delay);
                let round_trip = *self.round_trip.lock();
                tokio::time::sleep(delay.unwrap_or(round_trip)).await;
                ResponsePayload::Raft(host.deliver(message).await?)
            }
            Some(RequestPayload::Statuses(request)) => {
                self.status_requests.fetch_add(1, Ordering::Relaxed);
                ResponsePayload::Statuses(host.replica_statuses(request.groups.into_iter().map(GroupId)))
            }
            _ => return Err("unexpected request".into()),
        };
        Ok(grpc::response(&ExchangeResponse { payload: Some(reply), ..ExchangeResponse::default() }))
    }

    pub(super) fn peers(self: &Arc<Self>) -> Peers {
        let network = Arc::clone(self);
        Peers::simulated(Arc::new(move |to, request| Arc::clone(&network).call(to, request).boxed()))
    }
}

const GROUPS: [GroupId; 3] = [GroupId(7), GroupId(8), GroupId(9)];

struct Cluster {
    network: Arc<TestNetwork>,
    /// The replicas of all groups, by node.
    groups: BTreeMap<u64, Vec<(Group, Journal)>>,
}

impl Cluster {
    /// Starts three nodes. After the first election, only node 1 ever reaches its election timeout.
    async fn start() -> Self {
        let (network, mut groups) = (Arc::new(TestNetwork::default()), BTreeMap::new());
        for node in 1..=3 {
            let election_ms = if node == 1 { (150, 300) } else { (3_600_000, 3_600_001) };
            let options = HostOptions { election_ms, ..options(node) };
            let disk = Arc::new(SlowDisk(SimDisk::new(node), Duration::from_millis(1)));
            let rng = Arc::new(SeededRng::new(node));
            let router = Arc::new(Router::over(network.peers()));
            let host = Host::open_with_router(options, disk, clock(), rng, metrics(), router).await.unwrap();
            network.hosts.lock().insert(NodeId(node), host.clone());
            let started = GROUPS.map(|group| {
                let host = host.clone();
                let members = (1..=3).map(|n| (ReplicaId(100 + n), Peer { node: NodeId(n) })).collect();
                async move {
                    let (journal, bootstrap) =
                        (Journal::default(), Bootstrap::Members { replica: ReplicaId(100 + node), members });
                    (host.start_group(group, Box::new(journal.clone()), bootstrap).await.unwrap(), journal)
                }
            });
            groups.insert(node, join_all(started).await);
        }
        Self { network, groups }
    }

    /// Transfers leadership until `node` leads all groups.
    async fn transfer_leadership_to(&self, node: u64) {
        for (at, (group, _)) in self.groups[&node].iter().enumerate() {
            while group.propose(payload(0)).await.is_err() {
                for replicas in self.groups.values().filter(|replicas| replicas[at].0.is_leader()) {
                    replicas[at].0.transfer_leader(ReplicaId(100 + node)).await.unwrap();
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }

    /// Waits until all replicas have the same applied index, since a lagging replica would get no votes.
    async fn converged(&self) {
        for at in 0..GROUPS.len() {
            let applied =
                || self.groups.values().map(|replicas| replicas[at].0.applied_index()).collect::<BTreeSet<_>>();
            while applied().len() > 1 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }

    async fn stop(self) {
        let hosts = std::mem::take(&mut *self.network.hosts.lock());
        join_all(hosts.values().map(Host::shutdown)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn batched_read_sees_acknowledged_entries_with_one_request_per_peer() {
    let cluster = Cluster::start().await;
    cluster.transfer_leadership_to(1).await;
    for n in 1..20 {
        let at = n % GROUPS.len();
        cluster.groups[&1][at].0.propose(payload(n)).await.unwrap();
        for replicas in cluster.groups.values() {
            let before = cluster.network.status_requests.load(Ordering::Relaxed);
            let groups: Vec<&Group> = replicas.iter().map(|(group, _)| group).collect();
            let statuses = ReplicaStatuses::fetch(&groups).await;
            for group in &groups {
                group.read_index_from(&statuses).await.unwrap();
            }
            assert!(replicas[at].1.entries().contains(&payload(n)), "entry {n} was acknowledged and is not seen");
            // The second peer may not be contacted if the first completes the majority.
            assert!(cluster.network.status_requests.load(Ordering::Relaxed) - before <= 2);
        }
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn forced_election_replaces_a_dead_leader() {
    let cluster = Cluster::start().await;
    cluster.transfer_leadership_to(1).await;
    cluster.converged().await;
    let old_leader = cluster.network.hosts.lock().remove(&NodeId(1)).unwrap();
    old_leader.shutdown().await;
    let mut cluster = cluster;
    cluster.groups.remove(&1);
    for (group, _) in &cluster.groups[&2] {
        group.force_election().await.unwrap();
    }
    tokio::time::timeout(Duration::from_secs(60), cluster.transfer_leadership_to(2))
        .await
        .expect("node 2 must take over");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn slow_follower_blocks_only_one_purge() {
    let cluster = Cluster::start().await;
    cluster.transfer_leadership_to(1).await;
    cluster.converged().await;
    *cluster.network.slow_node.lock() = Some((NodeId(3), Duration::from_millis(100)));
    // Only one entry fits in a message, so the follower needs ten seconds for a hundred.
    let (group, _) = &cluster.groups[&1][0];
    for _ in (0..600).take_while(|_| group.applied_index() < cluster.groups[&3][0].0.applied_index() + 100) {
        group.propose(Bytes::from(vec![b'.'; 600 << 10])).await.unwrap();
    }
    let first = group.release_log().await.unwrap();
    assert!(
        group.inner.log.state.lock().purged.is_none_or(|purged| purged.index() < first),
        "the follower has until the next purge"
    );
    let covered = group.release_log().await.unwrap();
    assert!(cluster.groups[&3][0].0.applied_index() < covered, "the follower is not slow");
    assert_eq!(group.inner.log.state.lock().purged.map(|purged| purged.index()), Some(covered));
    cluster.stop().await;
}
