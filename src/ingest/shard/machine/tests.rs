//! Tests applying entries to a shard and restoring it from a snapshot.

use metrolith_fixtures::golden::golden;

use super::*;
use crate::shard::entry::{
    SectionBuilder, append_entry, close_entry, drop_entry, flushed_entry, flushed_step_entry, seal_entry,
};
use crate::shard::reply::read_append_reply;
use crate::shard::split::split_entry;
use metrolith_catalog::meta::split::Split;
use metrolith_model::labels::series_hash;
use metrolith_model::time::WINDOW_MS;
use metrolith_model::{Columns, ExemplarRow, Labels, Matcher, SampleRow, ShardId, TimeRange};
use metrolith_storage::head::HeadOptions;

const HOUR: i64 = 3_600_000;
const TENANT: &str = "team-a";

fn machine() -> (ShardMachine, SharedShard) {
    let state = Arc::new(RwLock::new(ShardState::new(Head::new(HeadOptions::default(), 0))));
    (ShardMachine::new(Arc::clone(&state), SeriesBudgets::default()), state)
}

/// The tenant's series count in the machine's budget.
fn budget_count(machine: &ShardMachine) -> u64 {
    machine.budgets.of(&TenantId::new(TENANT).unwrap()).active()
}

fn labels(name: &str) -> Labels {
    Labels::from_pairs([("__name__", name), ("job", "x")])
}

/// Appends samples to one series, given by metric name (`Ok`) or by id (`Err`).
fn append(machine: &mut ShardMachine, index: u64, series: Result<&str, u32>, samples: &[(i64, f64)]) -> SectionReply {
    let mut section = SectionBuilder::default();
    let series = match series {
        Ok(name) => {
            let labels = labels(name);
            section.new_series(series_hash(TENANT, labels.canonical()), labels.canonical())
        }
        Err(id) => SeriesRef::Known(id),
    };
    samples.iter().for_each(|(t, v)| section.float(series, &SampleRow { t: *t, v: *v, start: 0 }));
    let section = section.finish(TENANT, HOUR);
    let reply = machine.apply(index, &append_entry([section.as_slice()].into_iter()));
    read_append_reply(&reply, 1).unwrap().remove(0)
}

fn read(state: &SharedShard, name: &str) -> Vec<(i64, f64)> {
    let tenant = TenantId::new(TENANT).unwrap();
    let found = state.read().head.select(&tenant, &[Matcher::equal("__name__", name)], TimeRange::all());
    let mut all = Vec::new();
    for series in found {
        let (mut cursor, mut out) = (series.into_cursor(), Columns::default());
        while cursor.next(&mut out).unwrap() {
            all.extend(out.timestamps.iter().copied().zip(out.values.iter().copied()));
        }
    }
    all
}

fn snapshot_of(machine: &mut ShardMachine) -> Vec<u8> {
    let mut bytes = Vec::new();
    machine.snapshot().unwrap()(&mut bytes).unwrap();
    bytes
}

#[test]
fn verdicts_depend_on_what_the_shard_holds() {
    let (mut m, state) = machine();
    let first = append(&mut m, 1, Ok("a"), &[(10 * HOUR, 1.0), (10 * HOUR + 1, 2.0)]);
    assert_eq!(first, SectionReply { created: 1, ..SectionReply::default() });
    let second =
        append(&mut m, 2, Ok("a"), &[(10 * HOUR, 1.0), (10 * HOUR + 1, 9.0), (8 * HOUR, 0.0), (9 * HOUR + 5, 0.5)]);
    assert_eq!(
        second,
        SectionReply {
            refused: vec![(1, RowRejection::Conflict), (2, RowRejection::TooOld)],
            ..SectionReply::default()
        }
    );
    assert_eq!(read(&state, "a"), [(9 * HOUR + 5, 0.5), (10 * HOUR, 1.0), (10 * HOUR + 1, 2.0)]);
    let unknown = append(&mut m, 3, Err(77), &[(10 * HOUR, 1.0)]);
    assert_eq!(unknown.refused, [(0, RowRejection::UnknownSeries)]);
}

