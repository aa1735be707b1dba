//! Cluster status as seen by this node, and the admin endpoints that change the cluster.
//!
//! *Invariants:* a status request never waits for meta, and waits only briefly for an unreachable node. A change
//! returns once meta has committed it. Leaders are reported only for groups with a local replica.
//!
//! *Not here:* validating changes (`meta::state`), replica placement (`meta::placement`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use futures::future::join_all;
use serde_json::{Value, json};

use super::App;
use super::params::Params;
use super::reply::{ApiError, ErrorType, no_data, success};
use crate::env::{Rng, SystemRng};
use crate::meta::membership::attainable;
use crate::meta::placement::copies;
use crate::meta::state::SHARDS_MAX;
use crate::meta::{self, Command, MetaReply, NodeStatus, Placement, placement, protocol, shard_of_group};
use crate::model::{Epoch, NodeId};
use crate::raft::{Group, GroupId, Members, ReplicaId};

/// How long groups may take to elect a leader after losing a node, and how often they are polled.
const ELECTION_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a request waits for the shards of an old epoch to flush to the bucket.
const RETIREMENT_TIMEOUT: Duration = Duration::from_secs(15);

/// The parameter that allows a change to leave shards with fewer copies.
const FEWER_COPIES: &str = "fewer_copies";

/// How long to keep probing before a node counts as unreachable: it may be busy or starting.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// `GET /api/v1/cluster`. With `members=all`, the membership of groups without a local replica is fetched from other
/// nodes.
pub async fn status(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let include_remote = match params.get("members") {
        None => false,
        Some("all") => true,
        Some(other) => return Err(ApiError::parameter("members", format!("{other:?} is not known, \"all\" is"))),
    };
    let reachable = app.cluster.reachable_nodes().await;
    let state = app.cluster.views.current();
    let members =
        if include_remote { all_members(&app, &state, &reachable).await } else { local_members(&app, &state) };
    let nodes: Vec<Value> =
        state.nodes.values().map(|node| describe_node(&app, &state, node, reachable.contains(&node.id))).collect();
    let group = |(id, placement): (&GroupId, &Placement)| {
        let leader = replica(&app, *id).and_then(|group| Some(group.leader()?.1));
        describe_group(*id, placement, members.get(id), leader)
    };
    Ok(success(&json!({
        "cluster": state.cluster.map(|id| id.to_string()),
        "bucket": state.bucket,
        "applied": state.applied,
        "epoch": state.shard_map.epoch.0,
        "shards": state.shard_map.shards,
        "replication": state.replication,
        // The highest level that all nodes support.
        "protocolLevel": state.protocol_level(),
        "epochs": state.epochs.iter().map(|map| json!({"epoch": map.epoch.0, "shards": map.shards})).collect::<Vec<_>>(),
        // Shards that can serve neither reads nor writes, with the reason.
        "unavailable": state.describe_quorum_loss(&state.without_majority(&reachable), &reachable),
        "nodes": nodes,
        "groups": state.groups.iter().map(group).collect::<Vec<_>>(),
        // Whether all groups match their placement and no move is planned; only reported with `members=all`.
        "settled": include_remote.then(|| is_settled(&state, &members, &reachable)),
    })))
}

/// Membership of the groups with a local replica.
fn local_members(app: &App, state: &meta::State) -> BTreeMap<GroupId, Members> {
    state.groups.keys().filter_map(|id| Some((*id, replica(app, *id)?.members()))).collect()
}

/// Membership of every group with a local replica or a reachable leader.
async fn all_members(app: &App, state: &meta::State, reachable: &BTreeSet<NodeId>) -> BTreeMap<GroupId, Members> {
    let mut known = local_members(app, state);
    let unknown = state.groups.iter().filter(|(id, _)| !known.contains_key(id));
    let requests = unknown.map(|(id, placement)| async move {
        let available = placement.voting_nodes().intersection(reachable).copied().collect();
        Some((*id, app.cluster.fetch_members(*id, available).await?))
    });
    let responses: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
    known.extend(responses);
    known
}

