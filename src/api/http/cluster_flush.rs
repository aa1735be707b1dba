//! Writes the samples of a whole cluster to the bucket.
//!
//! *Invariants:* it is done when each shard was flushed by a node that led it all the while, and the logs of all tables in the bucket
//! have what meta decided until then.
//!
//! *Not here:* the flush of a node (`ingest::flush`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use futures::future::join_all;

use super::App;
use super::reply::{ApiError, ErrorType, no_data};
use crate::meta;
use crate::model::{NodeId, TenantId};
use crate::raft::GroupId;

/// How long a node may take to flush what it leads.
const FLUSH: Duration = Duration::from_secs(300);
/// How often nodes are asked again while shards change their leaders.
const ROUNDS: u32 = 20;
const PAUSE: Duration = Duration::from_millis(500);
/// How long the bucket may take for the logs of the tables.
const COPIES: Duration = Duration::from_secs(60);

/// `POST /api/v1/admin/cluster/flush`.
pub async fn flush(State(app): State<App>) -> Result<Response, ApiError> {
    // In a task of its own: a client that goes away must not stop it between its steps.
    let work = tokio::spawn(async move {
        flush_shards(&app).await?;
        copied(&app).await
    });
    work.await.map_err(|e| ApiError::new(ErrorType::Internal, format!("flush failed: {e}")))??;
    Ok(no_data())
}

async fn flush_shards(app: &App) -> Result<(), ApiError> {
    let mut lacking = String::new();
    for _ in 0..ROUNDS {
        app.cluster.barrier().await.map_err(|e| ApiError::of(&e))?;
        let state = app.cluster.views.current();
        let answers = join_all(state.nodes.keys().map(|node| async move { (*node, flush_on(app, *node).await) })).await;
        let flushed: BTreeSet<GroupId> = answers.iter().flat_map(|(_, answer)| answer).flatten().copied().collect();
        let missing = shards_of(&state).find(|group| !flushed.contains(group));
        let Some(missing) = missing else { return Ok(()) };
        let why =
            answers.iter().filter_map(|(node, answer)| Some(format!("; node {node}: {}", answer.as_ref().err()?)));
        lacking = format!("{} is not flushed{}", missing.name(), why.collect::<String>());
        tokio::time::sleep(PAUSE).await;
    }
    Err(ApiError::new(ErrorType::Unavailable, lacking))
}

/// The shards that a node has flushed, or why it has not.
async fn flush_on(app: &App, node: NodeId) -> Result<Vec<GroupId>, String> {
    if app.cluster.peers.me().map(|me| me.node) == Some(node) {
        return app.ingest.flush_now().await.map_err(|e| e.to_string());
    }
    let answered = tokio::time::timeout(FLUSH, app.cluster.peers.flush(node, FLUSH)).await;
    let groups = answered.map_err(|_| format!("no answer within {} s", FLUSH.as_secs()))?.map_err(|e| e.reason())?;
    Ok(groups.into_iter().map(GroupId).collect())
}

fn shards_of(state: &meta::State) -> impl Iterator<Item = GroupId> + '_ {
    state.epochs.iter().flat_map(|map| map.ids().map(|shard| meta::shard_group(map.epoch, shard)))
}

/// Waits until the bucket has all versions of tables that are decided now.
async fn copied(app: &App) -> Result<(), ApiError> {
    app.cluster.barrier().await.map_err(|e| ApiError::of(&e))?;
    let mut views = app.cluster.views.clone();
    let decided: BTreeMap<TenantId, Option<u64>> =
        views.current().tables.iter().map(|(tenant, table)| (tenant.clone(), table.version)).collect();
    let missing = |state: &meta::State| {
        let lacks = |(tenant, version): &(&TenantId, &Option<u64>)| {
            state.tables.get(*tenant).is_some_and(|table| table.copied < **version)
        };
        decided.iter().filter(lacks).count()
    };
    let all = async { while missing(&views.current()) > 0 && views.changed().await.is_some() {} };
    if tokio::time::timeout(COPIES, all).await.is_err() {
        let missing = missing(&app.cluster.views.current());
        let what = format!("the samples are flushed, but the bucket does not take the logs of {missing} tables");
        return Err(ApiError::new(ErrorType::Unavailable, what));
    }
    Ok(())
}