#[test]
fn a_second_sender_of_otlp_is_refused_also_after_a_snapshot() {
    let entry = |kind: RowKind, t: i64, start: i64| {
        let (mut section, labels) = (SectionBuilder::of_kind(kind, 1), labels("a"));
        let series = section.new_series(series_hash(TENANT, labels.canonical()), labels.canonical());
        section.float(series, &SampleRow { t, v: 1.0, start });
        append_entry([section.finish(TENANT, HOUR).as_slice()].into_iter())
    };
    let ((mut original, _), (mut copy, _)) = (machine(), machine());
    original.apply(1, &golden("otlp_entry_15.bin", &entry(RowKind::OtlpSamples, HOUR, 20)).into());
    copy.restore(&mut snapshot_of(&mut original).as_slice()).unwrap();
    for m in [&mut original, &mut copy] {
        let kinds = [(RowKind::OtlpSamples, 1), (RowKind::MirroredOtlpSamples, 1), (RowKind::Samples, 0)];
        for (index, (kind, refused)) in (2..).zip(kinds) {
            let reply = read_append_reply(&m.apply(index, &entry(kind, HOUR + 1, 10)), 1).unwrap().remove(0);
            assert_eq!(reply.refused, vec![(0, RowRejection::SecondSender); refused], "{kind:?}");
        }
    }
}

#[test]
fn a_flush_drops_the_window_and_retires_empty_series() {
    let (mut m, state) = machine();
    append(&mut m, 1, Ok("a"), &[(WINDOW_MS, 1.0)]);
    append(&mut m, 2, Ok("b"), &[(WINDOW_MS + 1, 1.0), (2 * WINDOW_MS, 2.0)]);
    m.apply(3, &close_entry(WINDOW_MS));
    m.apply(4, &close_entry(WINDOW_MS));
    let closed = state.read().ledger.closed.clone();
    assert_eq!(
        closed,
        [ClosedWindow { sequence: 1, start: WINDOW_MS, generation: 0 }],
        "closing a window twice records it once"
    );
    assert_eq!(read(&state, "a").len(), 1, "closed windows are still read");
    let late = append(&mut m, 5, Ok("b"), &[(2 * WINDOW_MS - 5, 1.5)]);
    assert_eq!(late.refused, []);
    assert_eq!(budget_count(&m), 2);
    m.apply(6, &flushed_entry(1, &[(TENANT.to_owned(), 4)]));
    assert_eq!(budget_count(&m), 1, "one series retired");
    assert_eq!(read(&state, "a"), []);
    assert_eq!(read(&state, "b"), [(2 * WINDOW_MS - 5, 1.5), (2 * WINDOW_MS, 2.0)]);
    assert_eq!((state.read().ledger.flushed, state.read().ledger.tables[TENANT]), (1, 4));
    m.apply(7, &close_entry(WINDOW_MS));
    assert_eq!(state.read().ledger.closed, [ClosedWindow { sequence: 2, start: WINDOW_MS, generation: 1 }]);
}

#[test]
fn readers_use_the_table_from_the_first_step_of_a_flush_and_the_last_one_ends_it() {
    let (mut m, state) = machine();
    m.apply(1, &Bytes::from_static(CARRY_EXEMPLARS_ENTRY));
    append(&mut m, 2, Ok("a"), &[(0, 1.0)]);
    append(&mut m, 3, Ok("b"), &[(0, 1.0)]);
    m.apply(4, &close_entry(0));
    let tables = [(TENANT.to_owned(), 4)];
    // The series and the closed windows that are left.
    for (ids, left) in [(0..2, (1, 1)), (0..2, (1, 1)), (2..3, (0, 1)), (3..u32::MAX, (0, 0))] {
        m.apply(5, &flushed_step_entry(1, &tables, ids));
        let snapshot = snapshot_of(&mut m);
        m.restore(&mut &snapshot[..]).unwrap();
        let ShardState { head, ledger, .. } = &*state.read();
        assert_eq!((ledger.flushed, ledger.tables[TENANT]), (1, 4));
        assert_eq!((budget_count(&m), ledger.closed.len()), left);
        assert_eq!((head.series_count() as u64, head.windows().len()), left);
    }
}

