//! Announces this node's address, release and roles to the cluster, at every start and whenever meta's record differs.
//!
//! *Invariants:*
//! - A starting node that is no longer a member exits with the reason. It would otherwise wait for a leader for ever.
//! - A single-node cluster exits if its `join` addresses belong to another cluster, which would never see its writes.
//! - A node that is removed while running keeps running, because groups may need its vote to change their membership.
//! - A node whose release is older than the cluster's protocol level exits.
//! - A node whose new name is taken keeps running under its old name.
//!
//! *Not here:* joining (`joining`), what follows a removal (`removal`), applying an announcement (`meta::state`).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::SetOnce;

use super::bootstrap::JoinList;
use super::identity::NodeIdentity;
use super::removal::{self, REJOIN_HINT};
use super::{joining, old_cluster, startup};
use metrolith_catalog::meta::capacity::with_head_bytes;
use metrolith_catalog::meta::credentials::with_credentials;
use metrolith_catalog::meta::roles::with_roles;
use metrolith_catalog::meta::{self, Command, JoinDetails, MetaReply, NodeStatus, Refusal, State, admission, protocol};
use metrolith_config::LiveConfig;
use metrolith_formats::proto::v1::JoinRequest;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Delay after a rejected announcement, which an operator has to resolve.
const REJECTION_BACKOFF: Duration = Duration::from_secs(60);

/// How long to wait for meta before contacting other nodes directly. Meta may have no majority until the other nodes
/// learn this node's new address.
const META_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Announcer {
    /// Provides the node's name, zone and `join` addresses.
    pub config: LiveConfig,
    /// The advertised gRPC address.
    pub address: String,
    pub meta: meta::Client,
    pub me: NodeIdentity,
    /// Set to the reason once the node must exit.
    pub rejection_reason: Arc<SetOnce<String>>,
    /// Set once the cluster has removed the running node.
    pub removed: Arc<SetOnce<()>>,
}

impl Announcer {
    /// Runs until dropped.
    pub(super) async fn run(self) {
        let reason = self.announce_until_rejected().await;
        // If the cell is set, the node is exiting already.
        let _ = self.rejection_reason.set(reason);
        std::future::pending().await
    }

