//! Splits decisions that are too large for one entry. A hundred thousand new alerts in one entry would stall the log,
//! and a few hundred thousand would not fit.
//!
//! *Terms:* a *part* is a piece of a step's encoded results. An *attempt* proposes all parts under one random token.
//!
//! *Invariants:* parts are accepted in order and from one attempt at a time. A decision applies all parts atomically.
//! Pending parts are discarded when another attempt begins, or when the rule group advances or is redefined.
//!
//! *Not here:* the effect of a decision (`state`), the size threshold (`group_task`).

use bytes::Bytes;

use super::codec::read_bytes;
use super::command::{Command, Decide, DecisionBase, reply};
use super::definition::GroupKey;
use super::pending_parts::PendingParts;
use super::state::{CommandRejection, State, StepPosition};
use metrolith_model::codec::{ByteReader, Malformed, put_bytes, put_varint, put_zigzag};

/// A part of the results of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DecisionPart {
    key: GroupKey,
    token: u64,
    number: u64,
    bytes: Bytes,
}

impl Command for DecisionPart {
    type CommandReply = ();
    const KIND: u8 = 10;

    fn put(&self, out: &mut Vec<u8>) {
        self.key.put(out);
        put_varint(out, self.token);
        put_varint(out, self.number);
        put_bytes(out, &self.bytes);
    }
}

impl DecisionPart {
    pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
        let (key, token, number) = (GroupKey::read(r)?, r.varint("token")?, r.varint("number")?);
        let bytes = read_bytes(r)?;
        if !state.groups.contains_key(&key) {
            return Ok(reply::<()>(Err(CommandRejection::Gone)));
        }
        let pending = state.parts.entry(key).or_default();
        if number == 0 && pending.token != token {
            *pending = PendingParts { token, parts: Vec::new() };
        }
        let received = pending.parts.len() as u64;
        if pending.token != token || number > received {
            return Ok(reply::<()>(Err(CommandRejection::Stale)));
        }
        // Duplicates are ignored: a part may be proposed again after a lost reply.
        if number == received {
            pending.parts.push(bytes);
        }
        Ok(reply(Ok(())))
    }
}

/// Like [`Decide`], for results that were sent in parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DecideParts {
    base: DecisionBase,
    at: StepPosition,
    token: u64,
    count: u64,
}

impl Command for DecideParts {
    type CommandReply = ();
    const KIND: u8 = 11;

    fn put(&self, out: &mut Vec<u8>) {
        self.base.put(out);
        put_zigzag(out, self.at.slot);
        put_varint(out, u64::from(self.at.step));
        put_varint(out, self.token);
        put_varint(out, self.count);
    }
}

impl DecideParts {
    pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
        let (base, at) =
            (DecisionBase::read(r)?, StepPosition { slot: r.zigzag("slot")?, step: r.varint("step")? as u32 });
        let (token, count) = (r.varint("token")?, r.varint("parts")?);
        let is_complete = |pending: &&PendingParts| pending.token == token && pending.parts.len() as u64 == count;
        // A superseded attempt must not remove the parts of the newer one.
        let Some(results) = state.parts.get(&base.key).filter(is_complete).map(|pending| pending.parts.concat()) else {
            return Ok(reply::<()>(Err(CommandRejection::Stale)));
        };
        state.parts.remove(&base.key);
        Decide::apply_results(state, &base, at, &mut ByteReader::new(&results))
    }
}

impl Decide {
    /// Splits the results into parts of at most `bytes` bytes, and returns them with the command that commits them.
    pub(crate) fn split(&self, token: u64, bytes: usize) -> (impl Iterator<Item = DecisionPart>, DecideParts) {
        let (base, rules) = (&self.base, &self.rules);
        let decide = DecideParts { base: base.clone(), at: self.at, token, count: rules.chunks(bytes).len() as u64 };
        let part = move |(number, bytes)| DecisionPart {
            key: base.key.clone(),
            token,
            number,
            bytes: Bytes::copy_from_slice(bytes),
        };
        ((0..).zip(rules.chunks(bytes)).map(part), decide)
    }
}
