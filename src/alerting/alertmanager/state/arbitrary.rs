//! Checks the Alertmanager's state against arbitrary bytes, for fuzzing.

use super::data::State;
use super::handle::StateHandle;
use metrolith_model::codec::ByteReader;

/// Reads `data` as a snapshot's sections, and as entries that each follow their length. Nothing may panic, and the
/// resulting state must survive a snapshot.
pub fn apply_arbitrary(data: &[u8]) {
    let (handle, mut r) = (StateHandle::default(), ByteReader::new(data));
    handle.replace(State::read(data).unwrap_or_default());
    let entries = std::iter::from_fn(|| r.count("entry").and_then(|length| r.take(length, "entry")).ok());
    for (index, entry) in (1..).zip(entries) {
        handle.apply(index, entry);
        handle.record_pulse(entry.len() as i64 * 10_000, metrolith_catalog::meta::protocol::CURRENT);
    }
    let (state, mut bytes) = (handle.snapshot(), Vec::new());
    assert!(state.write(&mut bytes).is_ok(), "BUG: writing to memory failed");
    assert_eq!(State::read(&bytes).ok(), Some(state), "BUG: a snapshot changed the state");
}
