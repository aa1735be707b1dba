//! Snapshots of the alerting group (`format.md`).
//!
//! *Invariants:* every version stays readable, and only the newest is written.
//!
//! *Not here:* when snapshots are taken (`raft`), the encoding of a rule's state (`delta`).

use std::iter;
use std::sync::Arc;

use prost::Message;

use super::codec::{put_labels, put_time, read_labels, read_message, read_time};
use super::definition::{Definition, GroupKey};
use super::delta::{put_rule, read_rule};
use super::elected::ElectedReplica;
use super::log::AlertLog;
use super::pending_parts::PendingParts;
use super::sections;
use super::state::{Pulse, RuleGroup, RuleState, SlotGap, State, StepPosition};
use crate::messages::Sections;
use metrolith_model::codec::{ByteReader, Malformed, put_str, put_varint, put_zigzag};
use metrolith_model::{NodeId, TenantId};

/// The first format. The next three each add one part at the end.
const VERSION: u8 = 1;
/// Adds incomplete decisions: a large decision arrives as several entries, its *parts*.
const VERSION_WITH_PARTS: u8 = 2;
/// Adds the elected replica of each HA pair of Prometheus servers.
const VERSION_WITH_ELECTIONS: u8 = 3;
/// Adds [`Sections`], which later additions extend.
const VERSION_WITH_SECTIONS: u8 = 4;

/// Encodes a snapshot one group at a time, because the whole state may be large.
pub fn encode(state: &State) -> impl Iterator<Item = Vec<u8>> {
    let groups = state.groups.iter().map(|(key, group)| encode_group(key, group));
    let mut part_count = Vec::new();
    put_varint(&mut part_count, state.parts.len() as u64);
    let parts = state.parts.iter().map(|(key, parts)| {
        let mut out = Vec::new();
        key.put(&mut out);
        parts.put(&mut out);
        out
    });
    let end = [encode_elections(state), sections::collect(state).encode_to_vec()];
    iter::once(encode_header(state)).chain(groups).chain([part_count]).chain(parts).chain(end)
}

fn encode_elections(state: &State) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint(&mut out, state.elected.len() as u64);
    for ((tenant, cluster), elected) in &state.elected {
        [tenant.as_str(), cluster, &elected.replica].iter().for_each(|text| put_str(&mut out, text));
        put_zigzag(&mut out, elected.since_ms);
        put_zigzag(&mut out, elected.seen_ms);
    }
    out
}

fn encode_header(state: &State) -> Vec<u8> {
    let mut out = vec![VERSION_WITH_SECTIONS];
    put_varint(&mut out, state.applied);
    put_varint(&mut out, state.nodes.len() as u64);
    for (node, pulse) in &state.nodes {
        put_varint(&mut out, node.0);
        put_varint(&mut out, pulse.entry);
        put_zigzag(&mut out, pulse.wall_ms);
        put_zigzag(&mut out, pulse.now_ms);
        put_zigzag(&mut out, pulse.available_since_ms);
    }
    put_varint(&mut out, state.files.len() as u64);
    for (node, digest) in &state.files {
        put_varint(&mut out, node.0);
        out.extend_from_slice(&digest.to_le_bytes());
    }
    put_varint(&mut out, state.groups.len() as u64);
    out
}

fn encode_group(key: &GroupKey, group: &RuleGroup) -> Vec<u8> {
    let mut out = Vec::new();
    key.put(&mut out);
    group.definition.put(&mut out);
    put_varint(&mut out, group.version);
    put_time(&mut out, group.position.map(|position| position.slot));
    put_varint(&mut out, u64::from(group.position.map_or(0, |position| position.step)));
    put_time(&mut out, group.gap.map(|gap| gap.from));
    put_time(&mut out, group.gap.map(|gap| gap.to));
    put_varint(&mut out, group.missed);
    put_varint(&mut out, group.removed_series.len() as u64);
    group.removed_series.iter().for_each(|labels| put_labels(&mut out, labels));
    group.log.put(&mut out);
    // `put_rule` writes the difference between two states, so starting from the default writes the whole state.
    group.rules.iter().for_each(|rule| put_rule(&mut out, &RuleState::default(), rule));
    out
}

#[cfg(test)]
pub(crate) fn decode(bytes: &[u8]) -> Result<State, Malformed> {
    decode_with_sections(bytes).map(|(state, _)| state)
}

/// Also returns the encoded sections, among which the Alertmanager finds its own.
pub(super) fn decode_with_sections(bytes: &[u8]) -> Result<(State, &[u8]), Malformed> {
    let mut r = ByteReader::new(bytes);
    let version = r.byte("version")?;
    if !(VERSION..=VERSION_WITH_SECTIONS).contains(&version) {
        return Err(r.malformed("version"));
    }
    let mut state = State { applied: r.varint("index")?, ..State::default() };
    for _ in 0..r.count("nodes")? {
        let node = NodeId(r.varint("node")?);
        let entry = r.varint("entry")?;
        let (wall_ms, now_ms, available_since_ms) = (r.zigzag("time")?, r.zigzag("time")?, r.zigzag("time")?);
        let pulse = Pulse { entry, wall_ms, now_ms, available_since_ms };
        state.nodes.insert(node, pulse);
    }
    for _ in 0..r.count("files")? {
        let node = NodeId(r.varint("node")?);
        state.files.insert(node, u128::from(r.u64("digest")?) | u128::from(r.u64("digest")?) << 64);
    }
    for _ in 0..r.count("groups")? {
        let (key, group) = decode_group(&mut r)?;
        state.groups.insert(key, Arc::new(group));
    }
    if version >= VERSION_WITH_PARTS {
        for _ in 0..r.count("decisions")? {
            state.parts.insert(GroupKey::read(&mut r)?, PendingParts::read(&mut r)?);
        }
    }
    if version >= VERSION_WITH_ELECTIONS {
        for _ in 0..r.count("clusters")? {
            let tenant = TenantId::new(r.str("tenant")?).map_err(|_| r.malformed("tenant"))?;
            let (cluster, replica) = (r.str("cluster")?.to_owned(), r.str("replica")?.to_owned());
            let (since_ms, seen_ms) = (r.zigzag("time")?, r.zigzag("time")?);
            state
                .elected
                .insert((tenant, cluster), ElectedReplica { replica, since_ms, seen_ms, ..ElectedReplica::default() });
        }
    }
    let encoded_sections = r.rest();
    if version >= VERSION_WITH_SECTIONS {
        sections::restore(&mut state, &read_message::<Sections>(&mut r)?)?;
    }
    if r.is_empty() { Ok((state, encoded_sections)) } else { Err(r.malformed("end")) }
}

fn decode_group(r: &mut ByteReader<'_>) -> Result<(GroupKey, RuleGroup), Malformed> {
    let (key, definition) = (GroupKey::read(r)?, Definition::read(r)?);
    let (version, slot, step) = (r.varint("version")?, read_time(r)?, r.varint("step")? as u32);
    let gap = read_time(r)?.zip(read_time(r)?).map(|(from, to)| SlotGap { from, to });
    let missed = r.varint("slots")?;
    let removed_series = (0..r.count("series")?).map(|_| read_labels(r)).collect::<Result<_, _>>()?;
    let log = AlertLog::read(r)?;
    let rules = definition.group.rules.iter().map(|_| read_rule(r, &RuleState::default())).collect::<Result<_, _>>()?;
    let position = slot.map(|slot| StepPosition { slot, step });
    let definition = Arc::new(definition);
    Ok((key, RuleGroup { definition, version, position, gap, missed, rules, removed_series, log }))
}
