//! Verifies and summarises a node's log without starting Raft.
//!
//! *Invariants:* every entry is read and verified before a summary is returned. The check is not read-only: opening the
//! log truncates a torn tail and starts a new segment.
//!
//! *Not here:* the meaning of entries (state machines).

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::context::LogContext;
use crate::error::RaftError;
use crate::index::GroupLog;
use crate::log::Log;
use crate::metrics::Metrics;
use crate::types::{GroupId, Payload, ReplicaId};
use crate::writer::LogWriterOptions;
use metrolith_env::{Clock, Disk};

/// Bytes of entries read at once.
const READ_BYTES: usize = 1 << 20;

/// A summary of one group's part of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupSummary {
    pub group: GroupId,
    /// This node's replica of the group.
    pub replica: ReplicaId,
    /// The term, the replica voted for, and whether the vote is committed (that replica won).
    pub vote: Option<(u64, u64, bool)>,
    /// Index of the last entry that was purged.
    pub purged: Option<u64>,
    /// Index of the last entry known to be committed.
    pub committed: Option<u64>,
    /// Index of the last entry.
    pub last: Option<u64>,
    /// Number of entries.
    pub entries: u64,
    /// Total size of the state machine payloads.
    pub bytes: u64,
}

/// Reads the log in `dir`, group by group in order of their ids.
pub fn read_log(
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    clock: Arc<dyn Clock>,
    metrics: Metrics,
) -> Result<Vec<GroupSummary>, RaftError> {
    let options = LogWriterOptions { segment_bytes: 64 << 20, log_bytes: u64::MAX, cache_bytes: 0, recycle: false };
    let log = Log::open(disk, dir.clone(), options, LogContext::new(clock, metrics))?;
    let summaries = log.groups().iter().map(|group| summary(&log, group, &dir)).collect();
    log.close();
    summaries
}

fn summary(log: &Log, group: &GroupLog, dir: &Path) -> Result<GroupSummary, RaftError> {
    let (mut next, mut out) = {
        let state = group.state.lock();
        let out = GroupSummary {
            group: group.id,
            replica: ReplicaId(group.replica),
            vote: state.vote.map(|v| (v.leader_id.term, v.leader_id.node_id, v.committed)),
            purged: state.purged.map(|id| id.index()),
            committed: state.committed.map(|id| id.index()),
            last: state.last().map(|id| id.index()),
            entries: 0,
            bytes: 0,
        };
        (state.first, out)
    };
    loop {
        let operation = || format!("read entry {next} of group {} in {}", group.id, dir.display());
        let entries = log.read(group, next, u64::MAX, READ_BYTES).map_err(RaftError::disk(operation()))?;
        if entries.is_empty() {
            return Ok(out);
        }
        next += entries.len() as u64;
        out.entries += entries.len() as u64;
        let bytes = |payload: &Payload| if let Payload::Normal(command) = payload { command.0.len() } else { 0 };
        out.bytes += entries.iter().map(|e| bytes(&e.payload) as u64).sum::<u64>();
    }
}
