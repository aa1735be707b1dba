//! A shard's replicated state machine: applies committed entries to the head and the ledger.
//!
//! *Terms:* the *ledger* records which windows are closed or flushed, which deletes are applied, and whether the shard
//! is sealed. A flush *retires* a series that has no samples left: it removes the series from the head. The *flush
//! sequence* numbers a shard's closed windows. *Budgets* are the node's series counts by tenant, for series limits.
//!
//! *Flow:* `Append` stores samples, `Close` freezes a window, `Flushed` drops it, and `Seal` stops further appends.
//! `Drop` removes deleted samples. A `TotalsCommand` moves or removes the totals of delta points.
//!
//! *Invariants:*
//! - `apply` reads no clock and no configuration.
//! - Windows get their flush sequence when they are closed, in log order. `Flushed(n)` means that the table holds
//!   everything closed up to `n`. A large shard gets it in steps, each for a range of its series.
//! - Head and ledger are consistent with each other while a reader holds the lock.
//!
//! *Not here:* proposing (`ingest::shard::ingester`), writing blocks (`ingest::flush::flusher`), consensus (`raft`).

mod ends;
mod ledger;
mod salvage;
mod snapshots;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use prost::Message;

use super::drop::{DropSamples, decode_saved, fills_trash};
use super::entry::{CARRY_EXEMPLARS_ENTRY, Command, RowKind, Section, SeriesRef};
use super::history;
use super::metadata::MetadataCommand;
use super::outbox::decode_update;
use super::release::decode_release;
use super::reply::{RowRejection, SectionReply, append_reply};
use super::split::decode_split;
use super::totals::TotalsCommand;
use crate::limits::series_budget::SeriesBudgets;
use metrolith_env::{LongLock, long_work};
use metrolith_model::codec::Malformed;
use metrolith_model::cold::CollectTree;
use metrolith_model::turns;
use metrolith_model::{SeriesId, ShardKey, TenantId};
use metrolith_raft::{SnapshotWriter, StateMachine};
use metrolith_storage::head::messages::{Queues, Record};
use metrolith_storage::head::{Capture, DeltaSection, Head, LateSamples, SharedHead, Verdict};

pub use ledger::{AppliedDelete, ClosedWindow, Ledger};
pub use salvage::SalvagedShard;
pub(crate) use snapshots::{complete_capture, is_capturing};

/// Writes wait while an entry drops the chunks of so many series or retires them, for 2 to 20 ms.
pub const STEP_SERIES: usize = 1 << 15;

/// An id that no series has.
const NO_SERIES: SeriesId = SeriesId(u32::MAX);

pub struct ShardState {
    pub head: Head,
    pub ledger: Ledger,
    /// That of the snapshot which is being written. Its writer owns it.
    capture: Weak<Mutex<Capture>>,
}

/// A shard's state, shared by the one writer (apply) and many readers. Tasks lock it as a `LongLock`.
pub type SharedShard = Arc<RwLock<ShardState>>;

/// Read lock on the state of a shard.
pub struct LockedShard<'a>(pub RwLockReadGuard<'a, ShardState>);

impl SharedHead for LockedShard<'_> {
    fn head(&self) -> &Head {
        &self.0.head
    }

    fn pause(&mut self) {
        match turns::is_due() {
            true => RwLockReadGuard::unlocked(&mut self.0, turns::checkpoint_unlocked),
            false => RwLockReadGuard::bump(&mut self.0),
        }
    }
}

/// Applies a shard's entries.
pub struct ShardMachine {
    state: SharedShard,
    /// The node's series counts. They include this replica's series until the shard is sealed or the machine dropped.
    budgets: SeriesBudgets,
}

impl ShardMachine {
    /// `state` must be empty, and is shared with readers. The machine counts its series in `budgets`.
    pub fn new(state: SharedShard, budgets: SeriesBudgets) -> Self {
        Self { state, budgets }
    }
}

