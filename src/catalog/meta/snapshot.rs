//! The encoding of meta's snapshots.
//!
//! ```text
//! snapshot      "MTLM" | version | applied | cluster? | topology | applications | tables | crc32 (4, LE)
//! v8 topology   as v7 | restrictions of the web configuration | first epoch by key? | (epoch | tenant | split)...
//! v7 topology   as v6 | widths by epoch
//! v6 topology   as v5 | limits by tenant
//! v5 topology   as v3 | recorded time as in v4? | spread tenants by epoch
//! v4 topology   as v3 | last recorded time | time after the last clock jump?
//! v3 topology   as v2 | leases | lease renewals
//! v2 topology   bucket | replication | next node | nodes | epochs, newest last | groups | emptied shards
//! group         id | placement | log index of its last change | initial members
//! v1 topology   nodes (id, name, zone) | shard map
//! ```
//!
//! *Terms:*
//! - *recorded time*: the last wall clock time stored in meta. Retention uses it to detect clock jumps.
//! - *emptied shard*: a shard of an old epoch that no longer holds samples.
//! - `?` marks an optional field.
//!
//! *Invariants:* every version stays readable. The encoder writes v7, unless the state has the fields of v8. It gets those
//! only once every node supports them, so every node can read the snapshot. A corrupt snapshot is rejected entirely.
//!
//! *Not here:* when snapshots are taken (`raft`), the meaning of the fields (`state`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::cluster::{DEFAULT_REPLICATION, META};
use super::codec::{FieldReader, FieldWriter, MetaDecodeError};
use super::recorded_time::RecordedTime;
use super::shard_map::ShardMap;
use super::state::{ClusterId, Lease, State, Table, TableTransaction};
use metrolith_model::cold::CollectTree;
use metrolith_model::{Epoch, NodeId};
use metrolith_raft::GroupId;

const MAGIC: &[u8; 4] = b"MTLM";
const VERSION_WITHOUT_TIME: u64 = 3;
const VERSION_WITH_TIME: u64 = 4;
const VERSION_WITH_SPREAD: u64 = 5;
const VERSION_WITH_LIMITS: u64 = 6;
const VERSION_WITH_WIDTHS: u64 = 7;
const VERSION_WITH_RESTRICTIONS: u64 = 8;

pub(super) fn encode(state: &State) -> Vec<u8> {
    let mut w = FieldWriter(MAGIC.to_vec());
    let needs_v8 = !state.restrictions.is_empty() || state.first_epoch_by_key.is_some() || !state.splits.is_empty();
    let version = if needs_v8 { VERSION_WITH_RESTRICTIONS } else { VERSION_WITH_WIDTHS };
    w.number(version).number(state.applied);
    w.bytes(state.cluster.as_ref().map_or(&[][..], |id| id.0.as_bytes()));
    w.text(&state.bucket).number(u64::from(state.replication)).number(state.next_node);
    w.number(state.nodes.len() as u64);
    for node in state.nodes.values() {
        w.node(node);
    }
    w.number(state.epochs.len() as u64);
    for map in &state.epochs {
        w.number(map.epoch.0).number(u64::from(map.shards));
    }
    w.number(state.groups.len() as u64);
    for (group, placement) in &state.groups {
        w.number(group.0).placement(placement).number(state.changed_at.get(group).copied().unwrap_or_default());
        w.replicas(state.initial_members.get(group).unwrap_or(&BTreeMap::new()));
    }
    w.number(state.emptied.len() as u64);
    for group in &state.emptied {
        w.number(group.0);
    }
    w.number(state.leases.len() as u64);
    for (name, lease) in &state.leases {
        w.text(name).number(lease.node.0).number(lease.fence);
    }
    w.number(state.renewals.len() as u64);
    for (node, renewal) in &state.renewals {
        w.number(node.0).number(*renewal);
    }
    encode_time_and_spread(&mut w, state);
    encode_limits_and_widths(&mut w, state);
    if version >= VERSION_WITH_RESTRICTIONS {
        w.bytes(&state.restrictions);
        encode_splits(&mut w, state);
    }
    w.number(state.applications.len() as u64);
    for (app, sequence) in &state.applications {
        w.text(app).number(*sequence);
    }
    w.number(state.tables.len() as u64);
    for (tenant, table) in &state.tables {
        w.text(tenant.as_str()).text(&table.id).optional(table.version).optional(table.copied);
        w.number(u64::from(table.schema_version)).number(table.transactions.len() as u64);
        for (app, transaction) in &table.transactions {
            w.text(app).number(transaction.sequence).number(transaction.version);
        }
        w.number(table.pending.len() as u64);
        for content in &table.pending {
            w.bytes(content);
        }
    }
    let crc = crc32fast::hash(&w.0);
    w.0.extend_from_slice(&crc.to_le_bytes());
    w.0
}

