//! Salvages a shard's state from a log with missing entries.
//!
//! *Terms:* a *gap* is a run of missing entries. A *flush sequence* is the number that a shard assigns to a window when
//! it closes it.
//!
//! *Invariants:*
//! - No sample is attributed to the wrong series. Ids are assigned in log order, so an id assigned after the first gap
//!   may now belong to another series. Samples that use such an id are dropped and counted.
//! - `Close` and `Flushed` entries after a gap are skipped, because the windows would get wrong flush sequences. These
//!   windows stay open and are flushed again under unused sequences.
//!
//! *Not here:* reading the log (`raft::salvage`), the cluster's record of flushes (`meta`).

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use super::{NO_SERIES, ShardMachine, ShardState, SharedShard};
use crate::limits::series_budget::SeriesBudgets;
use crate::shard::drop::fills_trash;
use crate::shard::entry::{Command, Section};
use crate::shard::metadata::MetadataCommand;
use crate::shard::reply::RowRejection;
use crate::shard::split::decode_split;
use crate::shard::totals::TotalsCommand;
use metrolith_model::SeriesId;
use metrolith_raft::{SnapshotWriter, StateMachine};
use metrolith_storage::head::{Head, HeadOptions};

/// A shard state that is being rebuilt from a damaged log.
pub struct SalvagedShard {
    pub state: SharedShard,
    machine: ShardMachine,
    /// Counts of new series per tenant. The state machine requires them, but a salvage enforces no limits.
    budgets: SeriesBudgets,
    /// The first id that may have been assigned to more than one series.
    ambiguous_from: Option<SeriesId>,
    /// Samples dropped because their series could not be identified.
    pub lost_samples: u64,
}

impl SalvagedShard {
    pub fn new(seed: u64) -> Self {
        let state = Arc::new(RwLock::new(ShardState::new(Head::new(HeadOptions::default(), seed))));
        let budgets = SeriesBudgets::default();
        let machine = ShardMachine::new(Arc::clone(&state), budgets.clone());
        Self { state, machine, budgets, ambiguous_from: None, lost_samples: 0 }
    }

