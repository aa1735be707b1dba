//! The commands in the alerting group's log, each with its reply type.
//!
//! *Invariants:* a command number never changes its meaning. Every replica rejects a malformed entry in the same way.
//! An entry from a later release terminates the process (`machine`), so the leader checks [`is_known`] before
//! proposing.
//!
//! *Not here:* the effects of commands (`state`).

use bytes::Bytes;

use super::definition::{Definition, GroupKey, Origin};
use super::delta::{put_rule, put_time, read_rule, read_time};
use super::elections::Hear;
use super::log::Told;
use super::parts::{DecideParts, Part};
use super::state::{Position, Pulse, Refusal, RuleGroup, RuleState, State};
use crate::ingest::codec::{Malformed, Reader, put_str, put_varint, put_zigzag};
use crate::model::{NodeId, TenantId};

/// Format version of entries and replies.
const VERSION: u8 = 1;

/// A command for the alerting state machine.
pub trait Command {
    /// The reply on success.
    type Answer: Answer;
    /// The command number in the encoded entry.
    const KIND: u8;
    /// Appends the encoded payload.
    fn put(&self, out: &mut Vec<u8>);

    /// Encodes the command as a log entry.
    fn encode(&self) -> Bytes {
        let mut out = vec![VERSION, Self::KIND];
        self.put(&mut out);
        out.into()
    }

    /// Decodes the state machine's reply.
    fn answer(reply: &[u8]) -> Result<Result<Self::Answer, Refusal>, Malformed> {
        let mut r = Reader::new(reply);
        Ok(match r.byte("answer")? {
            0 => Ok(Self::Answer::read(&mut r)?),
            1 => Err(Refusal::Gone),
            2 => Err(Refusal::Stale),
            3 => Err(Refusal::Ahead),
            _ => Err(Refusal::Invalid(r.str("refusal")?.to_owned())),
        })
    }
}

/// The payload of a successful reply.
pub trait Answer: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn read(r: &mut Reader<'_>) -> Result<Self, Malformed>;
}

impl Answer for () {
    fn put(&self, _: &mut Vec<u8>) {}

    fn read(_: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(())
    }
}

/// A number of groups, or the result of an HA election.
impl Answer for u64 {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, *self);
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        r.varint("number")
    }
}

/// Decodes a command, applies it and returns the encoded reply.
type Apply = fn(&mut State, u64, &mut Reader<'_>) -> Result<Vec<u8>, Malformed>;

/// All commands by number.
const COMMANDS: [(u8, Apply); 12] = [
    (SetFiles::KIND, SetFiles::apply),
    (SetGroup::KIND, SetGroup::apply),
    (DeleteGroups::KIND, DeleteGroups::apply),
    (Beat::KIND, Beat::apply),
    (StrikeOff::KIND, StrikeOff::apply),
    (Decide::KIND, Decide::apply),
    (Skip::KIND, Skip::apply),
    (Report::KIND, Report::apply),
    (AdoptGroup::KIND, AdoptGroup::apply),
    (Part::KIND, Part::apply),
    (DecideParts::KIND, DecideParts::apply),
    (Hear::KIND, Hear::apply),
];

/// Whether this release can apply an entry.
pub fn is_known(entry: &[u8]) -> bool {
    matches!(entry, [VERSION, kind, ..] if COMMANDS.iter().any(|(known, _)| known == kind))
}

/// Applies an entry. Returns `None` if the entry needs a later release.
pub(super) fn apply(state: &mut State, index: u64, entry: &[u8]) -> Option<Bytes> {
    let mut r = Reader::new(entry);
    let known = is_known(entry).then(|| Some((r.byte("version").ok()?, r.byte("command").ok()?))).flatten()?;
    let (_, apply) = COMMANDS.iter().find(|(kind, _)| *kind == known.1)?;
    state.applied = index;
    let answer = apply(state, index, &mut r).unwrap_or_else(|e| reply::<()>(Err(Refusal::Invalid(e.to_string()))));
    Some(answer.into())
}

pub(super) fn reply<A: Answer>(outcome: Result<A, Refusal>) -> Vec<u8> {
    let mut out = Vec::new();
    match outcome {
        Ok(answer) => {
            out.push(0);
            answer.put(&mut out);
        }
        Err(Refusal::Gone) => out.push(1),
        Err(Refusal::Stale) => out.push(2),
        Err(Refusal::Ahead) => out.push(3),
        Err(Refusal::Invalid(why)) => {
            out.push(4);
            put_str(&mut out, &why);
        }
    }
    out
}

/// Replaces the groups of all rule files.
#[derive(Debug, Clone, PartialEq)]
pub struct SetFiles {
    /// The node that read the files.
    pub node: NodeId,
    /// Hash of the groups in the files.
    pub digest: u128,
    pub groups: Vec<(GroupKey, Definition)>,
}

impl Command for SetFiles {
    type Answer = ();
    const KIND: u8 = 1;

    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.node.0);
        out.extend_from_slice(&self.digest.to_le_bytes());
        put_varint(out, self.groups.len() as u64);
        for (key, definition) in &self.groups {
            key.put(out);
            definition.put(out);
        }
    }
}

