//! The command that skips slots for which a rule group had no time. Unlike those of an outage, they count towards
//! `for`, as in Prometheus.
//!
//! *Not here:* when slots are skipped (`pace`).

use super::codec::read_message;
use super::command::{Command, DecisionBase, message_command, reply};
use super::state::State;
use crate::messages::MissSlots;
use metrolith_model::codec::{ByteReader, Malformed};

impl MissSlots {
    pub(crate) fn new(base: &DecisionBase, to: i64) -> Self {
        let mut command = Self { base: Vec::new(), to };
        base.put(&mut command.base);
        command
    }
}

message_command!(14 MissSlots -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let command = read_message::<MissSlots>(r)?;
    let base = DecisionBase::read(&mut ByteReader::new(&command.base))?;
    let checked = state.group_for_decision(&base.key, base.version, base.position).map(drop);
    Ok(reply(checked.and_then(|()| state.miss_slots(&base.key, command.to).map(drop))))
}
