//! Replicates how failed write requests were judged, so that a retry gets the same verdict on any node.
//!
//! *Not here:* what is remembered, and for how long (`ingest::retries`), proposing (`failed_writes_client`).

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::state::State;
use metrolith_formats::proto::ingest::FailedWrite;
use metrolith_model::codec::{ByteReader, Malformed};

message_command!(23 FailedWrite -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    state.failed_writes.insert(read_message::<FailedWrite>(r)?);
    Ok(reply(Ok(())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicated::{dispatch, snapshot};
    use metrolith_catalog::meta::protocol;

    #[test]
    fn a_snapshot_holds_the_first_attempt_of_each_request() {
        let mut state = State { level: protocol::ALERTING_SECTIONS, ..State::default() };
        let attempts =
            [(1, None), (2, Some(0)), (1, Some(5))].map(|(request, newest_ms)| FailedWrite { request, newest_ms });
        for attempt in &attempts {
            dispatch::apply(&mut state, 1, &Command::encode(attempt)).unwrap();
        }
        let bytes: Vec<u8> = snapshot::encode(&state).flatten().collect();
        assert_eq!(snapshot::decode(&bytes).unwrap().failed_writes.0, [attempts[1], attempts[0]]);
    }
}
