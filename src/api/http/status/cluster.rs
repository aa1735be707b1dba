//! Cluster status as seen by this node, and the admin endpoints that change the cluster.
//!
//! *Invariants:* a status request never waits for meta, and waits only briefly for an unreachable node. A change
//! returns once meta has committed it. A group's leader is the one that the local replica knows, or, without a local
//! replica, the node that reports leading it.
//!
//! *Not here:* validating changes (`meta::admin`), replica placement (`meta::placement`).

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use axum::response::Response;
use futures::future::join_all;
use serde_json::{Value, json};

use super::cluster_reports::ClusterReports;
use crate::health::{Availability, Quorum};
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, no_data, success};
use metrolith_catalog::meta::admin::{ClusterAdmin, Removal};
use metrolith_catalog::meta::membership::attainable;
use metrolith_catalog::meta::state::SHARDS_MAX;
use metrolith_catalog::meta::{self, NodeStatus, Placement, placement, protocol, shard_of_group};
use metrolith_env::SystemRng;
use metrolith_formats::proto::v1::HealthFinding;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::Error;
use metrolith_model::{NodeId, TenantId};
use metrolith_raft::{Group, GroupId, Members, ReplicaId};

/// The parameter that allows a change to leave shards with fewer replicas.
const FEWER_COPIES: &str = "fewer_copies";

/// `GET /api/v1/cluster`. With `members=all`, the membership of groups without a local replica is fetched from other
/// nodes.
pub(super) async fn status(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let include_remote = match params.get("members") {
        None => false,
        Some("all") => true,
        Some(other) => {
            return Err(ApiError::parameter("members", format!("{other:?} is not supported, expected \"all\"")));
        }
    };
    let reachable = app.cluster.reachable_nodes().await;
    let (reports, ()) = tokio::join!(ClusterReports::fetch(&app, &reachable), read_clocks(&app, &reachable));
    let state = app.cluster.views.current();
    let members =
        if include_remote { all_members(&app, &state, &reachable).await } else { local_members(&app, &state) };
    let leader = |id: GroupId| replica(&app, id).map_or_else(|| reports.leader(id), |group| Some(group.leader()?.1));
    let leaders: BTreeMap<GroupId, NodeId> =
        state.groups.keys().filter_map(|id| Some((*id, leader(*id)?))).collect_tree();
    let node = |node: &meta::Node| {
        let mut description = describe_node(&app, &state, node, reachable.contains(&node.id));
        let resources = reports.resources(node.id);
        description["leaders"] = count_led_shards(&state, &leaders, node.id, resources.is_some()).into();
        description["resources"] = resources.into();
        description
    };
    let (me, findings) = (app.cluster.peers.me().map(|me| me.node), app.cluster.peers.health().findings());
    let voters = reports.voters(&members);
    let moves = reports.moves(&state, &voters);
    let groups = Vec::from_iter(state.groups.iter().map(|(id, placement)| {
        let quorum = Quorum::of((id, placement), &voters, &reachable);
        describe_group((*id, placement), &quorum, members.get(id), leaders.get(id).copied())
    }));
    let verdict = me.map(|me| {
        let availability = Availability { me, state: &state, answering: reachable.clone(), voters };
        let reaches_leader = |node| leaders.get(&meta::META).is_none_or(|leader| reports.has_answered(node, *leader));
        let problems = availability.refresh(findings.clone(), reaches_leader);
        let tolerance = availability.tolerance(&problems, &leaders);
        json!({"problems": Value::from_iter(problems.iter().map(describe_finding)), "tolerance": tolerance})
    });
    Ok(success(&json!({
        "cluster": state.cluster.map(|id| id.to_string()),
        "bucket": state.bucket,
        "drill": state.is_drill(),
        "nodeAuthentication": app.cluster.peers.tls().method(),
        "applied": state.applied,
        "epoch": state.shard_map.epoch.0,
        "shards": state.shard_map.shards,
        "replication": state.replication,
        // The highest level that all nodes support.
        "protocolLevel": state.protocol_level(),
        "epochs": state.epochs.iter().map(|map| json!({"epoch": map.epoch.0, "shards": map.shards})).collect::<Vec<_>>(),
        // Shards that can serve neither reads nor writes, with the reason.
        "unavailable": state.describe_quorum_loss(&state.shards_without_majority(&reachable), &reachable),
        "findings": findings.iter().map(describe_finding).collect::<Vec<_>>(),
        "verdict": verdict,
        "seenFrom": me.map(|me| me.0),
        "nodes": state.nodes.values().map(node).collect::<Vec<_>>(),
        "groups": groups,
        "moves": moves,
        // Whether all groups match their placement and no move is planned; only reported with `members=all`.
        "settled": include_remote.then(|| is_placement_stable(&state, &members, &reachable)),
    })))
}

