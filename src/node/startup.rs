//! Cluster membership at start-up: a node bootstraps a cluster, joins one, or resumes as a member.
//!
//! *Terms:*
//! - *identity*: the node's cluster, id and meta replica, stored in the data directory. It is *provisional* until the
//!   cluster has assigned the id.
//! - *join list*: the addresses in the setting `join`. The first node in the list bootstraps the cluster if none
//!   exists.
//!
//! *Flow:*
//! 1. `identify` reads the identity, or joins a cluster to obtain one.
//! 2. `start_meta` starts the local meta replica.
//! 3. A node without an identity runs `bootstrap_cluster` and `persist_identity`.
//! 4. `wait_until_member` waits for the node to appear in meta's state, and for an old cluster to be opened.
//!
//! *Invariants:* a joining node's id is on disk before any of its replicas exists. A restarting member needs no other
//! node for these steps, because its state is in its log, unless its cluster is old (`old_cluster`).
//!
//! *Not here:* replicas of shards (`node::replicas`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures::stream::{BoxStream, StreamExt};
use tokio::net::TcpListener;
use tokio::sync::SetOnce;
use tokio::time::Instant;
use tonic::transport::server::{Router, TcpIncoming};

use super::bootstrap::{self, JoinList};
use super::identity::NodeIdentity;
use super::{PermanentFailure, amnesia, bucket, joining, old_cluster, removal, trust};
use metrolith_api::http::StartupRouter;
use metrolith_catalog::meta::amendment::Amendment;
use metrolith_catalog::meta::capacity::with_head_bytes;
use metrolith_catalog::meta::credentials::with_credentials;
use metrolith_catalog::meta::{self, ClusterId, Command, Init, META, MetaReply, Views, protocol, rebuild};
use metrolith_catalog::store::catalog::TableSchema;
use metrolith_catalog::store::{self, Bucket, Tables};
use metrolith_config::Config;
use metrolith_env::machine::{self, Machine};
use metrolith_env::{Rng, SystemDisk, SystemRng};
use metrolith_formats::proto::v1::JoinRequest;
use metrolith_model::NodeId;
use metrolith_raft::peers::tls::{PeerConnection, Tls};
use metrolith_raft::peers::{self, Peers};
use metrolith_raft::{Bootstrap, Group, Host, ReplicaId};
use metrolith_recovery::versions;
use metrolith_storage::block::Scratch;

/// The id of the node that bootstraps a cluster.
const FIRST_NODE_ID: NodeId = NodeId(1);
/// Directory of the log and the snapshots, in the data directory.
pub(super) const RAFT_DIR: &str = "raft";
/// How often a starting node logs that it is still waiting.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

enum Listener {
    Tcp(TcpListener),
    Simulated(&'static dyn Machine, SocketAddr),
}

/// The bound gRPC socket and its advertised address.
pub(super) struct GrpcSocket {
    listener: Listener,
    /// Authenticates connecting nodes.
    tls: Tls,
    /// The address advertised to other nodes.
    pub address: String,
}

impl GrpcSocket {
    /// Binds the gRPC socket.
    pub(super) async fn open(config: &Config, tls: Tls) -> anyhow::Result<Self> {
        if let Some(machine) = machine::current() {
            return Ok(Self {
                listener: Listener::Simulated(machine, config.grpc),
                tls,
                address: config.grpc.to_string(),
            });
        }
        let listener = TcpListener::bind(config.grpc).await;
        let listener = listener.with_context(|| format!("listen on {} (setting grpc)", config.grpc))?;
        let bound = listener.local_addr()?;
        let address = match config.grpc_advertise.as_str() {
            "" if bound.ip().is_unspecified() && !config.join.is_empty() => {
                return Err(anyhow!(
                    "setting grpc_advertise: other nodes cannot reach {bound}, set a routable address"
                ));
            }
            "" => bound.to_string(),
            advertised => advertised.to_owned(),
        };
        Ok(Self { listener: Listener::Tcp(listener), tls, address })
    }

