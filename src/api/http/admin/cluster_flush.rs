//! Flushes the whole cluster to the bucket.
//!
//! *Invariants:* success means that each shard was flushed by a node that remained its leader during that flush. Every
//! catalog in the bucket then has all versions that meta had committed when the last flush ended.
//!
//! *Not here:* flushing one node (`ingest::flush::flusher`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::response::Response;
use futures::future::join_all;

use crate::http::app::App;
use crate::http::reply::{ApiError, ErrorType, no_data};
use metrolith_catalog::meta::{self};
use metrolith_env::work::spawn;
use metrolith_formats::proto::v1::FlushRequest;
use metrolith_model::cold::CollectTree;
use metrolith_model::{NodeId, TenantId};
use metrolith_raft::GroupId;
use metrolith_recovery::Recovery;

/// How long a node may take to flush the shards it leads. That grows with its series, and a dead node or bucket
/// fails the flush much earlier.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(86_400);
/// Maximum attempts while shards are changing leaders.
const MAX_ATTEMPTS: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the catalogs to reach the bucket.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(60);

/// `POST /api/v1/admin/cluster/flush`.
pub(super) async fn flush(
    State(app): State<App>,
    recovery: Option<Extension<Arc<Recovery>>>,
) -> Result<Response, ApiError> {
    // Run in a separate task, so that a client disconnect cannot interrupt the flush between steps.
    let work = spawn(async move {
        flush_shards(&app).await?;
        wait_for_catalogs(&app).await?;
        let Some(recovery) = recovery else { return Ok(()) };
        recovery.prefetch_everywhere().await;
        recovery
            .archive_everywhere()
            .await
            .map_err(|e| ApiError::new(ErrorType::Unavailable, format!("the samples are flushed, but: {e}")))
    });
    work.await.map_err(|e| ApiError::new(ErrorType::Internal, format!("flush failed: {e}")))??;
    Ok(no_data())
}

async fn flush_shards(app: &App) -> Result<(), ApiError> {
    let mut last_error = String::new();
    for _ in 0..MAX_ATTEMPTS {
        app.cluster.barrier().await.map_err(|e| ApiError::of(&e))?;
        let state = app.cluster.views.current();
        let nodes: Vec<NodeId> = state.stateful_nodes().map(|node| node.id).collect();
        let results = join_all(nodes.iter().map(|node| async move { (*node, flush_on(app, *node).await) })).await;
        let flushed: BTreeSet<GroupId> =
            results.iter().flat_map(|(_, result)| result).flatten().copied().collect_tree();
        let missing = state.live_shards().find(|group| !flushed.contains(group));
        let Some(missing) = missing else { return Ok(()) };
        let reasons =
            results.iter().filter_map(|(node, result)| Some(format!("; node {node}: {}", result.as_ref().err()?)));
        last_error = format!("{} is not flushed{}", missing.name(), reasons.collect::<String>());
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Err(ApiError::new(ErrorType::Unavailable, last_error))
}

/// Flushes the history that waits in the heads of the reachable nodes. A failure is only logged: the nodes flush it later.
pub(super) async fn flush_history(app: &App) {
    let (state, peers) = (app.cluster.views.current(), &app.cluster.peers);
    let flush_on = async |node: NodeId| {
        let request = FlushRequest { is_history_only: true };
        let result = match peers.me().is_some_and(|me| me.node == node) {
            true => app.ingest.flusher.flush_history().await.map_err(|e| e.to_string()),
            false => peers.flush_as(node, request, FLUSH_TIMEOUT).await.map(drop).map_err(|e| e.reason()),
        };
        result.unwrap_or_else(|error| tracing::warn!(node = state.name_of(node), error, "cannot flush history yet"));
    };
    let reachable = app.cluster.reachable_nodes().await;
    let nodes = Vec::from_iter(state.stateful_nodes().map(|node| node.id).filter(|node| reachable.contains(node)));
    join_all(nodes.into_iter().map(flush_on)).await;
}

/// Flushes one node and returns the shards it flushed.
async fn flush_on(app: &App, node: NodeId) -> Result<Vec<GroupId>, String> {
    if app.cluster.peers.me().map(|me| me.node) == Some(node) {
        return app.ingest.flush_now().await.map_err(|e| e.to_string());
    }
    let response = tokio::time::timeout(FLUSH_TIMEOUT, app.cluster.peers.flush(node, FLUSH_TIMEOUT)).await;
    let groups =
        response.map_err(|_| format!("timed out after {} s", FLUSH_TIMEOUT.as_secs()))?.map_err(|e| e.reason())?;
    Ok(groups.into_iter().map(GroupId).collect())
}

/// Waits until the bucket has all table versions committed so far.
async fn wait_for_catalogs(app: &App) -> Result<(), ApiError> {
    app.cluster.barrier().await.map_err(|e| ApiError::of(&e))?;
    let mut views = app.cluster.views.clone();
    let committed_versions: BTreeMap<TenantId, Option<u64>> =
        views.current().tables.iter().map(|(tenant, table)| (tenant.clone(), table.version)).collect_tree();
    let lagging_tables = |state: &meta::State| {
        let is_behind = |(tenant, version): &(&TenantId, &Option<u64>)| {
            state.tables.get(*tenant).is_some_and(|table| table.copied < **version)
        };
        committed_versions.iter().filter(is_behind).count()
    };
    let wait = async { while lagging_tables(&views.current()) > 0 && views.changed().await.is_some() {} };
    // The wait also ends when the node shuts down, so ignore its result and check the tables again.
    let _ = tokio::time::timeout(CATALOG_TIMEOUT, wait).await;
    let lagging_tables = lagging_tables(&app.cluster.views.current());
    if lagging_tables > 0 {
        let message =
            format!("the samples are flushed, but the catalogs of {lagging_tables} tables have not reached the bucket");
        return Err(ApiError::new(ErrorType::Unavailable, message));
    }
    Ok(())
}
