//! Records the cluster's protocol level in the alerting group's log.
//!
//! `apply` must not read the level from meta, because a replica that replays old entries sees a later one. With the
//! level in the state, all replicas change their behaviour at the same entry.
//!
//! *Not here:* the meaning of levels (`meta::protocol`), when the command is proposed (`client`).

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::state::State;
use crate::messages::RaiseLevel;
use metrolith_model::codec::{ByteReader, Malformed};

message_command!(13 RaiseLevel -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    state.level = state.level.max(read_message::<RaiseLevel>(r)?.level);
    Ok(reply(Ok(())))
}
