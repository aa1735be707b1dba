//! Records the cluster's protocol level in the alerting group's log.
//!
//! `apply` must not read the level from meta, because a replica that replays old entries sees a later one. With the
//! level in the state, all replicas change their behaviour at the same entry.
//!
//! *Not here:* the meaning of levels (`meta::protocol`), when the command is proposed (`client`).

use prost::Message;

use super::codec::read_message;
use super::command::{Command, reply};
use super::state::State;
use crate::codec::{ByteReader, Malformed};
use crate::proto::alerting::RaiseLevel;

impl Command for RaiseLevel {
    type CommandReply = ();
    const KIND: u8 = 13;

    fn put(&self, out: &mut Vec<u8>) {
        out.extend(self.encode_to_vec());
    }
}

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    state.level = state.level.max(read_message::<RaiseLevel>(r)?.level);
    Ok(reply(Ok(())))
}