#[test]
fn the_ends_of_a_window_are_not_remembered_once_it_has_lost_samples() {
    let tenant = TenantId::new(TENANT).unwrap();
    let delete = drop_entry(&DropSamples { tenant, from: 0, to: 1, cuts: vec![(TimeRange::all(), [1].into())] });
    for (meanwhile, is_remembered) in [(seal_entry(), true), (flushed_step_entry(1, &[], 0..2), false), (delete, false)]
    {
        let (mut m, state) = machine();
        append(&mut m, 1, Ok("a"), &[(0, 1.0)]);
        append(&mut m, 2, Ok("b"), &[(0, 1.0)]);
        state.write().close(0);
        m.apply(4, &meanwhile);
        ends::remember(&state);
        assert_eq!(state.read().head.ends_of(1, 0).is_some(), is_remembered);
    }
}

#[test]
fn the_close_of_a_large_shard_leaves_its_ends_to_another_thread() {
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    let (_context, (mut m, state)) = (runtime.enter(), machine());
    let (release, released) = std::sync::mpsc::channel::<()>();
    runtime.spawn_blocking(move || released.recv());
    for (series, start, is_at_once) in [(0..1, 0, true), (0..STEP_SERIES + 1, WINDOW_MS, false)] {
        series.for_each(|n| _ = append(&mut m, 1, Ok(&format!("m{n}")), &[(start, 1.0)]));
        m.apply(2, &close_entry(start));
        let state = state.read();
        assert_eq!(state.head.ends_of(state.ledger.last_sequence, start).is_some(), is_at_once);
    }
    drop(release);
    runtime.block_on(runtime.spawn_blocking(|| ())).unwrap();
    let ends = state.read().head.ends_of(2, WINDOW_MS).unwrap();
    let reaches = |n| ends.reaches(series_hash(TENANT, labels(&format!("m{n}")).canonical()), WINDOW_MS);
    assert!((0..=STEP_SERIES).all(reaches));
}

#[test]
fn a_repeated_flushed_entry_changes_nothing() {
    let (mut m, state) = machine();
    append(&mut m, 1, Ok("a"), &[(0, 1.0), (WINDOW_MS, 2.0)]);
    m.apply(2, &close_entry(0));
    m.apply(3, &flushed_entry(1, &[(TENANT.to_owned(), 9)]));
    let (before, series) = (state.read().ledger.clone(), budget_count(&m));
    m.apply(4, &flushed_entry(1, &[(TENANT.to_owned(), 9)]));
    assert_eq!(budget_count(&m), series);
    assert_eq!(state.read().ledger, before);
}

#[test]
fn a_restored_shard_behaves_like_the_original() {
    let (mut old, old_state) = machine();
    append(&mut old, 1, Ok("a"), &[(0, 1.0), (5, 2.0), (WINDOW_MS, 3.0)]);
    old.apply(2, &close_entry(0));
    let bytes = snapshot_of(&mut old);
    let (mut new, new_state) = machine();
    new.restore(&mut bytes.as_slice()).unwrap();
    assert_eq!(new_state.read().ledger, old_state.read().ledger);
    for m in [&mut old, &mut new] {
        let reply = append(m, 3, Ok("a"), &[(WINDOW_MS, 4.0), (WINDOW_MS + 1, 5.0)]);
        assert_eq!(reply, SectionReply { refused: vec![(0, RowRejection::Conflict)], ..SectionReply::default() });
        assert_eq!(append(m, 4, Ok("b"), &[(WINDOW_MS, 1.0)]).created, 1);
        m.apply(5, &flushed_entry(1, &[]));
    }
    assert_eq!(read(&new_state, "a"), read(&old_state, "a"));
    assert_eq!(snapshot_of(&mut new), snapshot_of(&mut old));
}