    /// Duplicates the socket for a temporary server that stops before the main one starts.
    pub(super) fn try_clone(&self) -> std::io::Result<Self> {
        let listener = match &self.listener {
            Listener::Tcp(tcp) => Listener::Tcp(TcpListener::from_std(tcp.as_fd().try_clone_to_owned()?.into())?),
            Listener::Simulated(machine, address) => Listener::Simulated(*machine, *address),
        };
        Ok(Self { listener, tls: self.tls.clone(), address: self.address.clone() })
    }

    /// Serves gRPC. Open connections outlive this future unless `is_temporary` is set.
    pub(super) async fn serve(self, server: Router, is_temporary: bool) -> Result<(), tonic::transport::Error> {
        let accept = |tcp: TcpListener| TcpIncoming::from(tcp).with_nodelay(Some(true));
        // One type for both kinds of connection, because tonic compiles its server once per type.
        let incoming: BoxStream<'static, std::io::Result<PeerConnection>> = match self.listener {
            Listener::Tcp(tcp) => self.tls.incoming(accept(tcp)).boxed(),
            Listener::Simulated(machine, address) => {
                machine.listen(address).map(PeerConnection::simulated).map(Ok).boxed()
            }
        };
        peers::serve(server, incoming, is_temporary).await
    }
}

/// Returns this node's identity, joining the configured cluster first if necessary. `None` means that this node must
/// bootstrap a cluster.
pub(super) async fn identify(
    config: &Config,
    peers: &Peers,
    socket: &GrpcSocket,
) -> anyhow::Result<Option<NodeIdentity>> {
    if config.read_only {
        return Ok(None);
    }
    amnesia::refuse_marked(&config.data_dir)?;
    super::stateless::discard_membership(&config.data_dir)?;
    let stored = NodeIdentity::read(&config.data_dir)?;
    let join_list = JoinList::parse(&config.join, &socket.address);
    let is_stateless = config.role_set.is_stateless();
    if is_stateless && stored.is_some() {
        let hint = "drain and remove it, then start it with an empty data directory";
        tracing::warn!(hint, "setting roles: this node keeps the role ingest, with which it joined");
    }
    let provisional = match stored {
        Some(stored) if stored.is_member() => return Ok(Some(stored)),
        Some(provisional) => provisional,
        None if is_stateless && (join_list.is_empty() || join_list.is_first()) => {
            let reason = "setting roles: a node without ingest cannot create a cluster: set join to other nodes";
            bail!(PermanentFailure(reason.to_owned()));
        }
        // The next start would discard this log.
        None if is_stateless && config.data_dir.join(RAFT_DIR).exists() => {
            let reason = "setting roles: data_dir has the log of a node with ingest: start with an empty directory";
            bail!(PermanentFailure(reason.to_owned()));
        }
        None if join_list.is_empty() => return Ok(None),
        // A log without an identity means an interrupted bootstrap, because a joining node writes its identity first.
        None if join_list.is_first() && config.data_dir.join(RAFT_DIR).exists() => return Ok(None),
        None => {
            // Persist the replica id before sending it, so the cluster recognises a retry after a lost response.
            let replica = ReplicaId(SystemRng.next_u64().max(1));
            let mut provisional = NodeIdentity::new(String::new(), NodeId(0), replica, config.bucket.clone());
            provisional.is_stateless = is_stateless;
            provisional.write(&config.data_dir)?;
            provisional
        }
    };
    if join_list.is_empty() {
        return Err(anyhow!("setting join: required, because this node has already started to join a cluster"));
    }
    let mut request = request(config, &socket.address);
    request.meta_replica = provisional.meta_replica()?.0;
    request.join.clone_from(&join_list.all);
    request.version = meta::roles::with_roles(first_version(config), provisional.roles(config.role_set));
    let joined = match join_list.is_first() {
        true => bootstrap::join_or_await_bootstrap(peers, socket, &join_list, &request).await?,
        false => Some(joining::join(peers, &join_list.others, &request).await?),
    };
    let Some(mut joined) = joined else {
        NodeIdentity::remove(&config.data_dir)?;
        return Ok(None);
    };
    if joined.allows_plain {
        trust::join_unsealed(config, &peers.tls()).await?;
    }
    joined.identity.is_stateless = provisional.is_stateless;
    joined.identity.write(&config.data_dir)?;
    for (node, address) in joined.nodes {
        peers.set_address(node, Some(address));
    }
    tracing::info!(node = joined.identity.node, cluster = joined.identity.cluster, "joined a cluster");
    Ok(Some(joined.identity))
}

