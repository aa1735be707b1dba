//! Cluster membership at start-up: a node bootstraps a cluster, joins one, or resumes as a member.
//!
//! *Terms:* the *identity* is the node's cluster, id and meta replica, stored in the data directory.
//!
//! *Flow:*
//! 1. `identify` reads the identity, or joins a cluster to obtain one.
//! 2. `start_meta` starts the local meta replica.
//! 3. A node without an identity runs `bootstrap_cluster` and `persist_identity`.
//! 4. `wait_until_member` waits for the node to appear in meta's state.
//!
//! *Invariants:* a joining node's id is on disk before any of its replicas exists. A restarting member needs no other
//! node to start, because its state is in its log.
//!
//! *Not here:* replicas of shards (`node::replicas`).

use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use tokio::net::TcpListener;
use tonic::transport::server::{Router, TcpIncoming};

use super::announce::HINT;
use super::bucket;
use super::founding::{self, Contacts};
use super::identity::Identity;
use super::{Refused, joining};
use crate::config::Config;
use crate::env::{Clock, Rng, SystemRng};
use crate::meta::{self, Answer, ClusterId, Command, Init, META, Views, protocol, rebuild};
use crate::model::NodeId;
use crate::peers::tls::Tls;
use crate::peers::{self, Peers};
use crate::proto::v1::JoinRequest;
use crate::raft::{Bootstrap, Group, Host, ReplicaId};
use crate::store::{self, Bucket, Tables};

/// The id of the node that bootstraps a cluster.
const FIRST: NodeId = NodeId(1);
/// Directory of the log and the snapshots, in the data directory.
pub const LOG: &str = "raft";
/// How often a joining node logs that it is still waiting.
const STILL_WAITING: Duration = Duration::from_secs(5);

/// The bound gRPC socket and its advertised address.
pub struct Door {
    listener: TcpListener,
    /// Authenticates connecting nodes.
    tls: Option<Tls>,
    /// The address advertised to other nodes.
    pub address: String,
}

impl Door {
    /// Binds the gRPC socket.
    pub async fn open(config: &Config, tls: Option<Tls>) -> anyhow::Result<Self> {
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
            told => told.to_owned(),
        };
        Ok(Self { listener, tls, address })
    }

    /// Duplicates the socket for a temporary server that stops before the main one starts.
    pub fn again(&self) -> std::io::Result<Self> {
        let listener = TcpListener::from_std(self.listener.as_fd().try_clone_to_owned()?.into())?;
        Ok(Self { listener, tls: self.tls.clone(), address: self.address.clone() })
    }

    /// Serves gRPC. Open connections outlive this future unless `is_temporary` is set.
    pub async fn serve(self, server: Router, for_now: bool) -> Result<(), tonic::transport::Error> {
        let incoming = TcpIncoming::from(self.listener).with_nodelay(Some(true));
        // A server with a shutdown signal closes its connections when dropped, even if the signal never fires.
        let told = std::future::pending::<()>;
        match (self.tls, for_now) {
            (None, false) => server.serve_with_incoming(incoming).await,
            (None, true) => server.serve_with_incoming_shutdown(incoming, told()).await,
            (Some(tls), false) => server.serve_with_incoming(tls.incoming(incoming)).await,
            (Some(tls), true) => server.serve_with_incoming_shutdown(tls.incoming(incoming), told()).await,
        }
    }
}

/// Returns this node's identity, joining the configured cluster first if necessary. `None` means that this node must
/// bootstrap a cluster.
pub async fn identify(config: &Config, peers: &Peers, door: &Door) -> anyhow::Result<Option<Identity>> {
    let known = Identity::read(&config.data_dir)?;
    let contacts = Contacts::of(&config.join, &door.address);
    let asking = match known {
        Some(known) if known.is_member() => return Ok(Some(known)),
        Some(asking) => asking,
        None if contacts.is_empty() => return Ok(None),
        // A joining node gets its id before it has a log, so this node was interrupted while bootstrapping.
        None if contacts.is_first() && config.data_dir.join(LOG).exists() => return Ok(None),
        None => {
            // Persist the replica id before sending it, so the cluster recognises a retry after a lost response.
            let replica = ReplicaId(SystemRng.next_u64().max(1));
            let asking = Identity::new(String::new(), NodeId(0), replica, config.bucket.clone());
            asking.write(&config.data_dir)?;
            asking
        }
    };
    if contacts.is_empty() {
        return Err(anyhow!("setting join: required, because this node has already started to join a cluster"));
    }
    let mut request = request(config, &door.address);
    request.meta_replica = asking.meta_replica()?.0;
    request.join.clone_from(&contacts.all);
    let joined = match contacts.is_first() {
        true => founding::join_or_found(peers, door, &contacts, &request).await?,
        false => Some(joining::join(peers, &contacts.others, &request).await?),
    };
    let Some(joined) = joined else {
        Identity::forget(&config.data_dir)?;
        return Ok(None);
    };
    joined.identity.write(&config.data_dir)?;
    for (node, address) in joined.nodes {
        peers.set_address(node, Some(address));
    }
    tracing::info!(node = joined.identity.node, cluster = joined.identity.cluster, "joined a cluster");
    Ok(Some(joined.identity))
}