impl SetFiles {
    fn apply(state: &mut State, index: u64, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let node = NodeId(r.varint("node")?);
        let digest = u128::from(r.u64("digest")?) | u128::from(r.u64("digest")?) << 64;
        let group = |r: &mut Reader<'_>| Ok((GroupKey::read(r)?, Definition::read(r)?));
        let groups = (0..r.count("groups")?).map(|_| group(r)).collect::<Result<_, Malformed>>()?;
        state.files.insert(node, digest);
        state.define(index, |key| key.origin == Origin::File, groups);
        Ok(reply(Ok(())))
    }
}

/// Adds a group of the configuration API, or replaces it.
#[derive(Debug, Clone, PartialEq)]
pub struct SetGroup {
    pub key: GroupKey,
    pub definition: Definition,
}

impl Command for SetGroup {
    type Answer = ();
    const KIND: u8 = 2;

    fn put(&self, out: &mut Vec<u8>) {
        self.key.put(out);
        self.definition.put(out);
    }
}

impl SetGroup {
    fn apply(state: &mut State, index: u64, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let (key, definition) = (GroupKey::read(r)?, Definition::read(r)?);
        state.define(index, |other| *other == key, vec![(key.clone(), definition)]);
        Ok(reply(Ok(())))
    }
}

/// Like [`SetGroup`], but new alerting rules inherit the alerts of identical rules in the tenant's other groups. Tools
/// rename a group by creating it under the new name before deleting the old one.
#[derive(Debug, Clone, PartialEq)]
pub struct AdoptGroup(pub SetGroup);

impl Command for AdoptGroup {
    type Answer = ();
    const KIND: u8 = 9;

    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }
}

impl AdoptGroup {
    fn apply(state: &mut State, index: u64, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let (key, definition) = (GroupKey::read(r)?, Definition::read(r)?);
        let alerts = state.alerts_elsewhere(&key, &definition);
        state.define(index, |other| *other == key, vec![(key.clone(), definition)]);
        state.adopt(&key, alerts);
        Ok(reply(Ok(())))
    }
}

/// Deletes configuration API groups: one group, a whole namespace, or all groups of a tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteGroups {
    pub tenant: TenantId,
    /// Restricts the deletion to this namespace.
    pub namespace: Option<String>,
    /// Restricts the deletion to groups with this name.
    pub name: Option<String>,
}

impl Command for DeleteGroups {
    type Answer = u64;
    const KIND: u8 = 3;

    fn put(&self, out: &mut Vec<u8>) {
        put_str(out, self.tenant.as_str());
        for text in [&self.namespace, &self.name] {
            put_varint(out, u64::from(text.is_some()));
            text.iter().for_each(|text| put_str(out, text));
        }
    }
}

impl DeleteGroups {
    fn apply(state: &mut State, index: u64, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let tenant = r.str("tenant")?;
        let mut optional = || (r.varint("flag")? == 1).then(|| r.str("name")).transpose();
        let (namespace, name): (Option<&str>, Option<&str>) = (optional()?, optional()?);
        let is_meant = |key: &GroupKey| {
            key.origin == Origin::Api
                && key.tenant.as_str() == tenant
                && namespace.is_none_or(|namespace| key.namespace == namespace)
                && name.is_none_or(|name| key.name == name)
        };
        let before = state.groups.len();
        state.define(index, is_meant, Vec::new());
        Ok(reply(Ok((before - state.groups.len()) as u64)))
    }
}

/// Records a pulse, which shows that a node is alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Beat {
    pub node: NodeId,
    /// The node's wall clock, in milliseconds.
    pub wall_ms: i64,
    /// The node's estimate of cluster time.
    pub now_ms: i64,
    /// The time since which all shards have been available to the node.
    pub whole_since_ms: i64,
}

impl Command for Beat {
    type Answer = ();
    const KIND: u8 = 4;

    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.node.0);
        put_zigzag(out, self.wall_ms);
        put_zigzag(out, self.now_ms);
        put_zigzag(out, self.whole_since_ms);
    }
}

