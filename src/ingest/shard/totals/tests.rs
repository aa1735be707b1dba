//! Tests the entries about deltas against a shard, with the bytes that releases write.

use std::sync::Arc;

use parking_lot::RwLock;
use proptest::prelude::*;

use super::*;
use crate::limits::series_budget::SeriesBudgets;
use crate::shard::drop::DropSamples;
use crate::shard::entry::{RowKind, SectionBuilder, append_entry, drop_entry, seal_entry, with_out_of_order_limit};
use crate::shard::machine::{ShardMachine, SharedShard};
use metrolith_fixtures::golden::golden;
use metrolith_model::delta::DeltaInterval;
use metrolith_model::{Histogram, HistogramRow, Labels, SampleRow};
use metrolith_raft::StateMachine;
use metrolith_storage::head::{Head, HeadOptions};

fn shard_after(entry: &Bytes) -> (ShardMachine, SharedShard) {
    let state = Arc::new(RwLock::new(ShardState::new(Head::new(HeadOptions::default(), 0))));
    let mut machine = ShardMachine::new(Arc::clone(&state), SeriesBudgets::default());
    machine.apply(1, entry);
    (machine, state)
}

/// A float for the series with hash 1, and a histogram for that with hash 2.
fn deltas_entry() -> Bytes {
    let mut section = SectionBuilder::of_kind(RowKind::Deltas, 1);
    let (t, start) = DeltaInterval::new(1_700_000_000_000_000_001, 1_700_000_060_000_000_002).to_row();
    let [a, b] = [1, 2u64].map(|n| section.new_series(n, Labels::from_pairs([("n", n.to_string())]).canonical()));
    section.float(a, &SampleRow { t, v: 2.5, start });
    let h = Histogram { integer: true, count: 3.0, zero_count: 3.0, ..Histogram::default() };
    section.histogram(b, &HistogramRow { t, h: Arc::new(h), start });
    let section = with_out_of_order_limit(section.finish("anonymous", 0), |_, _| 3_600_000).unwrap();
    append_entry([section.as_slice()].into_iter())
}

fn totals_of(state: &SharedShard) -> Vec<EncodedTotal> {
    state.read().head.page_of_totals(&mut None)
}

fn pinned(name: &str, entry: &[u8]) -> Bytes {
    golden(&format!("entry_{name}_1.bin"), entry).into()
}

#[test]
fn a_sealed_shard_adopts_nothing_and_drains_after_its_handover() {
    let (_, old) = shard_after(&pinned("deltas", &deltas_entry()));
    let adopt = pinned("adopt_totals", &adopt_entry(&totals_of(&old)));
    let (mut machine, state) = shard_after(&adopt);
    assert_eq!(&machine.apply(2, &adopt)[..], ADOPTED);
    machine.apply(3, &deltas_entry());
    assert_eq!([&old, &state].map(|state| state.read().head.stats().samples), [4, 0], "the second shard saw a retry");
    machine.apply(4, &seal_entry());
    assert!(!state.read().is_drained());
    machine.apply(5, &pinned("expire_totals", &expire_entry(i64::MAX)));
    assert!(machine.apply(6, &adopt).is_empty() && state.read().is_drained());
}

#[test]
fn a_repeated_delete_spares_a_newer_total() {
    let ((mut machine, state), tenant) = (shard_after(&deltas_entry()), TenantId::anonymous());
    let delete = pinned("delete_totals", &delete_entry(&tenant, 0, TimeRange::all(), &[1]));
    machine.apply(2, &delete);
    assert_eq!(totals_of(&state).len(), 1);
    machine.apply(3, &drop_entry(&DropSamples { tenant, from: 0, to: 5, cuts: Vec::new() }));
    machine.apply(4, &deltas_entry());
    machine.apply(5, &delete);
    assert_eq!(totals_of(&state).len(), 2);
}

proptest! {
    #[test]
    fn damaged_entries_never_panic(damage in prop::collection::vec(any::<(usize, u8)>(), 1..4)) {
        let adopt = adopt_entry(&totals_of(&shard_after(&deltas_entry()).1));
        for entry in [adopt, expire_entry(5), delete_entry(&TenantId::anonymous(), 0, TimeRange::all(), &[1])] {
            prop_assert!(apply_arbitrary_totals(&entry));
            let mut bytes = entry.to_vec();
            for (at, byte) in &damage {
                apply_arbitrary_totals(&entry[..at % entry.len()]);
                bytes[at % entry.len()] = *byte;
                apply_arbitrary_totals(&bytes);
            }
        }
    }
}
