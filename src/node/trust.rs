//! Decides when this node accepts other nodes that do not authenticate.
//!
//! *Terms:* a node's *credentials* are its secret or its certificates. A node is *sealed* once it requires them of all.
//!
//! *Flow:* a running cluster gets a secret by a rolling restart. A restarted node announces that it has the secret, and
//! goes on talking to the others in plain text. Each seals itself when all members have announced it.
//!
//! *Invariants:* where clients must authenticate, a node without credentials starts only alone, and sealed. A sealed
//! node stays so at its next start, when its view of the members may be old. A new node is sealed unless a member that
//! has authenticated says otherwise.
//!
//! *Not here:* connections and credentials (`peers::tls`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use prometheus_client::registry::Registry;

use super::identity::NodeIdentity;
use metrolith_api::http::WebConfig;
use metrolith_catalog::meta::{self, State};
use metrolith_config::Config;
use metrolith_env::{Clock, StateFile};
use metrolith_raft::Group;
use metrolith_raft::peers::tls::Tls;

/// An empty file in the data directory of a sealed node.
const SEAL: &str = "sealed";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const HOW_TO_SET_A_SECRET: &str = "create a secret with `openssl rand -hex 32 > cluster.secret`, copy it to \
     every node, and name it there in `cluster_secret_file: cluster.secret`. While a node of 0.3.0 reads the same \
     settings, use the variable METROLITH_CLUSTER_SECRET_FILE instead (docs/security.md#between-nodes)";

fn seal(data_dir: &Path) -> StateFile<Vec<u8>> {
    StateFile::bytes(data_dir.join(SEAL))
}

pub(crate) fn is_sealed(data_dir: &Path) -> bool {
    seal(data_dir).path().exists()
}

async fn set_sealed(data_dir: &Path, sealed: bool) -> anyhow::Result<()> {
    if is_sealed(data_dir) == sealed {
        return Ok(());
    }
    let file = seal(data_dir);
    let changed = file.offload(move |file| if sealed { file.write(&Vec::new()) } else { file.remove() }).await;
    changed.with_context(|| format!("update {}", file.path().display()))
}

fn missing_secret() -> metrolith_config::Error {
    let message =
        format!("is empty, so any machine could join, and read what the logins protect: {HOW_TO_SET_A_SECRET}");
    metrolith_config::Error::InvalidSetting { key: "cluster_secret_file".into(), message }
}

/// Loads the credentials, and changes nothing.
pub(crate) async fn check(
    config: &Config,
    web: &WebConfig,
    clock: Arc<dyn Clock>,
    registry: &mut Registry,
) -> anyhow::Result<Tls> {
    let tls = Tls::open(&config.grpc_tls, &config.cluster_secret_file, clock, registry).await?;
    tls.set_authenticates_clients(web.authenticates_clients());
    if web.authenticates_clients() && !tls.has_credentials() {
        if !config.join.trim().is_empty() {
            return Err(missing_secret().into());
        }
        tls.require().map_err(|reason| anyhow!(reason))?;
    }
    Ok(tls)
}

/// Allows plain text again if the node did when it stopped.
pub(super) async fn resume(config: &Config, tls: &Tls) -> anyhow::Result<()> {
    if !tls.has_credentials() {
        if tls.allows_plain() && is_sealed(&config.data_dir) {
            tracing::warn!("without cluster_secret_file or grpc_tls, this node reaches no node that still has one");
        }
        // Whether a node with logins may start at all is not known yet.
        return if tls.allows_plain() { set_sealed(&config.data_dir, false).await } else { Ok(()) };
    }
    let is_member = NodeIdentity::read(&config.data_dir)?.is_some_and(|me| me.is_member() && !me.is_stateless);
    if is_member && !is_sealed(&config.data_dir) && tls.allow_plain() {
        return Ok(());
    }
    set_sealed(&config.data_dir, true).await
}

/// For a node that has joined a cluster in which some members have no credentials yet.
pub(super) async fn join_unsealed(config: &Config, tls: &Tls) -> anyhow::Result<()> {
    set_sealed(&config.data_dir, !tls.allow_plain()).await
}

/// Fails if a node that could connect to no other has fellow members. The first node of a cluster has no `join` to tell.
pub(super) fn check_members(tls: &Tls, meta: &Group, state: &State) -> anyhow::Result<()> {
    let is_alone = meta.members().voters.len() <= 1 && meta.members().learners.is_empty() && state.nodes.len() <= 1;
    if is_alone || tls.has_credentials() || tls.allows_plain() { Ok(()) } else { Err(missing_secret().into()) }
}

/// Keeps who may connect and join in step with the web configuration and the members. Runs until dropped.
pub(super) async fn follow(data_dir: Box<Path>, web: WebConfig, meta: meta::Client) {
    let follow_logins = async {
        loop {
            let replaced = web.replaced();
            meta.peers.tls().set_authenticates_clients(web.authenticates_clients());
            replaced.await;
        }
    };
    tokio::join!(follow_logins, seal_when_safe(&data_dir, &web, &meta));
}

/// Seals the node as soon as that cuts off no member.
async fn seal_when_safe(data_dir: &Path, web: &WebConfig, meta: &meta::Client) {
    let tls = meta.peers.tls();
    let mut views = meta.views.clone();
    let can_seal = |state: &State| match tls.has_credentials() {
        true => state.nodes.values().all(meta::Node::authenticates),
        false => web.authenticates_clients() && state.nodes.len() == 1,
    };
    while tls.allows_plain() {
        let replaced = web.replaced();
        if !can_seal(&views.current()) {
            tokio::select! {
                () = replaced => {}
                Some(_) = views.changed() => {}
            }
        } else if meta.barrier().await.is_err() || !can_seal(&views.current()) {
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if let Err(error) = tls.require() {
            tracing::error!(error, "cannot close the gRPC port to other machines");
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else {
            tracing::info!("this node now refuses nodes that do not authenticate");
        }
    }
    if let Err(e) = set_sealed(data_dir, true).await {
        tracing::warn!(error = format!("{e:#}"), "at its next start, this node will accept plain text for a moment");
    }
}