impl Drop for ShardMachine {
    fn drop(&mut self) {
        let held = self.state.lock_read().counted_series();
        held.iter().for_each(|(tenant, n)| self.budgets.of(tenant).record_retired(*n));
    }
}

impl StateMachine for ShardMachine {
    fn apply(&mut self, index: u64, entry: &Bytes) -> Bytes {
        snapshots::precede(&self.state, entry);
        if entry[..] == *CARRY_EXEMPLARS_ENTRY {
            self.state.lock_write().head.start_carrying_exemplars();
            return Bytes::new();
        }
        let result = TotalsCommand::decode(entry).and_then(|command| match command {
            Some(command) => Ok(command.apply(&mut self.state.lock_write())),
            None => {
                if let Some(update) = decode_update(entry) {
                    return Ok(self.state.lock_write().update_outbox(update?));
                }
                if let Some(command) = MetadataCommand::decode(entry)? {
                    return Ok(long_work::run(|| command.apply(&mut self.state.lock_write())));
                }
                if let Some(saved) = decode_saved(entry).transpose()? {
                    self.state.lock_write().head.trash.retain(|id, _| !saved.contains(id));
                    return Ok(Bytes::new());
                }
                if let Some((tenant, split)) = decode_split(entry)? {
                    long_work::run(|| self.state.lock_write().split(tenant, split));
                    return Ok(Bytes::new());
                }
                if let Some((tenant, hashes)) = decode_release(entry)? {
                    self.state.lock_write().head.release(&tenant, &hashes);
                    return Ok(Bytes::new());
                }
                if let Some(end) = history::decode_close(entry).transpose()? {
                    long_work::run(|| self.state.lock_write().close_history(end));
                    return Ok(Bytes::new());
                }
                let command = Command::decode(entry)?;
                let apply = || self.state.lock_write().apply_command((index, &entry[..]), &command, &self.budgets);
                match command {
                    Command::Append(_) => apply(),
                    Command::Close { .. } => long_work::run(|| apply().inspect(|_| ends::remember(&self.state))),
                    _ => long_work::run(apply),
                }
            }
        });
        // The entry passed its CRC, so a malformed one means that an incompatible program wrote the log.
        // Continuing would let replicas diverge silently.
        result.unwrap_or_else(|e| panic!("BUG: entry {index} of a shard cannot be read: {e}"))
    }

    fn snapshot(&mut self) -> io::Result<SnapshotWriter> {
        Ok(snapshots::begin(&self.state))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        complete_capture(&self.state);
        let mut len = [0; 4];
        from.read_exact(&mut len)?;
        let mut ledger = Vec::new();
        from.take(u64::from(u32::from_le_bytes(len))).read_to_end(&mut ledger)?;
        let (ledger, queues) = Ledger::decode(&ledger).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        let seed = self.state.lock_read().head.seed();
        let mut head = Head::restore(from, seed).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        head.outbox.queues = Queues::decode(queues)?;
        head.mark_restored(ledger.last_sequence);
        let mut state = self.state.lock_write();
        let old = std::mem::replace(&mut *state, ShardState { ledger, ..ShardState::new(head) });
        // Add before subtracting: a brief overcount is safe, but an undercount could exceed a limit.
        state.counted_series().iter().for_each(|(tenant, n)| self.budgets.of(tenant).add(*n));
        old.counted_series().iter().for_each(|(tenant, n)| self.budgets.of(tenant).record_retired(*n));
        // Readers need not wait while the old head is freed.
        drop(state);
        Ok(())
    }
}

impl ShardState {
    pub fn new(head: Head) -> Self {
        Self { head, ledger: Ledger::default(), capture: Weak::new() }
    }