impl Beat {
    fn apply(state: &mut State, index: u64, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let node = NodeId(r.varint("node")?);
        let (wall_ms, now_ms, whole_since_ms) = (r.zigzag("time")?, r.zigzag("time")?, r.zigzag("time")?);
        let pulse = Pulse { entry: index, wall_ms, now_ms, whole_since_ms };
        state.nodes.insert(node, pulse);
        Ok(reply(Ok(())))
    }
}

/// Removes a node from the possible owners, unless it has sent another pulse since `last_pulse`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StrikeOff {
    pub node: NodeId,
    /// Log index of the node's last pulse.
    pub last: u64,
}

impl Command for StrikeOff {
    type Answer = ();
    const KIND: u8 = 5;

    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.node.0);
        put_varint(out, self.last);
    }
}

impl StrikeOff {
    fn apply(state: &mut State, _: u64, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let (node, last) = (NodeId(r.varint("node")?), r.varint("entry")?);
        if state.nodes.get(&node).is_some_and(|pulse| pulse.entry == last) {
            state.nodes.remove(&node);
        }
        Ok(reply(Ok(())))
    }
}

/// The group state that a decision was computed from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Base {
    pub key: GroupKey,
    /// Version of the group's definition.
    pub version: u64,
    /// Position of the previous decision.
    pub position: Option<Position>,
}

impl Base {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        self.key.put(out);
        put_varint(out, self.version);
        put_time(out, self.position.map(|position| position.slot));
        put_varint(out, u64::from(self.position.map_or(0, |position| position.step)));
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (key, version, slot, step) = (GroupKey::read(r)?, r.varint("version")?, read_time(r)?, r.varint("step")?);
        Ok(Self { key, version, position: slot.map(|slot| Position { slot, step: step as u32 }) })
    }
}

/// The results of a step.
#[derive(Debug, Clone, PartialEq)]
pub struct Decide {
    pub(super) base: Base,
    pub(super) at: Position,
    /// The new states of the step's rules, delta-encoded against the base state.
    pub(super) rules: Vec<u8>,
}

impl Decide {
    /// Encodes the results of a step. `base` must identify `group`.
    pub fn new(base: Base, group: &RuleGroup, at: Position, rules: &[RuleState]) -> Self {
        let mut out = Vec::new();
        let before = &group.rules[group.definition.step(at.step)];
        before.iter().zip(rules).for_each(|(before, rule)| put_rule(&mut out, before, rule));
        Self { base, at, rules: out }
    }

    /// Encoded size of the results.
    pub fn bytes(&self) -> usize {
        self.rules.len()
    }

    fn apply(state: &mut State, _: u64, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let (base, at) = (Base::read(r)?, Position { slot: r.zigzag("slot")?, step: r.varint("step")? as u32 });
        Self::take(state, &base, at, r)
    }

    /// Applies the results in the rest of `r`, unless the group has changed since `base`.
    pub(super) fn take(state: &mut State, base: &Base, at: Position, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let group = match state.deciding(&base.key, base.version, base.position) {
            Ok(group) => group,
            Err(refusal) => return Ok(reply::<()>(Err(refusal))),
        };
        let before = &group.rules[group.definition.step(at.step)];
        let rules = before.iter().map(|before| read_rule(r, before)).collect::<Result<_, _>>()?;
        Ok(reply(state.decide(&base.key, at, rules)))
    }
}

impl Command for Decide {
    type Answer = ();
    const KIND: u8 = 6;

    fn put(&self, out: &mut Vec<u8>) {
        self.base.put(out);
        put_zigzag(out, self.at.slot);
        put_varint(out, u64::from(self.at.step));
        out.extend_from_slice(&self.rules);
    }
}

/// Skips slots of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Skip {
    pub base: Base,
    /// The last slot to skip.
    pub to: i64,
}

impl Command for Skip {
    type Answer = ();
    const KIND: u8 = 7;

    fn put(&self, out: &mut Vec<u8>) {
        self.base.put(out);
        put_zigzag(out, self.to);
    }
}

impl Skip {
    fn apply(state: &mut State, _: u64, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let (base, to) = (Base::read(r)?, r.zigzag("slot")?);
        let checked = state.deciding(&base.key, base.version, base.position).map(drop);
        Ok(reply(checked.and_then(|()| state.jump(&base.key, to))))
    }
}

/// Records a notification attempt in a group's event log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub key: GroupKey,
    pub told: Told,
}

impl Command for Report {
    type Answer = ();
    const KIND: u8 = 8;

    fn put(&self, out: &mut Vec<u8>) {
        self.key.put(out);
        self.told.put(out);
    }
}

impl Report {
    fn apply(state: &mut State, _: u64, r: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let (key, told) = (GroupKey::read(r)?, Told::read(r)?);
        Ok(reply(state.report(&key, told)))
    }
}