fn encode_time_and_spread(w: &mut FieldWriter, state: &State) {
    w.number(u64::from(state.time.is_some()));
    if let Some(RecordedTime { last_ms, jumped_ms }) = state.time {
        w.signed(last_ms).number(u64::from(jumped_ms.is_some())).signed(jumped_ms.unwrap_or_default());
    }
    w.number(state.spread.len() as u64);
    for (epoch, tenants) in &state.spread {
        w.number(epoch.0).tenants(tenants);
    }
}

fn encode_limits_and_widths(w: &mut FieldWriter, state: &State) {
    w.number(state.limits.len() as u64);
    for (tenant, values) in state.limits.iter() {
        w.text(tenant.as_str()).limits(values);
    }
    w.number(state.widths.len() as u64);
    for (epoch, widths) in &state.widths {
        w.number(epoch.0).widths(widths);
    }
}

fn encode_splits(w: &mut FieldWriter, state: &State) {
    let tenants = || state.splits.iter().flat_map(|(epoch, tenants)| tenants.iter().map(move |it| (epoch, it)));
    w.optional(state.first_epoch_by_key.map(|epoch| epoch.0));
    w.number(tenants().map(|(_, (_, splits))| splits.len() as u64).sum());
    for (epoch, (tenant, splits)) in tenants() {
        splits.iter().for_each(|split| _ = w.number(epoch.0).text(tenant.as_str()).split(split));
    }
}

pub(super) fn decode(mut bytes: Bytes) -> Result<State, MetaDecodeError> {
    let body_len = bytes.len().checked_sub(4).ok_or(MetaDecodeError::Truncated)?;
    let crc = bytes.split_off(body_len);
    if crc32fast::hash(&bytes).to_le_bytes() != crc[..] {
        return Err(MetaDecodeError::Checksum);
    }
    if !bytes.starts_with(MAGIC) {
        return Err(MetaDecodeError::Unknown(0));
    }
    let mut r = FieldReader(bytes.slice(MAGIC.len()..));
    let version = r.number()?;
    let mut state = State { applied: r.number()?, cluster: r.optional_uuid()?.map(ClusterId), ..State::default() };
    match version {
        1 => decode_topology_v1(&mut r, &mut state)?,
        2 => decode_topology(&mut r, &mut state)?,
        VERSION_WITHOUT_TIME..=VERSION_WITH_RESTRICTIONS => {
            decode_topology(&mut r, &mut state)?;
            decode_leases(&mut r, &mut state)?;
            decode_time_and_spread(&mut r, &mut state, version)?;
        }
        version => return Err(MetaDecodeError::Unknown(version)),
    }
    if version >= VERSION_WITH_LIMITS {
        let limits = (0..r.count()?).map(|_| Ok((r.tenant()?, Arc::new(r.limits()?))));
        state.limits = Arc::new(limits.collect_tree::<Result<_, MetaDecodeError>>()?);
    }
    if version >= VERSION_WITH_WIDTHS {
        for _ in 0..r.count()? {
            state.widths.insert(Epoch(r.number()?), Arc::new(r.widths()?));
        }
    }
    if version >= VERSION_WITH_RESTRICTIONS {
        // A slice would keep the whole snapshot in memory.
        state.restrictions = Bytes::copy_from_slice(&r.bytes()?);
        state.first_epoch_by_key = r.optional()?.map(Epoch);
        for _ in 0..r.count()? {
            state.add_split(Epoch(r.number()?), r.tenant()?, r.split()?);
        }
    }
    for _ in 0..r.count()? {
        state.applications.insert(r.text()?, r.number()?);
    }
    for _ in 0..r.count()? {
        state.tables.insert(r.tenant()?, Arc::new(decode_table(&mut r)?));
    }
    r.end()?;
    Ok(state)
}