    /// Replaces the state with a snapshot.
    pub fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.machine.restore(from)
    }

    /// Records that entries are missing at this point.
    pub fn mark_gap(&mut self) {
        let next = self.state.read().head.next_series_id();
        self.ambiguous_from.get_or_insert(next);
    }

    pub fn apply(&mut self, index: u64, entry: &Bytes) {
        let Some(ambiguous_from) = self.ambiguous_from else {
            self.machine.apply(index, entry);
            return;
        };
        // These name no series by its id.
        if let Ok(Some(command)) = TotalsCommand::decode(entry) {
            command.apply(&mut self.state.write());
            return;
        }
        if let Ok(Some(command)) = MetadataCommand::decode(entry) {
            command.apply(&mut self.state.write());
            return;
        }
        if let Ok(Some((tenant, split))) = decode_split(entry) {
            return self.state.write().split(tenant, split);
        }
        let to_trash = fills_trash(entry);
        match Command::decode(entry) {
            Ok(Command::Append(sections)) => {
                self.lost_samples += sections.iter().map(|section| self.append(section, ambiguous_from)).sum::<u64>();
            }
            Ok(Command::Seal) => drop(self.machine.apply(index, entry)),
            // Applied even if the preceding `Drop` was lost: deleted samples must not return.
            Ok(Command::Drop(mut entry)) => {
                // Each cut is a time range with the ids of the series to delete it from. Leave out the ambiguous ids.
                entry.cuts.iter_mut().for_each(|(_, ids)| _ = ids.remove_range(ambiguous_from.0..));
                let mut state = self.state.write();
                // `from` is the last delete that the shard had applied when the entry was proposed.
                if state.ledger.last_delete(&entry.tenant).version <= entry.from {
                    state.apply_drop(&entry, to_trash, &self.budgets);
                }
            }
            Ok(Command::Close { .. } | Command::Flushed { .. }) | Err(_) => {}
        }
    }

    /// Appends the samples whose series can be identified. Returns the number of dropped samples.
    fn append(&self, section: &Section<'_>, ambiguous_from: SeriesId) -> u64 {
        let map_id = |id: u32| if id < ambiguous_from.0 { SeriesId(id) } else { NO_SERIES };
        let result = self.state.write().append_mapped(section, &self.budgets, map_id);
        let refused = result.map_or_else(|_| Vec::new(), |reply| reply.refused);
        refused.iter().filter(|(_, rejection)| *rejection == RowRejection::UnknownSeries).count() as u64
    }

    /// The newest version of each table that the shard was flushed to, by tenant.
    pub fn tables(&self) -> Vec<(String, u64)> {
        self.state.read().ledger.tables.iter().map(|(tenant, version)| (tenant.clone(), *version)).collect()
    }

    /// Returns a snapshot of the state. `flushed` is the shard's last flush sequence that the tables hold.
    pub fn finish(mut self, flushed: u64) -> io::Result<SnapshotWriter> {
        if self.ambiguous_from.is_some() {
            let ledger = &mut self.state.write().ledger;
            ledger.last_sequence = ledger.last_sequence.max(flushed);
            // Queries skip blocks with a sequence above `ledger.flushed`, and expect their samples in the head.
            ledger.flushed = ledger.flushed.max(flushed);
        }
        self.machine.snapshot()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::entry::{SectionBuilder, SeriesRef, append_entry, close_entry, flushed_entry};
    use metrolith_model::labels::series_hash;
    use metrolith_model::{Columns, Labels, Matcher, SampleRow, TenantId, TimeRange};

    fn entry(new: &[&str], rows: &[(SeriesRef, i64)]) -> Bytes {
        let mut section = SectionBuilder::default();
        for name in new {
            let labels = Labels::from_pairs([("__name__", *name)]);
            section.new_series(series_hash("t", labels.canonical()), labels.canonical());
        }
        rows.iter().for_each(|(series, t)| section.float(*series, &SampleRow { t: *t, v: 1.0, start: 0 }));
        let section = section.finish("t", 3_600_000);
        append_entry([section.as_slice()].into_iter())
    }

    fn times(salvaged: &SalvagedShard, name: &str) -> Vec<i64> {
        let tenant = TenantId::new("t").unwrap();
        let found = salvaged.state.read().head.select(&tenant, &[Matcher::equal("__name__", name)], TimeRange::all());
        let mut all = Vec::new();
        for series in found {
            let (mut cursor, mut out) = (series.into_cursor(), Columns::default());
            while cursor.next(&mut out).unwrap() {
                all.extend_from_slice(&out.timestamps);
            }
        }
        all
    }

    #[test]
    fn no_sample_goes_to_another_series_after_a_gap() {
        let (known, new) = (SeriesRef::Known, SeriesRef::New);
        let mut salvaged = SalvagedShard::new(1);
        salvaged.apply(1, &entry(&["a"], &[(new(0), 1)]));
        // An entry is lost, and with it the series whose id was 2.
        salvaged.mark_gap();
        let entries = [
            entry(&["b"], &[(known(1), 3), (new(0), 3)]),
            close_entry(0),
            flushed_entry(1, &[]),
            entry(&[], &[(known(1), 4), (known(2), 4), (known(3), 4)]),
        ];
        (3..).zip(&entries).for_each(|(index, entry)| salvaged.apply(index, entry));
        assert_eq!(times(&salvaged, "a"), [1, 3, 4]);
        assert_eq!(times(&salvaged, "b"), [3], "its second sample may be that of the lost series");
        assert_eq!(salvaged.lost_samples, 2);
        assert_eq!(salvaged.state.read().ledger.closed, [], "the window stays open and is flushed again");
        let state = Arc::clone(&salvaged.state);
        drop(salvaged.finish(7).unwrap());
        assert_eq!(state.read().ledger.last_sequence, 7);
        assert_eq!(state.read().ledger.flushed, 7, "flushed blocks stay visible to queries");
    }
}