/// Whether no replica move is in progress or planned. Meta may or may not be waiting for an unreachable node, so an
/// empty plan under either assumption is enough.
fn is_settled(state: &meta::State, members: &BTreeMap<GroupId, Members>, reachable: &BTreeSet<NodeId>) -> bool {
    let has_members = |(id, wanted): (&GroupId, &Placement)| {
        let members = members.get(id);
        members.is_some_and(|now| !now.is_joint() && now.voters == attainable(wanted, now).replicas)
    };
    let has_no_moves = |live: &dyn Fn(NodeId) -> bool| placement::plan(state, live, &mut || ReplicaId(0)).is_empty();
    state.groups.iter().all(has_members)
        && (has_no_moves(&|node| state.has_node(node)) || has_no_moves(&|node| reachable.contains(&node)))
}

/// This node's replica of a group.
fn replica(app: &App, group: GroupId) -> Option<Group> {
    match group {
        meta::META => Some(app.cluster.group.clone()),
        GroupId::ALERTING => app.rules.tools.client.group(),
        shard => Some(app.shards.get(shard)?.group.clone()),
    }
}

/// Offset of a node's clock from cluster time in seconds, if known.
fn clock_offset(app: &App, node: NodeId) -> Option<f64> {
    let (clock, me) = (&app.cluster.clock, app.cluster.peers.me().map(|me| me.node));
    let off = match me == Some(node) {
        true => Some(clock.off_by(clock.machine_ms())),
        false => app.cluster.peers.probes().clock_off_by(node, &**clock),
    };
    off.map(|ms| ms as f64 / 1000.0)
}

fn describe_node(app: &App, state: &meta::State, node: &meta::Node, is_reachable: bool) -> Value {
    let voters =
        || state.groups.iter().flat_map(|(group, placement)| placement.replicas.values().map(move |on| (group, on)));
    let preferred = state.groups.values().filter_map(|placement| placement.replicas.get(&placement.preferred?));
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
        "answers": is_reachable,
        "clockOffsetSeconds": clock_offset(app, node.id),
        "version": protocol::release_of(&node.version),
        "protocolLevel": protocol::level_of(&node.version),
        "votesInMeta": voters().any(|(group, on)| *group == meta::META && *on == node.id),
        "replicas": voters().filter(|(group, on)| group.shard().is_some() && **on == node.id).count(),
        "preferredIn": preferred.filter(|on| **on == node.id).count(),
    })
}

fn describe_group(group: GroupId, placement: &Placement, members: Option<&Members>, leader: Option<NodeId>) -> Value {
    let all = |replicas: &BTreeMap<ReplicaId, NodeId>| -> Vec<Value> {
        replicas.iter().map(|(replica, node)| json!({"replica": replica.to_string(), "node": node.0})).collect()
    };
    let shard = shard_of_group(group);
    json!({
        // A string, because group ids exceed the safe integer range of JSON.
        "group": group.to_string(),
        "epoch": shard.map(|(epoch, _)| epoch.0),
        "shard": shard.map(|(_, shard)| shard.0),
        "replicas": all(&placement.replicas),
        "learners": all(&placement.learners),
        "preferred": placement.preferred.and_then(|replica| placement.replicas.get(&replica)).map(|node| node.0),
        // The group's actual voters, if known.
        "members": members.map(|members| all(&members.voters)),
        "leader": leader.map(|node| node.0),
    })
}

/// `POST /api/v1/admin/cluster/drain`: moves all replicas off the node and places no new ones on it.
pub async fn drain(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let node = single_node(&named(&app, &params).await?)?;
    // Replicas may move to any active node. A group that has lost one and moves another to an unreachable node stalls.
    let accepts_replicas = |other: &meta::Node| other.id != node && other.status == NodeStatus::Active;
    check_reachable(&app, &accepts_replicas, "the other nodes must take over its replicas").await?;
    let drain = Command::SetNodeStatus(node, NodeStatus::Draining);
    if !is_set(&params, FEWER_COPIES)? {
        check_copies(&app, std::slice::from_ref(&drain)).await?;
    }
    propose(&app, drain).await
}

/// `POST /api/v1/admin/cluster/activate`: the node accepts replicas again.
pub async fn activate(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let node = single_node(&named(&app, &params).await?)?;
    propose(&app, Command::SetNodeStatus(node, NodeStatus::Active)).await
}

