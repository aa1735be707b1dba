//! Closes windows, and tells when that should not wait for the next pass.
//!
//! *Invariants:* all windows of history close together. History takes a small part of the heads and of the flush
//! backlog, so that it never stops other writes while the bucket is away.
//!
//! *Not here:* which windows are due, and flushing them (`flusher`).

use std::sync::Arc;
use std::time::Duration;

use super::flusher::Flusher;
use crate::IngestError;
use crate::backfill::history_before;
use crate::shard::entry::close_entry;
use crate::shard::history::close_history_entry;
use crate::shard::ingester::Shard;
use metrolith_env::{LongLock, crash};

/// A close locks its shard while it visits every series. Without a rest after it, a write would follow the closes from
/// shard to shard, and wait for them all. The rest is twice as long as the close, so it grows on a busy node.
const MAX_REST: Duration = Duration::from_secs(1);
/// The close of a smaller shard takes mostly the time of its replication.
const MIN_SERIES_TO_REST: usize = 2000;

/// History may take `head.max_memory_bytes` and `flush.max_backlog_bytes`, divided by this.
const HISTORY_DIVISOR: u64 = 8;

impl Flusher {
    pub(super) async fn close(&self, shard: &Shard, starts: &[i64]) -> Result<(), IngestError> {
        let end = history_before(self.clock.now_ms());
        let is_history = |start: &&i64| **start < end;
        let history = starts.iter().find(is_history).map(|_| close_history_entry(end));
        let others = starts.iter().filter(|start| !is_history(start)).map(|start| close_entry(*start));
        for entry in Vec::from_iter(history.into_iter().chain(others)) {
            if let Some(upgrade) = shard.upgrade_entry() {
                shard.propose_flush_step(upgrade).await?;
            }
            let started_at = self.clock.monotonic();
            shard.propose_flush_step(entry).await?;
            crash::point("flush-closed");
            let series = shard.state.lock_read().head.series_count();
            if series >= MIN_SERIES_TO_REST {
                tokio::time::sleep(MAX_REST.min(self.clock.monotonic().saturating_sub(started_at) * 2)).await;
            }
        }
        Ok(())
    }

    /// Closes and flushes the history of the shards led here.
    #[metrolith_macros::boxed]
    pub async fn flush_history(&self) -> Result<(), IngestError> {
        let (end, mut led) = (history_before(self.clock.now_ms()), self.shards.all().to_vec());
        let has_history = |shard: &Shard| shard.state.lock_read().head.windows().first().is_some_and(|w| w.start < end);
        led.retain(|shard| shard.group.is_leader() && has_history(shard));
        if led.is_empty() {
            return Ok(());
        }
        let _pass_guard = self.pass.lock().await;
        for shard in &led {
            self.close(shard, &shard.windows_to_close(|start| start < end)).await?;
        }
        self.flush_closed().await
    }

    /// The part of its room that history takes in this node's heads.
    pub(crate) fn history_fill(&self) -> f64 {
        let end = history_before(self.clock.now_ms());
        let bytes: u64 = self.shards.all().iter().map(|shard| shard.state.lock_read().head.history_bytes(end)).sum();
        let room = self.config.head.max_memory_bytes.0.min(self.config.flush.max_backlog_bytes.0) / HISTORY_DIVISOR;
        bytes as f64 / room as f64
    }

    /// Whether history has to be flushed now, to leave room for more.
    pub(super) fn is_history_due(&self) -> bool {
        let (end, is_half_full) = (history_before(self.clock.now_ms()), self.history_fill() > 0.5);
        let is_due = |shard: &Arc<Shard>| {
            let head = &shard.state.lock_read().head;
            head.can_flush_history(end) && (is_half_full || !head.has_room_for_history())
        };
        self.shards.all().iter().any(|shard| is_due(shard) && shard.group.is_leader())
    }

    /// Whether a pass should begin now. An ended epoch is sealed as soon as the new shards have leaders.
    pub fn is_pass_due(&self) -> bool {
        let awaits_seal = |shard: &Arc<Shard>| {
            self.has_epoch_ended(shard) && shard.group.is_leader() && !shard.state.lock_read().ledger.sealed
        };
        let have_leaders = self.views.current().initial_members.keys().all(|group| group.shard().is_none());
        (have_leaders && self.shards.all().iter().any(awaits_seal)) || self.is_history_due()
    }
}
