//! Reads the snapshot and the entries of a running replica, to keep a copy elsewhere.
//!
//! *Invariants:* reading never delays a purge. What was purged is in the snapshot.
//!
//! *Not here:* the copy (`recovery`), the log of a stopped node (`salvage`).

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Host;
use crate::salvage::NewLog;
use crate::types::{Command, Entry, Payload};
use crate::{Group, RaftError};

/// An index of the log, with a fingerprint that tells diverged logs apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogMark {
    pub index: u64,
    pub fingerprint: u64,
}

/// Consecutive entries.
pub struct EntryRun {
    /// Those for the state machine, with their indexes.
    pub commands: Vec<(u64, Bytes)>,
    /// The fingerprint covers the term and the content.
    pub last: LogMark,
}

pub struct StoredSnapshot {
    /// The fingerprint is the term.
    pub last: LogMark,
    pub bytes: u64,
    pub crc: u32,
    pub body: Box<dyn Read + Send + Sync>,
}

impl Host {
    /// For adding groups with a state, which the host's next start resumes.
    pub fn as_new_log(&self) -> NewLog {
        let inner = &*self.inner;
        let (disk, shared, log) = (Arc::clone(&inner.disk), Arc::clone(&inner.shared), Arc::clone(&inner.log));
        NewLog { disk, dir: inner.options.dir.clone(), shared, log, node: inner.options.node }
    }

    /// Reads about `bytes` of the entries from `first` to `last`; `None` if the log lacks the first. Blocks.
    pub fn read_entries(&self, group: &Group, (first, last): (u64, u64), bytes: usize) -> io::Result<Option<EntryRun>> {
        let entries = self.inner.log.read(&group.inner.log, first, last.saturating_add(1), bytes)?;
        let Some(end) = entries.last().filter(|_| entries[0].log_id.index() == first) else { return Ok(None) };
        let command = |entry: &Entry| match &entry.payload {
            Payload::Normal(Command(bytes)) => Some((entry.log_id.index(), bytes.clone())),
            Payload::Blank | Payload::Membership(_) => None,
        };
        let fingerprint = xxh3_64_with_seed(&command(end).unwrap_or_default().1, end.log_id.committed_leader_id().term);
        let last = LogMark { index: end.log_id.index(), fingerprint };
        Ok(Some(EntryRun { commands: entries.iter().filter_map(command).collect(), last }))
    }
}

impl Group {
    /// The term of an entry, if the log still knows it.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.inner.log.state.lock().id_at(index).map(|id| id.committed_leader_id().term)
    }

    /// The last index of the log, which may not be committed.
    pub fn last_index(&self) -> Option<u64> {
        self.inner.log.state.lock().last().map(|id| id.index())
    }

    #[metrolith_macros::boxed]
    pub async fn stored_snapshot(&self) -> Result<Option<StoredSnapshot>, RaftError> {
        let stored = self.inner.raft.get_snapshot().await.map_err(|e| self.unavailable(&e.to_string()))?;
        Ok(stored.and_then(|stored| {
            let (file, id) = (stored.snapshot, stored.meta.last_log_id?);
            let last = LogMark { index: id.index(), fingerprint: id.committed_leader_id().term };
            Some(StoredSnapshot { last, bytes: file.body_bytes, crc: file.body_crc, body: Box::new(file.reader()) })
        }))
    }
}