/// The number of shards that `node` leads; `None` if it has not reported and may lead a shard whose leader is unknown.
fn count_led_shards(
    state: &meta::State,
    leaders: &BTreeMap<GroupId, NodeId>,
    node: NodeId,
    has_reported: bool,
) -> Option<usize> {
    let shards = || state.groups.iter().filter(|(group, _)| group.shard().is_some());
    let is_known = has_reported
        || shards().all(|(group, placed)| leaders.contains_key(group) || placed.replica_on(node).is_none());
    is_known.then(|| shards().filter(|(group, _)| leaders.get(group) == Some(&node)).count())
}

/// Membership of the groups with a local replica.
fn local_members(app: &App, state: &meta::State) -> BTreeMap<GroupId, Members> {
    state.groups.keys().filter_map(|id| Some((*id, replica(app, *id)?.members()))).collect_tree()
}

/// Membership of every group with a local replica or a reachable leader.
async fn all_members(app: &App, state: &meta::State, reachable: &BTreeSet<NodeId>) -> BTreeMap<GroupId, Members> {
    let mut known = local_members(app, state);
    let unknown = state.groups.iter().filter(|(id, _)| !known.contains_key(id));
    let requests = unknown.map(|(id, placement)| async move {
        let available = placement.voting_nodes().intersection(reachable).copied().collect_tree();
        Some((*id, app.cluster.fetch_members(*id, available).await?))
    });
    let responses: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
    known.extend(responses);
    known
}

/// Whether no replica move is in progress or planned. Only meta's leader knows whether an unreachable node already
/// counts as dead. This function therefore plans twice, once with such nodes live and once with them dead, and returns
/// `true` if either plan has no moves.
fn is_placement_stable(
    state: &meta::State,
    members: &BTreeMap<GroupId, Members>,
    reachable: &BTreeSet<NodeId>,
) -> bool {
    let matches_placement = |(id, target): (&GroupId, &Placement)| {
        let members = members.get(id);
        // `attainable` keeps an existing voter where the placement names a new replica on the same node.
        members.is_some_and(|current| !current.is_joint() && current.voters == attainable(target, current).replicas)
    };
    let has_no_moves =
        |is_live: &dyn Fn(NodeId) -> bool| placement::plan(state, is_live, &mut || ReplicaId(0)).is_empty();
    state.groups.iter().all(matches_placement)
        && (has_no_moves(&|node| state.has_node(node)) || has_no_moves(&|node| reachable.contains(&node)))
}

/// This node's replica of a group.
fn replica(app: &App, group: GroupId) -> Option<Group> {
    match group {
        meta::META => Some(app.cluster.group.clone()),
        GroupId::ALERTING => app.rules.context.client.group(),
        shard => Some(app.shards.get(shard)?.group.clone()),
    }
}

/// Reads the clocks of the other `nodes`, most of which this node does not probe regularly.
async fn read_clocks(app: &App, nodes: &BTreeSet<NodeId>) {
    let (peers, me) = (&app.cluster.peers, app.cluster.peers.me().map(|me| me.node));
    let others: Vec<NodeId> = nodes.iter().copied().filter(|node| Some(*node) != me).collect();
    join_all(others.into_iter().map(|node| peers.probe(node, &*app.cluster.clock))).await;
}

/// Offset in seconds of a node's clock from the time that the nodes agree on, if known.
fn clock_offset(app: &App, node: NodeId) -> Option<f64> {
    let (clock, me) = (&app.cluster.clock, app.cluster.peers.me().map(|me| me.node));
    let offset_ms = match me == Some(node) {
        true => Some(clock.deviation_ms(clock.machine_ms())),
        false => app.cluster.peers.probes().clock_deviation_ms(node, &**clock),
    };
    offset_ms.map(|ms| ms as f64 / 1000.0)
}

fn describe_finding(finding: &HealthFinding) -> Value {
    let HealthFinding { kind, severity, node, summary, action, alert } = finding;
    let node = (!node.is_empty()).then_some(node);
    json!({"kind": kind, "severity": severity, "node": node, "summary": summary, "action": action, "alert": alert})
}