fn decode_topology(r: &mut FieldReader, state: &mut State) -> Result<(), MetaDecodeError> {
    (state.bucket, state.replication, state.next_node) = (r.text()?, r.number32()?, r.number()?);
    for _ in 0..r.count()? {
        let node = r.node()?;
        state.nodes.insert(node.id, node);
    }
    for _ in 0..r.count()? {
        state.epochs.push(ShardMap { epoch: Epoch(r.number()?), shards: r.number32()? });
    }
    state.shard_map = state.epochs.last().copied().unwrap_or_default();
    for _ in 0..r.count()? {
        let group = GroupId(r.number()?);
        state.groups.insert(group, r.placement()?);
        state.changed_at.insert(group, r.number()?);
        // Older snapshots list initial members for every group, including meta.
        let initial_members = r.replicas()?;
        if !initial_members.is_empty() && group != META {
            state.initial_members.insert(group, initial_members);
        }
    }
    for _ in 0..r.count()? {
        state.emptied.insert(GroupId(r.number()?));
    }
    Ok(())
}

fn decode_leases(r: &mut FieldReader, state: &mut State) -> Result<(), MetaDecodeError> {
    for _ in 0..r.count()? {
        state.leases.insert(r.text()?, Lease { node: NodeId(r.number()?), fence: r.number()? });
    }
    for _ in 0..r.count()? {
        state.renewals.insert(NodeId(r.number()?), r.number()?);
    }
    Ok(())
}

fn decode_time_and_spread(r: &mut FieldReader, state: &mut State, version: u64) -> Result<(), MetaDecodeError> {
    if version == VERSION_WITH_TIME || (version >= VERSION_WITH_SPREAD && r.number()? != 0) {
        let (last_ms, has_jumped, jumped_ms) = (r.signed()?, r.number()? != 0, r.signed()?);
        state.time = Some(RecordedTime { last_ms, jumped_ms: has_jumped.then_some(jumped_ms) });
    }
    if version >= VERSION_WITH_SPREAD {
        for _ in 0..r.count()? {
            state.spread.insert(Epoch(r.number()?), Arc::new(r.tenants()?));
        }
    }
    Ok(())
}

/// Reads the topology of a version 1 snapshot: nodes without addresses, one epoch, no placements.
fn decode_topology_v1(r: &mut FieldReader, state: &mut State) -> Result<(), MetaDecodeError> {
    for _ in 0..r.count()? {
        let node = r.node_v1()?;
        state.nodes.insert(node.id, node);
    }
    state.replication = DEFAULT_REPLICATION;
    state.next_node = state.nodes.last_key_value().map_or(0, |(node, _)| node.0.saturating_add(1));
    state.shard_map = ShardMap { epoch: Epoch(r.number()?), shards: r.number32()? };
    if state.cluster.is_some() {
        state.epochs.push(state.shard_map);
    }
    Ok(())
}

fn decode_table(r: &mut FieldReader) -> Result<Table, MetaDecodeError> {
    let mut table = Table {
        id: r.text()?,
        version: r.optional()?,
        copied: r.optional()?,
        schema_version: r.number32()?,
        ..Table::default()
    };
    for _ in 0..r.count()? {
        table.transactions.insert(r.text()?, TableTransaction { sequence: r.number()?, version: r.number()? });
    }
    let mut pending = VecDeque::new();
    for _ in 0..r.count()? {
        pending.push_back(r.bytes()?);
    }
    table.pending = pending;
    Ok(table)
}