#[test]
fn the_series_budget_tracks_the_series_of_all_local_replicas() {
    let budgets = SeriesBudgets::default();
    let budget = budgets.of(&TenantId::new(TENANT).unwrap());
    let replica = || {
        let (_, state) = machine();
        ShardMachine::new(state, budgets.clone())
    };
    let (mut first, mut second) = (replica(), replica());
    append(&mut first, 1, Ok("a"), &[(0, 1.0)]);
    append(&mut first, 2, Ok("a"), &[(1, 1.0)]);
    append(&mut first, 3, Ok("b"), &[(WINDOW_MS, 1.0)]);
    append(&mut second, 1, Ok("c"), &[(0, 1.0)]);
    assert_eq!(budget.active(), 3, "a follower counts series that it never reserved");
    let snapshot = snapshot_of(&mut first);
    first.apply(4, &close_entry(0));
    first.apply(5, &flushed_entry(1, &[]));
    assert_eq!(budget.active(), 2, "the series of the flushed window retired");
    second.restore(&mut snapshot.as_slice()).unwrap();
    assert_eq!(budget.active(), 3, "the snapshot's two series replace one");
    assert!(second.restore(&mut &snapshot[..snapshot.len() / 2]).is_err());
    assert_eq!(budget.active(), 3, "a snapshot that cannot be read changes nothing");
    drop(second);
    assert_eq!(budget.active(), 1);
    drop(first);
    assert_eq!(budget.active(), 0);
}

#[test]
fn a_corrupt_snapshot_is_rejected() {
    let (mut m, _) = machine();
    append(&mut m, 1, Ok("a"), &[(0, 1.0)]);
    let good = snapshot_of(&mut m);
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x55;
        let (mut other, _) = machine();
        // The Raft layer checks the CRC first. Here, corruption must only not panic or restore a different head.
        if other.restore(&mut bad.as_slice()).is_ok() {
            assert!(at < 20, "byte {at} of {} is not checked", good.len());
        }
    }
}

#[test]
fn a_sealed_shard_rejects_appends_and_drains() {
    let (mut m, state) = machine();
    append(&mut m, 1, Ok("a"), &[(0, 1.0)]);
    m.apply(2, &seal_entry());
    assert!(!state.read().is_drained(), "a sample is not in the table yet");
    assert_eq!(budget_count(&m), 0, "the series is counted in the next epoch");
    let mut section = SectionBuilder::default();
    let series = section.new_series(1, labels("a").canonical());
    section.float(series, &SampleRow { t: 1, v: 2.0, start: 0 });
    let late = section.finish(TENANT, 0);
    assert!(m.apply(3, &append_entry([late.as_slice()].into_iter())).is_empty(), "an empty reply means sealed");
    let (mut copy, copy_state) = machine();
    copy.restore(&mut snapshot_of(&mut m).as_slice()).unwrap();
    for (m, state) in [(&mut m, &state), (&mut copy, &copy_state)] {
        assert_eq!(read(state, "a"), [(0, 1.0)]);
        m.apply(4, &close_entry(0));
        m.apply(5, &flushed_entry(1, &[]));
        assert!(state.read().is_drained());
        assert_eq!(budget_count(m), 0);
    }
}

#[test]
fn an_exemplar_of_a_retired_series_counts_as_dropped_unless_a_sample_brings_it_back() {
    let ((mut m, _), mut section) = (machine(), SectionBuilder::default());
    section.float(SeriesRef::Known(7), &SampleRow { t: 1, v: 1.0, start: 0 });
    for id in [7, 8] {
        section.exemplar(SeriesRef::Known(id), &ExemplarRow { t: 1, v: 1.0, labels: Labels::empty() });
    }
    let reply = m.apply(1, &append_entry([section.finish(TENANT, HOUR).as_slice()].into_iter()));
    assert_eq!(read_append_reply(&reply, 1).unwrap()[0].dropped_exemplars, 1);
}

/// Calls a function after each slice of a snapshot.
struct BetweenSlices<F>(Vec<u8>, F);

impl<F: FnMut()> io::Write for BetweenSlices<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.1();
        Ok(())
    }
}