fn describe_node(app: &App, state: &meta::State, node: &meta::Node, is_reachable: bool) -> Value {
    let voters = || {
        state
            .groups
            .iter()
            .flat_map(|(group, placement)| placement.replicas.values().map(move |node_id| (group, node_id)))
    };
    let preferred = state.groups.values().filter_map(|placement| placement.replicas.get(&placement.preferred?));
    let silence = app.cluster.peers.probes().silence(node.id, app.cluster.clock.monotonic()).filter(|_| !is_reachable);
    json!({
        "id": node.id.0,
        "name": node.name,
        "zone": node.zone,
        "grpc": node.grpc,
        "http": node.http,
        "status": match node.status {
            NodeStatus::Active => "active",
            NodeStatus::Draining => "draining",
        },
        "roles": node.roles().names(),
        "answers": is_reachable,
        "silentSeconds": silence.map(|silence| silence.as_secs_f64()),
        "clockOffsetSeconds": clock_offset(app, node.id),
        "version": protocol::release_of(&node.version),
        "protocolLevel": protocol::level_of(&node.version),
        "votesInMeta": voters().any(|(group, node_id)| *group == meta::META && *node_id == node.id),
        "replicas": voters().filter(|(group, node_id)| group.shard().is_some() && **node_id == node.id).count(),
        // The number of groups that this node should lead.
        "preferredIn": preferred.filter(|node_id| **node_id == node.id).count(),
    })
}

fn describe_group(
    (group, placement): (GroupId, &Placement),
    quorum: &Quorum,
    members: Option<&Members>,
    leader: Option<NodeId>,
) -> Value {
    let to_json = |replicas: &BTreeMap<ReplicaId, NodeId>| -> Vec<Value> {
        replicas.iter().map(|(replica, node)| json!({"replica": replica.to_string(), "node": node.0})).collect()
    };
    let shard = shard_of_group(group);
    json!({
        // A string, because group ids exceed the safe integer range of JSON.
        "group": group.to_string(),
        "epoch": shard.map(|(epoch, _)| epoch.0),
        "shard": shard.map(|(_, shard)| shard.0),
        "replicas": to_json(&placement.replicas),
        "learners": to_json(&placement.learners),
        "preferred": placement.preferred.and_then(|replica| placement.replicas.get(&replica)).map(|node| node.0),
        // The group's actual voters, if known.
        "members": members.map(|members| to_json(&members.voters)),
        "leader": leader.map(|node| node.0),
        // The nodes that vote now, and how many more of them may fail; null if the quorum is lost.
        "voters": Vec::from_iter(quorum.voters.iter().map(|node| node.0)),
        "spareVoters": quorum.spare,
    })
}

/// `POST /api/v1/admin/cluster/drain`: moves all replicas off the node and places no new ones on it.
pub(in crate::http) async fn drain(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let node = single_node(&resolve_nodes(&app, &params).await?)?;
    respond(admin(&app).drain(node, is_set(&params, FEWER_COPIES)?).await)
}

/// `POST /api/v1/admin/cluster/activate`: the node accepts replicas again.
pub(in crate::http) async fn activate(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let node = single_node(&resolve_nodes(&app, &params).await?)?;
    respond(admin(&app).activate(node).await)
}

/// `POST /api/v1/admin/cluster/remove`: removes drained nodes or, with `force`, dead ones.
pub(in crate::http) async fn remove(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let [force, lose_data, fewer_copies] =
        [is_set(&params, "force")?, is_set(&params, "lose_data")?, is_set(&params, FEWER_COPIES)?];
    let nodes = resolve_nodes(&app, &params).await?;
    let removal = match (force, lose_data) {
        (false, true) => return Err(ApiError::parameter("lose_data", "requires force")),
        (false, false) => Removal::Drained,
        (true, false) => Removal::Forced,
        (true, true) => Removal::LosingData,
    };
    respond(admin(&app).remove(&nodes, removal, fewer_copies).await)
}

fn is_set(params: &Params, name: &'static str) -> Result<bool, ApiError> {
    match params.get(name) {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(other) => Err(ApiError::parameter(name, format!("{other:?} is neither true nor false"))),
    }
}

/// `POST /api/v1/admin/cluster/reshard`: starts an epoch with the given number of shards.
pub(in crate::http) async fn reshard(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let text = params.get("shards").ok_or_else(|| ApiError::parameter("shards", "is missing"))?;
    let invalid = || ApiError::parameter("shards", format!("{text:?} is not a number from 1 to {SHARDS_MAX}"));
    let shards = text.parse().ok().filter(|n| (1..=SHARDS_MAX).contains(n)).ok_or_else(invalid)?;
    respond(admin(&app).reshard(shards).await)
}