/// The version that a node announces before it knows the level of its cluster.
fn first_version(config: &Config) -> String {
    with_credentials(with_head_bytes(protocol::announced_version(), config.head.max_memory_bytes.0), config)
}

/// Builds the join request that describes this node, except for its version.
pub(super) fn request(config: &Config, address: &str) -> JoinRequest {
    JoinRequest {
        name: config.node_name.clone(),
        zone: config.zone.clone(),
        grpc_address: address.to_owned(),
        http_address: config.http.to_string(),
        bucket: config.bucket.clone(),
        is_open: config.web_config_file.is_empty(),
        ..JoinRequest::default()
    }
}

/// The id to open the log with. A node without an identity bootstraps the cluster, so it gets the first id.
pub(super) fn node_of(identity: Option<&NodeIdentity>) -> NodeId {
    identity.map_or(FIRST_NODE_ID, NodeIdentity::node)
}

/// Starts the local meta replica.
pub(super) async fn start_meta(host: &Host, identity: Option<&NodeIdentity>) -> anyhow::Result<(Group, Views)> {
    let (machine, views) = meta::MetaMachine::new();
    let replica = identity.map(NodeIdentity::meta_replica).transpose()?;
    let bootstrap = match (replica, host.stored_replica(META)) {
        (None, _) => Bootstrap::SingleVoter,
        (Some(replica), None) => Bootstrap::Joining { replica },
        (Some(replica), Some(stored)) if replica == stored => Bootstrap::Resume,
        // The replica would wait for ever, because no leader has it as a member.
        _ => bail!("the log in the data directory belongs to another node: start with an empty data directory"),
    };
    let group = host.start_group(META, Box::new(machine), bootstrap).await.context("start meta")?;
    Ok((group, views))
}

/// Bootstraps a single-node cluster with the tables already in the bucket. Does nothing if the cluster exists.
pub(super) async fn bootstrap_cluster(
    config: &Config,
    address: &str,
    meta: &Group,
    views: &Views,
    tables: &Tables,
) -> anyhow::Result<()> {
    if views.current().cluster.is_some() {
        return Ok(());
    }
    let first_epoch = match config.read_only {
        true => super::read_only::EPOCH,
        false => {
            versions::prepare_take_over(tables.bucket()).await.context("look through the archive in the bucket")?
        }
    };
    let restored = match rebuild::restore(tables, TableSchema::newest().version).await {
        // An operator must investigate first.
        Err(e @ store::Error::Foreign { .. }) => return Err(PermanentFailure(e.to_string()).into()),
        restored => restored.context("look for tables in the bucket")?,
    };
    let drill = meta::drill::founding_entry(tables.bucket(), &views.current()).await;
    if let Some(entry) = drill.context("look for the mark of a drill in the bucket")? {
        meta.propose(entry).await.context("record whether the cluster is a drill")?;
    }
    let listed = JoinList::parse(&config.join, address).node_count();
    if let Some(entry) = meta::founding::first_entry(listed, config.replication | 1, &views.current()) {
        meta.propose(entry).await.context("record how many nodes the new cluster waits for")?;
    }
    let table_count = restored.tables.len();
    let node = meta::Node {
        id: FIRST_NODE_ID,
        name: config.node_name.clone(),
        zone: config.zone.clone(),
        grpc: address.to_owned(),
        http: config.http.to_string(),
        version: first_version(config),
        meta_replica: Some(meta.replica()),
        ..meta::Node::default()
    };
    let init = Init {
        cluster: ClusterId(
            uuid::Builder::from_random_bytes(std::array::from_fn(|_| SystemRng.next_u64() as u8)).into_uuid(),
        ),
        node,
        bucket: config.bucket.clone(),
        // Groups have an odd number of voters.
        replication: config.replication | 1,
        shards: config.shards,
        shard_replicas: (0..config.shards).map(|_| ReplicaId(SystemRng.next_u64().max(1))).collect(),
        epoch: restored.epoch.max(first_epoch),
        tables: restored.tables,
    };
    let entry = match config.small_tenant_series {
        0 => Command::Init(init).encode(),
        _ => Amendment::InitAtHome(Box::new(init)).encode(),
    };
    let applied = meta.propose(entry).await.context("create the cluster")?;
    match MetaReply::decode(&applied.reply)? {
        MetaReply::Refused(refusal) => Err(anyhow!("create the cluster: {refusal}")),
        _ => {
            tracing::info!(shards = config.shards, tables = table_count, "created a single-node cluster");
            Ok(())
        }
    }
}