/// Builds the join request that describes this node.
pub fn request(config: &Config, address: &str) -> JoinRequest {
    JoinRequest {
        name: config.node_name.clone(),
        zone: config.zone.clone(),
        grpc_address: address.to_owned(),
        http_address: config.http.to_string(),
        bucket: config.bucket.clone(),
        version: protocol::announced_version(),
        ..JoinRequest::default()
    }
}

/// The node's id before its log is opened.
pub fn node_of(identity: Option<&Identity>) -> NodeId {
    identity.map_or(FIRST, Identity::node)
}

/// Starts the local meta replica.
pub async fn start_meta(host: &Host, identity: Option<&Identity>) -> anyhow::Result<(Group, Views)> {
    let (machine, views) = meta::Machine::new();
    let replica = identity.map(Identity::meta_replica).transpose()?;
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
pub async fn make_cluster(
    config: &Config,
    door: &Door,
    meta: &Group,
    views: &Views,
    tables: &Tables,
) -> anyhow::Result<()> {
    if views.current().cluster.is_some() {
        return Ok(());
    }
    let restored = match rebuild::restore(tables).await {
        // An operator must investigate first.
        Err(e @ store::Error::Foreign { .. }) => return Err(Refused(e.to_string()).into()),
        restored => restored.context("look for tables in the bucket")?,
    };
    let found = restored.tables.len();
    let node = meta::Node {
        id: FIRST,
        name: config.node_name.clone(),
        zone: config.zone.clone(),
        grpc: door.address.clone(),
        http: config.http.to_string(),
        version: protocol::announced_version(),
        meta_replica: Some(meta.replica()),
        ..meta::Node::default()
    };
    let init = Init {
        cluster: ClusterId(uuid::Uuid::new_v4()),
        node,
        bucket: config.bucket.clone(),
        replication: config.replication,
        shards: config.shards,
        shard_replicas: (0..config.shards).map(|_| ReplicaId(SystemRng.next_u64().max(1))).collect(),
        epoch: restored.epoch,
        tables: restored.tables,
    };
    let applied = meta.propose(Command::Init(init).encode()).await.context("create the cluster")?;
    match Answer::decode(&applied.reply)? {
        Answer::Refused(refusal) => Err(anyhow!("create the cluster: {refusal}")),
        _ => {
            tracing::info!(shards = config.shards, tables = found, "created a single-node cluster");
            Ok(())
        }
    }
}

/// Claims the bucket, then writes the identity of a node that bootstrapped its cluster, now or in an earlier release.
pub async fn remember(config: &Config, bucket: &Bucket, meta: &Group, views: &Views) -> anyhow::Result<Identity> {
    let state = views.current();
    let cluster = state.cluster.context("BUG: a cluster without an id")?.to_string();
    bucket::keep(bucket, &cluster, true).await?;
    let url = if state.bucket.is_empty() { config.bucket.clone() } else { state.bucket.clone() };
    let me = Identity::new(cluster, FIRST, meta.replica(), url);
    me.write(&config.data_dir)?;
    Ok(me)
}

/// Sets the identity that this node presents to its peers.
pub fn introduce(peers: &Peers, me: &Identity) {
    peers.identify(peers::Identity { cluster: me.cluster.clone(), node: me.node() });
}

/// Waits until this node appears in its local view of meta.
pub async fn enter(meta: &meta::Client, me: &Identity, clock: &Arc<dyn Clock>) -> anyhow::Result<()> {
    let mut views = meta.views.clone();
    let mut said = clock.monotonic();
    loop {
        let state = views.current();
        if state.nodes.contains_key(&me.node()) {
            return Ok(());
        }
        // Ids are sequential and a node is listed as soon as it has one, so this node was removed.
        if state.next_node > me.node().0 {
            let why = format!("the cluster does not take this node back: node {} was removed. {HINT}", me.node());
            return Err(Refused(why).into());
        }
        if clock.monotonic().saturating_sub(said) >= STILL_WAITING {
            said = clock.monotonic();
            tracing::info!("waiting for the cluster's state from its leader");
        }
        if let Ok(None) = tokio::time::timeout(STILL_WAITING, views.changed()).await {
            return Err(anyhow!("meta stopped"));
        }
    }
}

/// Copies address changes from meta to the peer table. A removed node keeps its address, because it must still learn of
/// the removal and transfer leadership. An address announced directly is kept until meta's record of it changes: if all
/// nodes have moved, meta's addresses are outdated.
pub async fn follow_addresses(peers: Peers, mut views: Views) {
    let mut known = BTreeMap::new();
    loop {
        for node in views.current().nodes.values() {
            if known.insert(node.id, node.grpc.clone()).as_ref() != Some(&node.grpc) {
                peers.set_address(node.id, Some(node.grpc.clone()).filter(|address| !address.is_empty()));
            }
        }
        if views.changed().await.is_none() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_that_joins_says_where_it_can_be_reached() {
        let mut config = Config { grpc: "0.0.0.0:0".parse().unwrap(), ..Config::default() };
        assert!(Door::open(&config, None).await.unwrap().address.starts_with("0.0.0.0:"), "fine without join");
        config.join = "n0:9095".to_owned();
        let error = Door::open(&config, None).await.err().unwrap().to_string();
        assert!(error.starts_with("setting grpc_advertise: other nodes cannot reach 0.0.0.0:"), "{error}");
        config.grpc_advertise = "n1:9095".to_owned();
        assert_eq!(Door::open(&config, None).await.unwrap().address, "n1:9095");
    }
}