/// `POST /api/v1/admin/cluster/remove`: removes drained nodes or, with `force`, dead ones.
pub async fn remove(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let [force, lose_data, fewer_copies] =
        [is_set(&params, "force")?, is_set(&params, "lose_data")?, is_set(&params, FEWER_COPIES)?];
    let nodes = named(&app, &params).await?;
    match (force, lose_data) {
        (false, true) => return Err(ApiError::parameter("lose_data", "requires force")),
        (true, true) => abandon_unreachable_shards(&app, &nodes).await?,
        (_, false) => {}
    }
    // A shard that responds is never abandoned, whatever the parameters.
    if force {
        check_removable(&app, &nodes).await?
    } else {
        check_drained(&app, &nodes).await?
    }
    let removals: Vec<Command> = nodes.iter().map(|node| Command::RemoveNode { node: *node, force }).collect();
    // Accepting data loss implies accepting fewer copies.
    if !fewer_copies && !lose_data {
        check_copies(&app, &removals).await?;
    }
    for removal in removals {
        propose(&app, removal).await?;
    }
    Ok(no_data())
}

/// Rejects changes that leave shards with fewer copies, after a short wait for unreachable nodes to return.
async fn check_copies(app: &App, changes: &[Command]) -> Result<(), ApiError> {
    let deadline = app.cluster.clock.monotonic() + PROBE_TIMEOUT;
    loop {
        let (state, reachable) = (app.cluster.views.current(), app.cluster.reachable_nodes().await);
        let Some(shortage) = copies::shortage(&state, changes, &|node| reachable.contains(&node)) else {
            return Ok(());
        };
        if reachable.len() == state.nodes.len() || app.cluster.clock.monotonic() >= deadline {
            let text = format!(
                "{shortage}. Start more nodes first, or confirm with the parameter {FEWER_COPIES}=true or \
                 `metrolith cluster` with --fewer-copies"
            );
            return Err(conflict(text));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_set(params: &Params, name: &'static str) -> Result<bool, ApiError> {
    match params.get(name) {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(other) => Err(ApiError::parameter(name, format!("{other:?} is neither true nor false"))),
    }
}

/// How the groups depend on a set of nodes. Based on actual membership, which lags behind the placement.
struct NodeDependence {
    /// Groups with a voter on one of the nodes.
    groups: usize,
    /// Groups with no voter elsewhere.
    sole_copy: usize,
    /// Groups that have no reachable majority without the nodes.
    without_majority: usize,
    /// Groups that do not respond.
    unresponsive: usize,
}

async fn dependence_on(app: &App, nodes: &BTreeSet<NodeId>) -> NodeDependence {
    let state = app.cluster.views.current();
    let requests = state
        .groups
        .iter()
        .map(|(group, placement)| app.cluster.members_of(*group, replica(app, *group), placement.voting_nodes()));
    let (members, available) = tokio::join!(join_all(requests), app.cluster.reachable_nodes());
    let count = |is: &dyn Fn(&Members) -> bool| members.iter().flatten().filter(|members| is(members)).count();
    let stays = |on: &&NodeId| !nodes.contains(on) && available.contains(on);
    NodeDependence {
        // Count voters only: a node's meta learner is removed along with the node.
        groups: count(&|members| members.voters.values().any(|on| nodes.contains(on))),
        sole_copy: count(&|members| members.voters.values().all(|on| nodes.contains(on))),
        without_majority: count(&|members| members.voters.values().filter(stays).count() * 2 <= members.voters.len()),
        unresponsive: members.iter().filter(|members| members.is_none()).count(),
    }
}

/// Fails unless every group responds and has no voter on these nodes.
async fn check_drained(app: &App, nodes: &BTreeSet<NodeId>) -> Result<(), ApiError> {
    let NodeDependence { groups, unresponsive, .. } = dependence_on(app, nodes).await;
    if groups + unresponsive == 0 {
        return Ok(());
    }
    let text = format!(
        "{groups} groups still have replicas on {}, and {unresponsive} groups do not answer: drain it first, which needs \
         another node that takes them over, or wait until they have moved",
        list(nodes)
    );
    Err(conflict(text))
}

/// Fails unless every group can continue without these nodes. Retries, because groups they led need an election first.
async fn check_removable(app: &App, nodes: &BTreeSet<NodeId>) -> Result<(), ApiError> {
    let (clock, names) = (&app.cluster.clock, list(nodes));
    let deadline = clock.monotonic() + ELECTION_WAIT;
    loop {
        let NodeDependence { sole_copy, without_majority, unresponsive, .. } = dependence_on(app, nodes).await;
        let text = match (sole_copy, unresponsive, without_majority) {
            (0, 0, 0) => return Ok(()),
            (0, 0, _) => format!(
                "{without_majority} groups have no majority without {names}, because others are down: start those first, or drain"
            ),
            (0, ..) => format!(
                "{unresponsive} groups do not answer, and {names} may have the only copy of their data: start all nodes that \
                 are down, or give up that data with lose_data"
            ),
            _ => format!("removing {names} would lose the only replica of {sole_copy} groups, and their data"),
        };
        if sole_copy > 0 || clock.monotonic() >= deadline {
            return Err(conflict(text));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Abandons the shards that do not respond, losing their unflushed data. New shards on reachable nodes take over their
/// series. Nodes in `gone` get none of them, even if reachable.
async fn abandon_unreachable_shards(app: &App, gone: &BTreeSet<NodeId>) -> Result<(), ApiError> {
    let clock = &app.cluster.clock;
    let accepts_replicas =
        |node: &meta::Node| !gone.contains(&node.id) && !node.is_lost() && node.status == NodeStatus::Active;
    if !app.cluster.views.current().nodes.values().any(accepts_replicas) {
        return Err(conflict(format!("no node accepts replicas except {}: start or activate one first", list(gone))));
    }
    let (others, reason) =
        (|node: &meta::Node| !gone.contains(&node.id), "cannot abandon shards that another node may hold");
    check_reachable(app, &others, reason).await?;
    // Drain the nodes, so that they also get no replicas of shards that other nodes create meanwhile.
    for node in gone {
        propose(app, Command::SetNodeStatus(*node, NodeStatus::Draining)).await?;
    }
    let deadline = clock.monotonic() + ELECTION_WAIT;
    // A shard that responds once is alive, even if it is changing leader at the next poll.
    let mut unresponsive = unreachable_shards(app).await;
    while !unresponsive.is_empty() && clock.monotonic() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let still = unreachable_shards(app).await;
        unresponsive.retain(|group| still.contains(group));
    }
    // Another node may have failed meanwhile.
    check_reachable(app, &others, reason).await?;
    let state = app.cluster.views.current();
    let newest = state.shard_map;
    // A shard that is moving entirely onto the removed nodes is lost too.
    let is_over = |(group, placement): (&GroupId, &Placement)| {
        unresponsive.contains(group) || placement.voting_nodes().is_subset(gone)
    };
    let of_newest = |group: &GroupId| shard_of_group(*group).is_some_and(|(epoch, _)| epoch == newest.epoch);
    if state.groups.iter().filter(|(group, _)| of_newest(group)).any(is_over) {
        let available = app.cluster.reachable_nodes().await;
        begin_epoch(app, newest.shards, &|node| available.contains(&node) && !gone.contains(&node)).await?;
    }
    for group in &unresponsive {
        tracing::warn!(group = group.0, "abandoning an unreachable shard, its unflushed samples are lost");
        propose(app, Command::Emptied(*group)).await?;
    }
    // Wait for the other shards of the old epoch to flush to the bucket.
    sync_meta(app).await?;
    let deadline = clock.monotonic() + RETIREMENT_TIMEOUT;
    while app.cluster.views.current().epochs.len() > 1 {
        if clock.monotonic() >= deadline {
            let text = "unreachable shards were abandoned; the other shards of their epoch are still flushing to \
                        the bucket. Repeat this in a minute";
            return Err(conflict(text.to_owned()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Shards without a reachable leader, excluding those already emptied.
async fn unreachable_shards(app: &App) -> BTreeSet<GroupId> {
    let state = app.cluster.views.current();
    let shards = state.groups.keys().filter(|group| **group != meta::META && !state.emptied.contains(group));
    let shards = shards.map(|group| (*group, replica(app, *group))).collect();
    app.cluster.leaderless(shards, &app.cluster.reachable_nodes().await).await
}

/// `POST /api/v1/admin/cluster/reshard`: starts an epoch with the given number of shards.
pub async fn reshard(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let text = params.get("shards").ok_or_else(|| ApiError::parameter("shards", "is missing"))?;
    let wrong = || ApiError::parameter("shards", format!("{text:?} is not a number from 1 to {SHARDS_MAX}"));
    let shards = text.parse().ok().filter(|n| (1..=SHARDS_MAX).contains(n)).ok_or_else(wrong)?;
    sync_meta(&app).await?;
    check_reachable(&app, &|node| node.status == NodeStatus::Active, "new shards need all nodes").await?;
    begin_epoch(&app, shards, &|_| true).await
}

/// Starts an epoch with `shards` shards on the `available` nodes.
async fn begin_epoch(
    app: &App,
    shards: u32,
    available: &(dyn Fn(NodeId) -> bool + Sync),
) -> Result<Response, ApiError> {
    let state = app.cluster.views.current();
    let epoch = Epoch(state.shard_map.epoch.0 + 1);
    let mut fresh = || ReplicaId(SystemRng.next_u64());
    let available = |node| available(node) && !state.nodes.get(&node).is_some_and(meta::Node::is_lost);
    let shards = placement::place_epoch(&state, epoch, shards, &available, &mut fresh);
    if shards.is_empty() {
        return Err(conflict("all nodes are draining: run `cluster activate` on one first".to_owned()));
    }
    propose(app, Command::Reshard { epoch, shards }).await
}

/// Fails unless all `needed` nodes respond, except those marked as lost. A new shard, for example, never accepts writes
/// if a majority of its initial members never starts.
async fn check_reachable(
    app: &App,
    needed: &(dyn Fn(&meta::Node) -> bool + Sync),
    reason: &str,
) -> Result<(), ApiError> {
    let state = app.cluster.views.current();
    let deadline = app.cluster.clock.monotonic() + PROBE_TIMEOUT;
    loop {
        let reachable = app.cluster.reachable_nodes().await;
        let is_missing = |node: &&meta::Node| needed(node) && !node.is_lost() && !reachable.contains(&node.id);
        let missing: Vec<&str> = state.nodes.values().filter(is_missing).map(|node| node.name.as_str()).collect();
        if missing.is_empty() {
            return Ok(());
        }
        if app.cluster.clock.monotonic() >= deadline {
            let names = missing.join(", ");
            return Err(conflict(format!("{reason}, and these do not answer: {names}. Wait for them, or remove them")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Formats nodes for an error message.
fn list(nodes: &BTreeSet<NodeId>) -> String {
    let ids: Vec<String> = nodes.iter().map(|node| format!("node {node}")).collect();
    ids.join(" and ")
}

fn conflict(text: String) -> ApiError {
    ApiError::of(&meta::Refusal::Conflict(text))
}

/// Catches up with meta, so that a node name resolves to the node that has it now.
async fn sync_meta(app: &App) -> Result<(), ApiError> {
    app.cluster.barrier().await.map(drop).map_err(|e| ApiError::of(&e))
}

async fn named(app: &App, params: &Params) -> Result<BTreeSet<NodeId>, ApiError> {
    sync_meta(app).await?;
    let state = app.cluster.views.current();
    let none = |text| ApiError::new(ErrorType::NotFound, format!("the cluster has no node {text:?}"));
    let named = params.all("node").filter(|text| !text.is_empty());
    let nodes: BTreeSet<_> =
        named.map(|text| Ok(state.find_node(text).ok_or_else(|| none(text))?.id)).collect::<Result<_, ApiError>>()?;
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

async fn propose(app: &App, command: Command) -> Result<Response, ApiError> {
    match app.cluster.propose(command).await.map_err(|e| ApiError::of(&e))? {
        MetaReply::Done => Ok(no_data()),
        MetaReply::Refused(refusal) => Err(ApiError::of(&refusal)),
        MetaReply::Committed(_) | MetaReply::Joined { .. } | MetaReply::Leased(_) => {
            Err(ApiError::new(ErrorType::Internal, "unexpected reply from meta"))
        }
    }
}