#[test]
fn entries_that_are_applied_between_its_slices_do_not_change_a_snapshot() {
    let changes: [fn(&mut ShardMachine); 6] = [
        |m| _ = append(m, 2, Err(8500), &[(WINDOW_MS - 9, 3.0), (2 * WINDOW_MS, 4.0)]),
        |m| _ = ["m7", "m5000", "m8999", "new"].map(|name| append(m, 2, Ok(name), &[(WINDOW_MS + 1, 3.0)])),
        |m| _ = [close_entry(0), close_entry(WINDOW_MS), flushed_entry(2, &[])].map(|entry| m.apply(2, &entry)),
        |m| m.restore(&mut &snapshot_of(&mut machine().0)[..]).unwrap(),
        |m| _ = (m.snapshot().unwrap(), append(m, 2, Err(8500), &[(WINDOW_MS + 1, 3.0)])),
        |m| _ = (append(m, 2, Err(8500), &[(WINDOW_MS + 1, 3.0)]), m.apply(3, &close_entry(WINDOW_MS))),
    ];
    let (mut m, _) = machine();
    for n in 0..9000 {
        append(&mut m, 1, Ok(&format!("m{n}")), &[(WINDOW_MS - 1, 1.0), (WINDOW_MS, f64::from(n))]);
    }
    let expected = snapshot_of(&mut m);
    for (number, change) in changes.into_iter().enumerate() {
        m.restore(&mut &expected[..]).unwrap();
        let (write, mut out) = (m.snapshot().unwrap(), BetweenSlices(Vec::new(), || change(&mut m)));
        write(&mut out).unwrap();
        assert!(out.0 == expected, "change {number} entered the snapshot");
        assert!(snapshot_of(&mut m) != expected, "change {number} is none");
    }
}

#[test]
fn a_capture_is_completed_without_its_writer_and_only_for_entries_that_need_it() {
    let (mut m, state) = machine();
    for n in 0..9000 {
        append(&mut m, 1, Ok(&format!("m{n}")), &[(0, 1.0)]);
    }
    let expected = snapshot_of(&mut m);
    let needs_head = || {
        let state = state.read();
        state.capture.upgrade().unwrap().lock().advance(&state.head)
    };
    let stuck_writer = m.snapshot().unwrap();
    m.apply(2, &MetadataCommand::Expire { now_ms: 1 }.encode());
    m.apply(3, &seal_entry());
    assert!(is_capturing(&state) && needs_head());
    complete_capture(&state);
    assert!(!needs_head());
    m.apply(4, &close_entry(0));
    m.apply(5, &flushed_entry(1, &[]));
    let mut written = Vec::new();
    stuck_writer(&mut written).unwrap();
    assert!(written == expected && !is_capturing(&state));
}

#[test]
fn a_split_shard_keeps_its_series_and_creates_no_others_of_the_targets() {
    let (tenant, (mut m, state)) = (TenantId::new(TENANT).unwrap(), machine());
    // All keys go to another shard.
    let split = Split { ranges: vec![(ShardKey(0), ShardId(1))], last_key: ShardKey::MAX, ..Split::default() };
    append(&mut m, 1, Ok("known"), &[(HOUR, 1.0)]);
    append(&mut m, 2, Ok("wait_sum"), &[(HOUR, 1.0)]);
    m.apply(3, &golden("shard_split_1.bin", &split_entry(&tenant, &split)).into());
    m.apply(4, &close_entry(0));
    m.apply(5, &flushed_entry(1, &[]));
    m.apply(6, &split_entry(&tenant, &split));
    let (mut restored, _) = machine();
    restored.restore(&mut &snapshot_of(&mut m)[..]).unwrap();
    assert_eq!(state.read().ledger.split_count(&tenant), 1);
    for m in [&mut m, &mut restored] {
        let refused = ["known", "wait_count", "new"].map(|name| append(m, 7, Ok(name), &[(HOUR + 1, 1.0)]).refused);
        assert_eq!(refused, [vec![], vec![], vec![(0, RowRejection::UnknownSeries)]]);
        assert_eq!(budget_count(m), 2);
    }
}