    fn apply_command(
        &mut self,
        (index, entry): (u64, &[u8]),
        command: &Command<'_>,
        budgets: &SeriesBudgets,
    ) -> Result<Bytes, Malformed> {
        match command {
            // An empty reply signals a sealed shard: see `reply`.
            Command::Append(_) if self.ledger.sealed => Ok(Bytes::new()),
            Command::Append(sections) => {
                let replies = sections.iter().zip(0..).map(|(section, at)| self.append((index, at), section, budgets));
                Ok(append_reply(&replies.collect::<Result<Vec<_>, _>>()?))
            }
            Command::Close { window_start } => {
                self.close(*window_start);
                Ok(Bytes::new())
            }
            Command::Flushed { sequence, tables, ids } => {
                self.apply_flushed(*sequence, tables, ids.clone(), budgets);
                Ok(Bytes::new())
            }
            Command::Seal => {
                self.counted_series().iter().for_each(|(tenant, n)| budgets.of(tenant).record_retired(*n));
                self.ledger.sealed = true;
                Ok(Bytes::new())
            }
            Command::Drop(drop) => {
                // The entry applies the deletes with table versions above `from`, up to `to`. If the shard is no longer
                // at `from`, the entry is a repeat, and could remove samples that were written since.
                if self.ledger.last_delete(&drop.tenant).version == drop.from {
                    self.apply_drop(drop, fills_trash(entry), budgets);
                }
                Ok(Bytes::new())
            }
        }
    }

    fn apply_drop(
        &mut self,
        DropSamples { tenant, to, cuts, .. }: &DropSamples,
        to_trash: bool,
        budgets: &SeriesBudgets,
    ) {
        let before = self.series_of(tenant);
        // Each cut is the time range of one delete, with the ids of the series that it matches.
        cuts.iter().for_each(|(range, ids)| self.head.delete_to_trash(tenant, ids, *range, to_trash.then_some(*to)));
        if !self.ledger.sealed {
            budgets.of(tenant).record_retired(before - self.series_of(tenant));
        }
        let applied = AppliedDelete { version: *to, last_sequence: self.ledger.last_sequence };
        self.ledger.deletes.insert(tenant.as_str().to_owned(), applied);
        // Readers of this shard now need a table that has the delete.
        let table_version = self.ledger.tables.entry(tenant.as_str().to_owned()).or_default();
        *table_version = (*table_version).max(*to);
    }

    fn append(
        &mut self,
        position: (u64, u64),
        section: &Section<'_>,
        budgets: &SeriesBudgets,
    ) -> Result<SectionReply, Malformed> {
        let tenant = TenantId::new(section.tenant).map_err(|_| Malformed { what: "tenant", at: 0 })?;
        let is_history = section.kind == RowKind::History;
        if is_history && !self.head.has_room_for_history() {
            return Ok(history::refuse(section));
        }
        // `append_mapped` reports malformed rows.
        let floats = section.floats().map_while(Result::ok).map(|(_, sample)| sample.t);
        let histograms = section.histograms().map_while(Result::ok).map(|(_, sample)| sample.t);
        self.head.check_watermark(&tenant, section.out_of_order_ms, floats.chain(histograms));
        self.head.set_appending_history(is_history);
        let reply = self.append_mapped(section, budgets, SeriesId);
        self.head.advance_watermark(&tenant, section.out_of_order_ms, position);
        self.head.set_appending_history(false);
        reply
    }

    /// Appends a section. `map_id` translates its series ids to ids in the head.
    fn append_mapped(
        &mut self,
        section: &Section<'_>,
        budgets: &SeriesBudgets,
        map_id: impl Fn(u32) -> SeriesId,
    ) -> Result<SectionReply, Malformed> {
        let tenant = TenantId::new(section.tenant).map_err(|_| Malformed { what: "tenant", at: 0 })?;
        let (ids, created) = self.new_series(&tenant, section)?;
        if !ids.is_empty() {
            let hashes = section.new_series().filter_map(|series| series.ok().map(|(hash, _)| hash));
            budgets.of(&tenant).record_applied(created, hashes);
        }
        let id = |series: SeriesRef| match series {
            SeriesRef::Known(id) => map_id(id),
            // An out-of-range index is treated as an unknown series.
            SeriesRef::New(index) => ids.get(index as usize).copied().unwrap_or(NO_SERIES),
        };
        self.head.preserve_for_readers(section.series().map(&id));
        let refused = match section.kind.has_deltas() {
            true => self.add_deltas(section, &id)?,
            false => self.append_samples(section, &ids, id)?,
        };
        let dropped_exemplars = self.append_exemplars(section, id)?;
        for metadata in section.metadata() {
            self.head.put_metadata_at(&tenant, metadata?, section.metadata_sent_ms);
        }
        Ok(SectionReply { created, refused, dropped_exemplars })
    }

