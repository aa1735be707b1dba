//! The command that opens and closes alerts, and their section of a snapshot.
//!
//! *Not here:* the record (`open_alerts`), when the command is proposed (`notify::queue`).

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::state::State;
use crate::messages::UpdateOpenAlerts;
use metrolith_model::codec::{ByteReader, Malformed};

message_command!(21 UpdateOpenAlerts -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    state.open_alerts.apply(read_message(r)?).ok_or_else(|| r.malformed("open alerts"))?;
    Ok(reply(Ok(())))
}

pub(crate) fn restore(state: &mut State, updates: &[UpdateOpenAlerts]) -> Result<(), Malformed> {
    let applied = updates.iter().try_for_each(|update| state.open_alerts.apply(update.clone()));
    applied.ok_or_else(|| ByteReader::new(&[]).malformed("open alerts"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::OpenAlert;
    use crate::replicated::{dispatch, snapshot};
    use metrolith_model::Labels;

    #[test]
    fn open_alerts_survive_a_snapshot_and_leave_nothing_when_closed() {
        let labels = Labels::from_pairs([("alertname", "A")]).canonical().to_owned();
        let empty = UpdateOpenAlerts { tenant: "a".into(), alertmanager: 7, ..UpdateOpenAlerts::default() };
        let opened = [(labels.clone(), OpenAlert { sender: 1, starts_at: 5, ..OpenAlert::default() })].into();
        let mut state = State { level: 11, ..State::default() };
        dispatch::apply(&mut state, 1, &Command::encode(&UpdateOpenAlerts { opened, ..empty.clone() })).unwrap();
        assert_eq!(state.open_alerts.destinations().len(), 1);
        assert_eq!(snapshot::decode(&snapshot::encode(&state).flatten().collect::<Vec<u8>>()).unwrap(), state);
        dispatch::apply(&mut state, 2, &Command::encode(&UpdateOpenAlerts { closed: vec![labels], ..empty })).unwrap();
        assert!(state.open_alerts.destinations().is_empty());
    }
}
