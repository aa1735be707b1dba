//! Meta's state machine: applies entries and publishes the state.
//!
//! *Invariants:* published states are immutable, so readers can hold them indefinitely without blocking an apply. Every
//! replica rejects a malformed entry identically; none is skipped silently. An entry from a later release stops the
//! process, because newer nodes apply it and the replicas would diverge.
//!
//! *Not here:* the effects of commands (`state`), snapshot encoding (`snapshot`), consensus (`raft`).

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;

use super::amendment::Amendment;
use super::codec::MetaDecodeError;
use super::command::Command;
use super::reply::{MetaReply, Refusal};
use super::snapshot;
use super::state::State;
use metrolith_model::TenantId;
use metrolith_raft::{SnapshotWriter, StateMachine};

/// Maximum snapshot size to read; enough for the pending table versions and a million tenants.
const SNAPSHOT_MAX_BYTES: u64 = 1 << 30;

/// The replicated state behind [`StateMachine`].
pub struct MetaMachine {
    state: Arc<State>,
    publisher: watch::Sender<Arc<State>>,
}

/// A handle to the newest state this node has applied.
#[derive(Clone, Debug)]
pub struct Views(watch::Receiver<Arc<State>>);

impl MetaMachine {
    /// Creates an empty state machine and a handle to its published state.
    pub fn new() -> (Self, Views) {
        let state = Arc::new(State::default());
        let (publisher, views) = watch::channel(state.clone());
        (Self { state, publisher }, Views(views))
    }
}

impl Views {
    pub fn current(&self) -> Arc<State> {
        self.0.borrow().clone()
    }

    /// Waits for a state newer than the last one this handle waited for; `None` if the machine is gone.
    pub async fn changed(&mut self) -> Option<Arc<State>> {
        self.0.changed().await.ok()?;
        Some(self.0.borrow_and_update().clone())
    }

    /// Waits until the entry at `index` is applied here; `None` if the machine is gone.
    pub async fn applied(&mut self, index: u64) -> Option<Arc<State>> {
        self.0.wait_for(|state| state.applied >= index).await.ok().map(|state| state.clone())
    }

    /// Waits until this version of a tenant's table is known here; `None` if the machine is gone.
    pub async fn wait_for_table(&mut self, tenant: &TenantId, version: u64) -> Option<Arc<State>> {
        let has_version =
            |state: &Arc<State>| state.tables.get(tenant).is_some_and(|table| table.version >= Some(version));
        self.0.wait_for(has_version).await.ok().map(|state| state.clone())
    }
}

impl StateMachine for MetaMachine {
    fn apply(&mut self, index: u64, entry: &Bytes) -> Bytes {
        // The state is shared with readers, so this clones it. That is cheap: tables are shared, and entries are
        // infrequent.
        let state = Arc::make_mut(&mut self.state);
        state.applied = index;
        let applied = match Command::decode(entry) {
            Err(MetaDecodeError::Unknown(_)) => Amendment::decode(entry).map(|amendment| amendment.apply(state)),
            command => command.map(|command| state.apply(command)),
        };
        let reply = match applied {
            Ok(reply) => reply,
            Err(MetaDecodeError::Unknown(kind)) => {
                panic!("entry {index} of meta is from a later release (kind {kind}): start this node with that release")
            }
            Err(e) => MetaReply::Refused(Refusal::Invalid(e.to_string())),
        };
        self.publisher.send_replace(self.state.clone());
        reply.encode()
    }

    fn snapshot(&mut self) -> io::Result<SnapshotWriter> {
        let state = self.state.clone();
        Ok(Box::new(move |out| out.write_all(&snapshot::encode(&state))))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        from.take(SNAPSHOT_MAX_BYTES).read_to_end(&mut bytes)?;
        let state = snapshot::decode(bytes.into())
            .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, format!("restore meta from a snapshot: {e}")))?;
        self.state = Arc::new(state);
        self.publisher.send_replace(self.state.clone());
        Ok(())
    }
}

#[cfg(test)]
mod tests;