/// Claims the bucket, then writes the identity of a node that bootstrapped its cluster, now or in an earlier release.
pub(super) async fn persist_identity(
    config: &Config,
    bucket: &Bucket,
    meta: &Group,
    views: &Views,
) -> anyhow::Result<NodeIdentity> {
    let me = first_identity(config, meta, views)?;
    if !config.read_only {
        bucket::succeed(bucket, &me.cluster).await?;
        me.write(&config.data_dir)?;
    }
    Ok(me)
}

pub(super) fn first_identity(config: &Config, meta: &Group, views: &Views) -> anyhow::Result<NodeIdentity> {
    let state = views.current();
    let cluster = state.cluster.context("BUG: a cluster without an id")?.to_string();
    let url = if state.bucket.is_empty() { config.bucket.clone() } else { state.bucket.clone() };
    Ok(NodeIdentity::new(cluster, FIRST_NODE_ID, meta.replica(), url))
}

/// Sets the identity that this node presents to its peers.
pub(super) fn set_peer_identity(peers: &Peers, me: &NodeIdentity) {
    peers.identify(peers::Identity { cluster: me.cluster.clone(), node: me.node() });
}

/// Waits until this node appears in its local view of meta, at a protocol level at which its roles can run.
pub(super) async fn wait_until_member(
    config: &Config,
    meta: &meta::Client,
    me: &NodeIdentity,
    router: &StartupRouter,
) -> anyhow::Result<()> {
    let clock = &meta.clock;
    let mut views = meta.views.clone();
    let mut logged_at = clock.monotonic();
    loop {
        let state = views.current();
        let is_member = state.nodes.contains_key(&me.node());
        if is_member && state.protocol_level() >= protocol::OLDEST {
            router.set_progress(None);
            return Ok(());
        }
        let awaited = is_member.then(|| old_cluster::describe_wait(&state, me.node()));
        router.set_progress(awaited.clone());
        // Ids are sequential and a node is listed as soon as it has one, so this node was removed.
        if !is_member && state.next_node > me.node().0 {
            removal::record(&config.data_dir).await;
            return Err(PermanentFailure(removal::explain(config, me.node())).into());
        }
        if clock.monotonic().saturating_sub(logged_at) >= WAIT_LOG_INTERVAL {
            logged_at = clock.monotonic();
            if let Some(awaited) = awaited {
                tracing::info!("{awaited}");
            } else {
                let hint = "a single node that lost raft/ has no leader: restore it from its bucket (docs/backup.md)";
                tracing::info!(hint, "waiting for the cluster's state from its leader");
            }
        }
        if let Ok(None) = tokio::time::timeout(WAIT_LOG_INTERVAL, views.changed()).await {
            return Err(anyhow!("meta stopped"));
        }
    }
}