    /// Appends the exemplars of a section, and returns how many are dropped.
    fn append_exemplars(
        &mut self,
        section: &Section<'_>,
        id: impl Fn(SeriesRef) -> SeriesId,
    ) -> Result<u64, Malformed> {
        let (mut dropped, mut by_unknown_series) = (0, BTreeMap::<u32, u64>::new());
        for exemplar in section.exemplars() {
            let (series, row) = exemplar?;
            match self.head.append_exemplar(id(series), &row) {
                Verdict::TooOld => dropped += 1,
                Verdict::UnknownSeries => *by_unknown_series.entry(id(series).0).or_default() += 1,
                _ => {}
            }
        }
        if !by_unknown_series.is_empty() {
            // A series with samples is proposed again, with its exemplars.
            for series in section.series() {
                by_unknown_series.remove(&id(series).0);
            }
        }
        Ok(dropped + by_unknown_series.values().sum::<u64>())
    }

    /// Appends the floats, then the histograms of a section. Returns the rejected rows in ascending order.
    fn append_samples(
        &mut self,
        section: &Section<'_>,
        new_ids: &[SeriesId],
        id: impl Fn(SeriesRef) -> SeriesId,
    ) -> Result<Vec<(u32, RowRejection)>, Malformed> {
        let (mut refused, mut late, limit) = (Vec::new(), LateSamples::default(), section.out_of_order_ms);
        let mut queued = Record::default();
        let mut record = |row: u32, verdict: Verdict| {
            if verdict != Verdict::Accepted && section.kind.is_sent_on() {
                queued.skipped_rows.push(row);
            }
            if let Some(rejection) = RowRejection::of(verdict) {
                refused.push((row, rejection));
            }
        };
        let (mut rows, checks_senders) = (0.., section.kind.refuses_second_senders());
        for (float, row) in section.floats().zip(&mut rows) {
            let (series, sample) = float?;
            if checks_senders && self.head.is_of_second_sender(id(series), sample.t, sample.start) {
                record(row, Verdict::SecondSender);
            } else if let Some(verdict) = self.head.append_float_row(id(series), &sample, limit, (row, &mut late)) {
                record(row, verdict);
            }
        }
        for (histogram, row) in section.histograms().zip(&mut rows) {
            let (series, sample) = histogram?;
            if checks_senders && self.head.is_of_second_sender(id(series), sample.t, sample.start) {
                record(row, Verdict::SecondSender);
            } else if let Some(verdict) = self.head.append_histogram_row(id(series), sample, limit, (row, &mut late)) {
                record(row, verdict);
            }
        }
        self.head.apply_late(&mut late);
        late.verdicts().iter().for_each(|(row, verdict)| record(*row, *verdict));
        queued.late_rows.extend(late.verdicts().iter().map(|(row, _)| *row));
        self.queue_samples(section, new_ids, queued);
        refused.sort_unstable_by_key(|(row, _)| *row);
        Ok(refused)
    }