    /// Keeps meta's record of this node current. Returns the reason if the node must exit.
    async fn announce_until_rejected(&self) -> String {
        let mut views = self.meta.views.clone();
        if !views.current().has_node(self.me.node()) {
            // A node that has just joined appears in its own view shortly.
            let _ = tokio::time::timeout(META_TIMEOUT, views.changed()).await;
        }
        let mut has_announced = false;
        loop {
            let state = views.current();
            if let Err(too_old) = admission::check_level(&state, &protocol::announced_version()) {
                return too_old.message;
            }
            if let Err(reason) = old_cluster::check_stopped(&self.meta.peers, &state, self.me.node()).await {
                return reason;
            }
            if has_announced && self.is_up_to_date(&state) {
                let status = state.nodes.get(&self.me.node()).map(|node| node.status);
                tokio::select! {
                    changed = views.changed() => match changed {
                        Some(_) => continue,
                        None => return std::future::pending().await,
                    },
                    // A change of voters can look the same, so the announcement decides.
                    () = removal::until_unlisted(&self.meta), if status == Some(NodeStatus::Draining) => {}
                }
            }
            match self.announce(&state).await {
                Ok(true) => {
                    has_announced = true;
                    tracing::info!(address = self.address, "announced this node's address");
                    if let Some(mismatch) = self.cluster_mismatch(&state).await {
                        return mismatch;
                    }
                }
                Ok(false) => {}
                Err(reason) => return self.handle_rejection(reason, has_announced).await,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the reason why a starting node must exit. A running one must not, because groups may still need its vote.
    async fn handle_rejection(&self, reason: String, is_running: bool) -> String {
        let is_removed = reason == Refusal::UnknownNode(self.me.node()).to_string();
        if is_removed {
            removal::record(&self.config.data_dir).await;
        }
        if is_running {
            tracing::info!(reason, "the cluster has removed this node: it can be stopped");
            // Nothing else sets the cell.
            let _ = self.removed.set(());
            return std::future::pending().await;
        }
        match is_removed {
            true => removal::explain(&self.config, self.me.node()),
            false => format!("the cluster does not take this node back: {reason}. {REJOIN_HINT}"),
        }
    }

    fn version(&self, reached: u32) -> String {
        let version = with_head_bytes(protocol::announced_version_at(reached), self.config.head.max_memory_bytes.0);
        with_roles(with_credentials(version, &self.config), self.me.roles(self.config.role_set))
    }

    fn is_up_to_date(&self, state: &State) -> bool {
        let config = &self.config;
        let version = self.version(old_cluster::level_to_reach(state, self.me.node()));
        state.nodes.get(&self.me.node()).is_some_and(|node| {
            (&node.grpc, &node.http, &node.version) == (&self.address, &config.http.to_string(), &version)
                && (&node.name, &node.zone) == (&config.node_name, &config.zone)
        })
    }

    /// Returns whether the cluster recorded the announcement, or an error if it rejects this node permanently.
    async fn announce(&self, state: &State) -> Result<bool, String> {
        let join = JoinDetails {
            node: self.me.node(),
            cluster: state.cluster,
            name: self.config.node_name.clone(),
            zone: self.config.zone.clone(),
            grpc: self.address.clone(),
            http: self.config.http.to_string(),
            version: self.version(old_cluster::level_to_reach(state, self.me.node())),
            meta_replica: self.me.meta_replica().ok(),
            bucket: String::new(),
        };
        let limit = self.meta.deadline(META_TIMEOUT);
        let Ok(reply) = tokio::time::timeout(limit, self.meta.propose(Command::Join(join.clone()))).await else {
            return self.announce_via_peers(state).await;
        };
        match reply {
            Ok(MetaReply::Refused(refusal)) => {
                if self.meta.is_permanent_refusal(&refusal, self.me.node()).await {
                    return Err(refusal.to_string());
                }
                tracing::warn!(%refusal, "the cluster refused this node's name");
                let is_recorded = self.announce_with_old_name(join).await;
                tokio::time::sleep(REJECTION_BACKOFF).await;
                Ok(is_recorded)
            }
            Ok(_) => Ok(true),
            Err(e) => {
                tracing::debug!(error = %e, "cannot announce this node's address through meta");
                self.announce_via_peers(state).await
            }
        }
    }

    /// Announces under the old name, because another node has the new one. Returns whether that was recorded.
    async fn announce_with_old_name(&self, join: JoinDetails) -> bool {
        let state = self.meta.views.current();
        let Some(record) = state.nodes.get(&join.node) else { return false };
        let join = JoinDetails { name: record.name.clone(), ..join };
        matches!(self.meta.propose(Command::Join(join)).await, Ok(MetaReply::Joined { .. }))
    }

    /// Announces through other nodes. After its address has changed, this node cannot propose to meta itself: the
    /// leader still sends to the old address, so this node does not learn who leads.
    async fn announce_via_peers(&self, state: &State) -> Result<bool, String> {
        let addresses = state.nodes.values().filter(|node| node.id != self.me.node() && !node.grpc.is_empty());
        let addresses = addresses.map(|node| node.grpc.clone()).chain(self.others());
        match joining::announce(&self.meta.peers, addresses, &self.request()).await {
            Some(Err(refusal)) if refusal.cluster == self.me.cluster => Err(refusal.reason),
            // A different cluster may now use one of this cluster's old addresses.
            Some(Err(refusal)) => {
                tracing::warn!(refusal.reason, "cannot announce this node's address");
                Ok(false)
            }
            Some(Ok(())) => Ok(true),
            None => Ok(false),
        }
    }

    /// Returns an error message if this is a single-node cluster whose `join` addresses belong to another cluster.
    async fn cluster_mismatch(&self, state: &State) -> Option<String> {
        if state.nodes.len() > 1 || self.others().is_empty() {
            return None;
        }
        let refusal = joining::announce(&self.meta.peers, self.others().into_iter(), &self.request()).await?.err()?;
        let (own_cluster, join) = (&self.me.cluster, &self.config.join);
        let is_other_cluster = !refusal.cluster.is_empty() && refusal.cluster != *own_cluster;
        is_other_cluster.then(|| {
            let other_cluster = refusal.cluster;
            format!(
                "setting join: {join} belong to cluster {other_cluster}, but this node is alone in cluster {own_cluster}. \
                 To keep it separate, remove them from the setting. {REJOIN_HINT}"
            )
        })
    }

    /// The addresses in the `join` setting, except this node's.
    fn others(&self) -> Vec<String> {
        JoinList::parse(&self.config.join, &self.address).others
    }

    fn request(&self) -> JoinRequest {
        JoinRequest {
            node: self.me.node().0,
            cluster: self.me.cluster.clone(),
            meta_replica: self.me.meta_replica().map_or(0, |replica| replica.0),
            bucket: String::new(),
            // An old node may get this request, and must not raise the level of its running cluster.
            version: self.version(self.meta.views.current().protocol_level()),
            ..startup::request(&self.config, &self.address)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::{SimDisk, SystemClock};
    use metrolith_model::{Epoch, NodeId};
    use metrolith_raft::ReplicaId;
    use metrolith_raft::peers::Peers;
    use metrolith_raft::testing::{options, single_replica};

    #[tokio::test]
    async fn a_downgraded_member_exits_without_lowering_the_level() {
        let (host, ..) = single_replica(&SimDisk::new(1), options(1)).await.unwrap();
        let (group, views) = startup::start_meta(&host, None).await.unwrap();
        let (cluster, level) = (meta::ClusterId(uuid::Uuid::from_u128(1)), protocol::CURRENT + 1);
        let me = NodeIdentity::new(cluster.to_string(), NodeId(1), group.replica(), String::new());
        let (version, meta_replica) = (format!("9.0.0+level.{level}"), Some(group.replica()));
        let init = meta::Init {
            cluster,
            node: meta::Node { id: me.node(), name: "n".into(), version, meta_replica, ..meta::Node::default() },
            bucket: "memory://".into(),
            replication: 1,
            shards: 1,
            shard_replicas: vec![ReplicaId(1)],
            epoch: Epoch(1),
            tables: Vec::new(),
        };
        group.propose(Command::Init(init).encode()).await.unwrap();
        let clock = Arc::new(SystemClock::new());
        let meta = meta::Client { group, views: views.clone(), peers: Peers::default(), clock };
        let (config, rejection) = (LiveConfig::default(), Arc::new(SetOnce::new()));
        let announcer = Announcer {
            config,
            address: String::new(),
            meta,
            me,
            rejection_reason: rejection.clone(),
            removed: Arc::default(),
        };
        let running = tokio::time::timeout(Duration::from_secs(60), announcer.run());
        let error = startup::unless_failed(&host, &rejection, running).await.unwrap_err().to_string();
        assert!(error.ends_with(&format!("the cluster has reached {level}: upgrade this node")), "{error}");
        assert_eq!(views.current().protocol_level(), level);
        host.shutdown().await;
    }
}