/// Copies address changes from meta to the peer table. A removed node keeps its address, because it must still learn of
/// the removal and transfer leadership. Only changes are copied, so an outdated address in meta does not overwrite one
/// that a node announced directly. Meta's addresses are outdated when all nodes have moved at once.
pub(super) async fn sync_addresses(peers: Peers, mut views: Views, me: NodeId) {
    let (mut known, mut previous) = (BTreeMap::new(), views.current());
    loop {
        let state = views.current();
        old_cluster::keep_out(&peers, &state, me);
        // Stateless nodes lead nothing, and an autoscaler removes any number of them.
        for node in previous.nodes.values().filter(|node| !state.nodes.contains_key(&node.id) && node.is_stateless()) {
            known.remove(&node.id);
            peers.set_address(node.id, None);
        }
        for node in state.nodes.values() {
            if known.insert(node.id, node.grpc.clone()).as_ref() != Some(&node.grpc) {
                peers.set_address(node.id, Some(node.grpc.clone()).filter(|address| !address.is_empty()));
            }
        }
        previous = state;
        if views.changed().await.is_none() {
            return;
        }
    }
}

/// Awaits a step of start-up that waits for the cluster. Fails if the cluster rejects the node, or if the node's log or
/// one of its groups fails, because the step would then never end.
pub(super) async fn unless_failed<T>(
    host: &Host,
    rejection_reason: &SetOnce<String>,
    step: impl Future<Output = T>,
) -> anyhow::Result<T> {
    tokio::select! {
        output = step => Ok(output),
        reason = rejection_reason.wait() => Err(PermanentFailure(reason.clone()).into()),
        reason = host.fatal() => Err(anyhow!("catch up with the cluster: {reason}")),
    }
}

/// Awaits `restore`, and tells clients and the log how many of the stored replicas run.
pub(super) async fn with_progress<T>(host: &Host, router: &StartupRouter, restore: impl Future<Output = T>) -> T {
    let (mut restore, mut logged_at) = (std::pin::pin!(restore), Instant::now());
    loop {
        if let Ok(output) = tokio::time::timeout(PROGRESS_INTERVAL, &mut restore).await {
            router.set_progress(None);
            return output;
        }
        let progress = format!("{} of {} replicas are restored", host.groups().len(), host.stored_groups().len());
        if logged_at.elapsed() >= WAIT_LOG_INTERVAL {
            logged_at = Instant::now();
            tracing::info!("{progress}");
        }
        router.set_progress(Some(progress));
    }
}

/// Opens the directory of the compactor's temporary files.
pub(super) fn open_scratch(config: &Config) -> anyhow::Result<Scratch> {
    let dir = config.data_dir.join("scratch");
    Scratch::open(Arc::new(SystemDisk), dir.clone()).with_context(|| format!("remove the files in {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::SimDisk;
    use metrolith_raft::testing::{options, payload, single_replica};

    #[tokio::test]
    async fn a_failed_log_ends_the_wait_for_the_cluster() {
        let (disk, no_rejection) = (SimDisk::new(1), SetOnce::new());
        let (host, group, _) = single_replica(&disk, options(1)).await.unwrap();
        assert_eq!(unless_failed(&host, &no_rejection, async { 7 }).await.unwrap(), 7);
        disk.set_failing_syncs(true);
        group.propose(payload(0)).await.unwrap_err();
        let error = unless_failed(&host, &no_rejection, std::future::pending::<()>()).await.unwrap_err().to_string();
        assert_eq!(error, "catch up with the cluster: raft stopped: write log in /node1/log: sync: simulated EIO");
        host.shutdown().await;
    }

    #[tokio::test]
    async fn a_joining_node_must_advertise_a_reachable_address() {
        let mut config = Config { grpc: "0.0.0.0:0".parse().unwrap(), ..Config::default() };
        assert!(
            GrpcSocket::open(&config, Tls::default()).await.unwrap().address.starts_with("0.0.0.0:"),
            "fine without join"
        );
        config.join = "n0:9095".to_owned();
        let error = GrpcSocket::open(&config, Tls::default()).await.err().unwrap().to_string();
        assert!(error.starts_with("setting grpc_advertise: other nodes cannot reach 0.0.0.0:"), "{error}");
        config.grpc_advertise = "n1:9095".to_owned();
        assert_eq!(GrpcSocket::open(&config, Tls::default()).await.unwrap().address, "n1:9095");
    }
}