/// Resolves the `node` parameters, after catching up with meta: a name may now belong to another node.
async fn resolve_nodes(app: &App, params: &Params) -> Result<BTreeSet<NodeId>, ApiError> {
    app.cluster.barrier().await.map_err(|e| ApiError::of(&e))?;
    let state = app.cluster.views.current();
    let not_found = |text| ApiError::new(ErrorType::NotFound, format!("the cluster has no node {text:?}"));
    let names = params.all("node").filter(|text| !text.is_empty());
    let nodes: BTreeSet<_> = names
        .map(|text| Ok(state.find_node(text).ok_or_else(|| not_found(text))?.id))
        .collect_tree::<Result<_, ApiError>>()?;
    if nodes.is_empty() {
        return Err(ApiError::parameter("node", "is missing, give a name or an id"));
    }
    Ok(nodes)
}

fn single_node(nodes: &BTreeSet<NodeId>) -> Result<NodeId, ApiError> {
    match nodes.first() {
        Some(node) if nodes.len() == 1 => Ok(*node),
        _ => Err(ApiError::parameter("node", "is given more than once: name one node per request")),
    }
}

/// `POST /api/v1/admin/cluster/replication`.
pub(in crate::http) async fn replication(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let copies = params.get("copies").and_then(|text| text.parse().ok()).filter(|n| [1, 3, 5, 7].contains(n));
    let invalid =
        || ApiError::parameter("copies", "expected 1, 3, 5 or 7: one more copy would survive no further failure");
    respond(admin(&app).set_replication(copies.ok_or_else(invalid)?, is_set(&params, FEWER_COPIES)?).await)
}

/// `POST /api/v1/admin/cluster/promote`: tells what the drill of the cluster or of `tenant` holds back, and with `yes`
/// ends it.
pub(in crate::http) async fn promote(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    // A misspelt or empty `tenant` must not promote the cluster.
    params.check_known(&["tenant", "yes"])?;
    let only = params.all("tenant").next().map(TenantId::new).transpose();
    let only = only.map_err(|reason| ApiError::parameter("tenant", reason))?;
    let applies = is_set(&params, "yes")?;
    app.cluster.barrier().await.map_err(|e| ApiError::of(&e))?;
    let (state, config) = (app.cluster.views.current(), &app.config);
    let drill_tenants = state.drill_tenants();
    // Success would hide that the tenant that was meant stays silent.
    if let Some(tenant) = only.as_ref().filter(|tenant| !state.has_had_drill(tenant)) {
        let silent = Vec::from_iter(drill_tenants.iter().map(TenantId::as_str));
        return Err(ApiError::parameter("tenant", format!("{tenant} has never been a drill. These are: {silent:?}")));
    }
    let is_promoted = |name: &str| match &only {
        Some(tenant) => tenant.as_str() == name,
        None => drill_tenants.iter().all(|tenant| tenant.as_str() != name),
    };
    let destinations = &config.reloaded().config.scraping.remote_write.destinations;
    let plan = json!({
        "drill": state.is_drill(),
        "drillTenants": Vec::from_iter(drill_tenants.iter().map(TenantId::as_str)),
        "bucket": state.bucket,
        "firingAlerts": app.rules.context.notifier.firing_count(|tenant| is_promoted(tenant.as_str())),
        "scrapeJobs": if only.is_some() { 0 } else { config.jobs().iter().count() },
        "destinations": destinations.iter().filter(|to| is_promoted(&to.tenant)).count(),
    });
    if applies {
        let promoted = match &only {
            Some(tenant) => meta::drill::promote_tenant(&app.cluster, tenant).await,
            None => meta::drill::promote(&app.cluster, &app.ingest.flusher.bucket).await,
        };
        promoted.map_err(|e| ApiError::of(&e))?;
    }
    Ok(success(&plan))
}

fn admin(app: &App) -> ClusterAdmin<'_> {
    ClusterAdmin { meta: &app.cluster, local_replica: Box::new(|group| replica(app, group)), rng: &SystemRng }
}

fn respond(result: Result<(), Error>) -> Result<Response, ApiError> {
    result.map(|()| no_data()).map_err(|e| ApiError::of(&e))
}
