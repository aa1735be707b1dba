//! Makes a change of a posted rule group depend on the version that its client has seen.
//!
//! *Invariants:* the version of a group is the log index of its definition, and 0 while there is no such group.
//!
//! *Not here:* the changes (`command`), telling a repeated request from a conflict (`api::http::rules::ruler`).

use super::command::{AdoptGroup, Command, DeleteGroups, SetGroup, reply};
use super::definition::GroupKey;
use super::state::{CommandRejection, State};
use metrolith_model::codec::{ByteReader, Malformed, put_varint};

pub(super) const KIND: u8 = 39;

/// A command that is rejected as stale unless a group has a version.
pub(super) struct IfVersion<'a, C> {
    pub key: &'a GroupKey,
    pub version: u64,
    pub command: &'a C,
}

impl<C: Command> Command for IfVersion<'_, C> {
    type CommandReply = C::CommandReply;
    const KIND: u8 = KIND;

    fn put(&self, out: &mut Vec<u8>) {
        self.key.put(out);
        put_varint(out, self.version);
        out.push(C::KIND);
        self.command.put(out);
    }
}

pub(super) fn apply(state: &mut State, index: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let (key, version) = (GroupKey::read(r)?, r.varint("version")?);
    match r.byte("command")? {
        _ if state.version_of(&key) != version => Ok(reply::<()>(Err(CommandRejection::Stale))),
        SetGroup::KIND => SetGroup::apply(state, index, r),
        AdoptGroup::KIND => AdoptGroup::apply(state, index, r),
        DeleteGroups::KIND => DeleteGroups::apply(state, index, r),
        kind => Ok(reply::<()>(Err(CommandRejection::Invalid(format!("command {kind} changes no rule group"))))),
    }
}

impl State {
    pub(super) fn version_of(&self, key: &GroupKey) -> u64 {
        self.groups.get(key).map_or(0, |group| group.version)
    }
}
