//! The state machine of the alerting group.
//!
//! *Invariants:* entries modify the state in place, because it is large and changes many times a second. Readers hold
//! the lock only briefly. Rule groups are copy-on-write, so a reader can keep one after releasing the lock.
//!
//! *Not here:* the effects of commands (`state`), consensus (`raft`).

use std::io::{self, Read};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;

use super::command::{Command, RecordPulse, reply};
use super::definition::GroupKey;
use super::dispatch;
use super::snapshot::{decode_with_sections, encode};
use super::state::{CommandRejection, RuleGroup, State};
use crate::alertmanager::state as alertmanager;
use metrolith_catalog::meta::protocol::ALERTMANAGER;
use metrolith_raft::{SnapshotWriter, StateMachine};

/// Called with the state after each entry.
pub(crate) type Observer = Box<dyn Fn(&State) + Send + Sync>;

/// The state of this node's replica; clones share it.
#[derive(Clone)]
pub struct AlertingStateHandle {
    state: Arc<RwLock<State>>,
    pub alertmanager: alertmanager::StateHandle,
    applied: watch::Sender<u64>,
    observer: Arc<OnceLock<Observer>>,
}

impl Default for AlertingStateHandle {
    fn default() -> Self {
        Self {
            state: Arc::default(),
            alertmanager: alertmanager::StateHandle::default(),
            applied: watch::Sender::new(0),
            observer: Arc::default(),
        }
    }
}

impl AlertingStateHandle {
    /// Locks the state for reading. Hold the guard only briefly.
    pub fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    /// The current state of a rule group.
    pub fn group(&self, key: &GroupKey) -> Option<Arc<RuleGroup>> {
        self.state.read().groups.get(key).cloned()
    }

    /// Watches the index of the last applied entry.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Installs an observer, which lets a simulation see every decision. Only the first call has an effect.
    pub fn observe(&self, observer: Observer) {
        let _ = self.observer.set(observer);
    }

    /// Resets the state, for example when the replica is removed.
    pub fn clear(&self) {
        self.replace(State::default(), alertmanager::State::default());
    }

    pub(super) fn replace(&self, state: State, alertmanager: alertmanager::State) {
        self.alertmanager.replace(alertmanager);
        let applied = state.applied;
        *self.state.write() = state;
        self.publish(applied);
    }

    /// Notifies the observer and watchers that entry `applied` has been applied.
    fn publish(&self, applied: u64) {
        if let Some(observer) = self.observer.get() {
            observer(&self.state.read());
        }
        self.applied.send_replace(applied);
    }
}

/// The replicated state behind [`StateMachine`].
pub struct Machine(AlertingStateHandle);

impl Machine {
    /// An empty state, published as `handle`.
    pub fn new(handle: AlertingStateHandle) -> Self {
        handle.clear();
        Self(handle)
    }

    pub fn is_pulse(entry: &[u8]) -> bool {
        entry.get(1) == Some(&RecordPulse::KIND)
    }

    fn apply_to_alertmanager(&self, index: u64, entry: &[u8]) -> Bytes {
        let level = self.0.read().level;
        let reply = match level >= ALERTMANAGER {
            true => self.0.alertmanager.apply(index, entry),
            // A snapshot would have no place for the result.
            false => reply::<()>(Err(CommandRejection::Invalid(format!("protocol level {level} has no Alertmanager")))),
        };
        self.0.state.write().applied = index;
        reply.into()
    }

    fn apply_to_rules(&self, index: u64, entry: &[u8]) -> Option<Bytes> {
        let reply = dispatch::apply(&mut self.0.state.write(), index, entry);
        if Self::is_pulse(entry) {
            let newest = self.0.read().nodes.values().map(|pulse| pulse.now_ms).max();
            let level = self.0.read().level;
            self.0.alertmanager.record_pulse(newest.unwrap_or(0), level);
        }
        reply
    }
}

impl StateMachine for Machine {
    fn apply(&mut self, index: u64, entry: &Bytes) -> Bytes {
        let reply = match alertmanager::is_command(entry) {
            true => Some(self.apply_to_alertmanager(index, entry)),
            false => self.apply_to_rules(index, entry),
        };
        let Some(reply) = reply else {
            panic!("entry {index} of the alerting group is from a later release: start this node with that release")
        };
        self.0.publish(index);
        reply
    }

    fn snapshot(&mut self) -> io::Result<SnapshotWriter> {
        let state = self.0.read().clone();
        let alertmanager = self.0.alertmanager.snapshot();
        Ok(Box::new(move |out| {
            encode(&state).try_for_each(|chunk| out.write_all(&chunk))?;
            alertmanager.write(out)
        }))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        let decoded = decode_with_sections(&bytes)
            .and_then(|(state, sections)| Ok((state, alertmanager::State::read(sections)?)));
        let (state, alertmanager) = decoded.map_err(|e| {
            io::Error::new(io::ErrorKind::InvalidData, format!("restore the alerting group from a snapshot: {e}"))
        })?;
        self.0.replace(state, alertmanager);
        Ok(())
    }
}
