//! The task that tells the cluster of this node's changed defaults and removed `rule_files`.
//!
//! *Invariants:* the task compares states instead of waiting for events, so a change that is made without a majority or
//! during an upgrade takes effect later. It sends nothing while nothing differs.
//!
//! *Not here:* whose defaults apply (`defaults`), loading files (`rule_files`).

use std::time::Duration;

use super::rule_files::RuleFiles;
use crate::messages::Timings;
use crate::replicated::client::Client;
use crate::replicated::defaults::{NodeDefaults, configured};
use metrolith_catalog::meta::tenant_limits;
use metrolith_config::{Config, LiveConfig};
use metrolith_env::clock::until_next;
use metrolith_model::error::{Error, HasKind, Kind};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until dropped.
#[metrolith_macros::boxed]
pub async fn follow(files: RuleFiles, config: LiveConfig, client: Client) {
    let builtin = configured(&Config::default());
    loop {
        tokio::time::sleep(until_next(CHECK_INTERVAL, &*client.meta.clock)).await;
        if let Err(e) = propose_changes(&files, &config, &client, &builtin).await {
            tracing::debug!(error = %e, "cannot apply the changed settings of rules yet");
        }
    }
}

async fn propose_changes(
    files: &RuleFiles,
    config: &LiveConfig,
    client: &Client,
    builtin: &Timings,
) -> Result<(), Error> {
    let change = || {
        let (mine, cluster) = (NodeDefaults::new(files.me, config), client.meta.views.current());
        mine.change(&client.state.read(), builtin, |node| cluster.nodes.contains_key(&node))
    };
    if change().is_none() && !files.are_removed(client) {
        return Ok(());
    }
    // The difference may come from a replica that lags behind.
    client.barrier().await?;
    client.meta.barrier().await.map_err(|e| Error::new(e.kind(), e.to_string()))?;
    tenant_limits::publish(&client.meta.views, config);
    if let Some(command) = change() {
        client.propose(&command).await?.map_err(|rejection| Error::new(Kind::Internal, rejection.to_string()))?;
    }
    files.release(client).await
}
