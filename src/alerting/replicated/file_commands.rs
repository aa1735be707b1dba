//! The commands on rule files that must not undo what another node has loaded.
//!
//! *Invariants:* their conditions are checked when they are applied, because nodes start at the same time.
//!
//! *Not here:* replacing all groups of files (`command`), when these commands are proposed (`rule_files`).

use super::codec::read_message;
use super::command::{Command, SetFiles, message_command, reply};
use super::definition::GroupOrigin;
use super::state::{CommandRejection, State};
use crate::messages::{ReleaseFiles, SetFirstFiles};
use metrolith_model::codec::{ByteReader, Malformed};

message_command!(19 SetFirstFiles -> ());

impl SetFirstFiles {
    pub(crate) fn of(command: &SetFiles) -> Self {
        let mut files = Vec::new();
        command.put(&mut files);
        Self { files }
    }
}

pub(crate) fn has_file_groups(state: &State) -> bool {
    state.groups.keys().any(|key| key.origin == GroupOrigin::File)
}

/// Sets the groups of files only if there are none.
pub(super) fn apply_first(state: &mut State, index: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let command = read_message::<SetFirstFiles>(r)?;
    if has_file_groups(state) {
        return Ok(reply::<()>(Err(CommandRejection::Stale)));
    }
    SetFiles::apply(state, index, &mut ByteReader::new(&command.files))
}

// The reply is the number of nodes that still have files.
message_command!(20 ReleaseFiles -> u64);

/// Forgets the files of some nodes. The groups of files go with the last one.
pub(super) fn apply_release(state: &mut State, index: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let command = read_message::<ReleaseFiles>(r)?;
    state.files.retain(|node, _| !command.nodes.contains(&node.0));
    if state.files.is_empty() {
        state.define(index, |key| key.origin == GroupOrigin::File, Vec::new());
    }
    Ok(reply(Ok(state.files.len() as u64)))
}