    /// Like [`Self::append_samples`], for delta rows.
    #[inline(never)]
    fn add_deltas(
        &mut self,
        section: &Section<'_>,
        id: &dyn Fn(SeriesRef) -> SeriesId,
    ) -> Result<Vec<(u32, RowRejection)>, Malformed> {
        if section.kind == RowKind::MirroredDeltas {
            self.head.outbox.queue_mut(section.tenant).is_mirrored = true;
        }
        let (mut refused, mut rows) = (Vec::new(), 0..);
        let times = DeltaSection { ooo_limit_ms: section.out_of_order_ms, now_ms: section.now_ms };
        let mut record = |row: u32, verdict| refused.extend(RowRejection::of(verdict).map(|reason| (row, reason)));
        for (float, row) in section.floats().zip(&mut rows) {
            let (series, delta) = float?;
            record(row, self.head.add_float_delta(id(series), &delta, times));
        }
        for (histogram, row) in section.histograms().zip(&mut rows) {
            let (series, delta) = histogram?;
            record(row, self.head.add_histogram_delta(id(series), delta, times));
        }
        self.queue_totals();
        Ok(refused)
    }

    /// Returns the ids of the series that the section names by their labels, and how many of them had to be created.
    fn new_series(&mut self, tenant: &TenantId, section: &Section<'_>) -> Result<(Vec<SeriesId>, u64), Malformed> {
        let before = self.series_of(tenant);
        let mut id_of = |(hash, labels)| match self.ledger.takes(tenant, || ShardKey::of(hash, labels)) {
            true => self.head.get_or_create(tenant, hash, labels),
            // Its rows are refused as unknown, and the leader finds out why.
            false => NO_SERIES,
        };
        let ids = section.new_series().map(|series| series.map(&mut id_of)).collect::<Result<Vec<SeriesId>, _>>()?;
        let created = if ids.is_empty() { 0 } else { self.series_of(tenant) - before };
        Ok((ids, created))
    }

    /// Series of a tenant in this shard.
    pub fn series_of(&self, tenant: &TenantId) -> u64 {
        self.head.tenant_stats(tenant).map_or(0, |s| s.series as u64)
    }

    fn close(&mut self, window_start: i64) {
        if let Some(generation) = self.head.close(window_start) {
            self.ledger.last_sequence += 1;
            let sequence = self.ledger.last_sequence;
            self.ledger.closed.push(ClosedWindow { sequence, start: window_start, generation });
        }
    }

    fn apply_flushed(&mut self, sequence: u64, tables: &[(String, u64)], ids: Range<u32>, budgets: &SeriesBudgets) {
        let before = self.counted_series();
        let count = self.ledger.closed.iter().take_while(|window| window.sequence <= sequence).count();
        for windows in self.ledger.closed[..count].chunk_by(|a, b| a.sequence == b.sequence) {
            self.ledger.flushed = self.ledger.flushed.max(windows[0].sequence);
            self.head.drop_flushed(&Vec::from_iter(windows.iter().map(|w| (w.start, w.generation))), ids.clone());
        }
        if ids.end == Head::ALL_IDS.end {
            self.ledger.closed.drain(..count);
        }
        for (tenant, version) in tables {
            let newest = self.ledger.tables.entry(tenant.clone()).or_default();
            *newest = (*newest).max(*version);
        }
        let after = self.counted_series();
        for (tenant, n) in before {
            let remaining = after.get(&tenant).copied().unwrap_or(0);
            if remaining < n {
                budgets.of(&tenant).record_retired(n - remaining);
            }
        }
    }

    /// Whether the shard is sealed, all its samples are flushed and sent on, and its totals handed over.
    pub fn is_drained(&self) -> bool {
        self.ledger.sealed
            && self.ledger.closed.is_empty()
            && self.head.windows().is_empty()
            && !self.is_handing_over()
            && self.head.outbox.is_empty()
            && self.head.trash.is_empty()
    }

    /// Whether the shard is sealed, and has totals that the next epoch may still lack.
    pub fn is_handing_over(&self) -> bool {
        self.ledger.sealed && !self.head.totals().is_empty()
    }

    /// Series that count towards limits, by tenant. A sealed shard has none: its series are counted in the next epoch.
    fn counted_series(&self) -> BTreeMap<TenantId, u64> {
        let tenants = self.head.tenants().filter(|_| !self.ledger.sealed);
        tenants.map(|(_, tenant)| (tenant.clone(), self.series_of(tenant))).collect_tree()
    }
}

#[cfg(test)]
mod tests;
