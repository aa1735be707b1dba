//! Tests the head against a simple map model, plus individual edge cases.

mod capacity;

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use metrolith_fixtures::golden::{golden, released};
use metrolith_model::labels::series_hash;
use metrolith_model::time::{WINDOW_MS, window_start};
use metrolith_model::{
    Columns, ExemplarRow, Histogram, Labels, MatchOp, Matcher, MetadataRow, MetricType, SampleRow, SampleSelection,
    SeriesId, Span, TenantId, TimeRange, stale_nan,
};

const OOO_LIMIT_MS: i64 = 3_600_000;

fn tenant() -> TenantId {
    TenantId::anonymous()
}

fn labels(pairs: &[(&str, &str)]) -> Labels {
    Labels::from_pairs(pairs.iter().copied())
}

fn create(head: &mut Head, tenant: &TenantId, labels: &Labels) -> SeriesId {
    head.get_or_create(tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical())
}

fn equal(name: &str, value: &str) -> Matcher {
    Matcher::equal(name, value)
}

fn matcher(name: &str, op: MatchOp, value: &str) -> Matcher {
    Matcher::new(name, op, value).unwrap()
}

fn read(series: HeadSeries) -> Columns {
    let (mut all, mut part) = (Columns::default(), Columns::default());
    let mut cursor = series.into_cursor();
    while cursor.next(&mut part).unwrap() {
        for i in 0..part.len() {
            match part.histogram(i) {
                Some(h) => all.push_histogram(part.timestamps[i], Arc::clone(h)),
                None => all.push_float(part.timestamps[i], part.values[i]),
            }
            all.set_last_start(part.start(i));
        }
    }
    all
}

fn with_symbols(head: &Head) -> Vec<u8> {
    let mut bytes = Vec::new();
    head.snapshot().write(&mut bytes).unwrap();
    bytes
}

#[test]
fn a_snapshot_spells_each_label_pair_once() {
    let mut head = head_with_all_data_kinds();
    for n in 0..3 {
        create(&mut head, &tenant(), &labels(&[("a", "shared"), ("n", &n.to_string())]));
    }
    let written = with_symbols(&head);
    assert_eq!(String::from_utf8_lossy(&written).matches("shared").count(), 1);
    let stored = golden("head_snapshot_symbols.bin", &written);
    assert_eq!(all_rows(&Head::restore(&mut &stored[..], 0).unwrap()), all_rows(&head));
}

fn snapshot_and_restore(head: &Head) -> Head {
    let mut bytes = Vec::new();
    head.snapshot().write(&mut bytes).unwrap();
    let plain = Head::restore(&mut &bytes[..], 0).unwrap();
    assert_eq!(with_symbols(&plain), with_symbols(head), "symbols do not depend on the ids of pairs");
    let restored_head = Head::restore(&mut &with_symbols(head)[..], 0).unwrap();
    restored_head.check_invariants();
    let mut second_snapshot = Vec::new();
    restored_head.snapshot().write(&mut second_snapshot).unwrap();
    assert_eq!(bytes, second_snapshot, "a restored head writes the same snapshot");
    restored_head
}

fn simple_histogram(n: u32) -> Histogram {
    Histogram {
        integer: true,
        count: f64::from(n),
        sum: f64::from(n) * 2.0,
        positive_spans: vec![Span { offset: 0, length: 1 }],
        positive: vec![f64::from(n)],
        ..Histogram::default()
    }
}

#[derive(Debug, Clone)]
enum Op {
    Append {
        series: usize,
        dt: i64,
        v: u8,
        start: bool,
    },
    Histogram {
        series: usize,
        dt: i64,
        n: u32,
    },
    Close {
        back: i64,
    },
    Flush {
        nth: usize,
    },
    Restore,
    /// Puts back the chunks that the previous `Repack` took, and takes the next.
    Repack,
}

fn op() -> impl Strategy<Value = Op> {
    let dt = prop_oneof![8 => 1i64..60_000, 4 => -90_000i64..=0, 2 => -OOO_LIMIT_MS * 2..=0, 1 => 1i64..WINDOW_MS];
    let dt = dt.prop_map(|dt| dt / 1000 * 1000);
    prop_oneof![
        30 => (0usize..4, dt.clone(), 0u8..3, prop::bool::weighted(0.1))
            .prop_map(|(series, dt, v, start)| Op::Append { series, dt, v, start }),
        8 => (0usize..4, dt, 1u32..5).prop_map(|(series, dt, n)| Op::Histogram { series, dt, n }),
        2 => (0i64..3).prop_map(|back| Op::Close { back }),
        2 => (0usize..3).prop_map(|nth| Op::Flush { nth }),
        1 => Just(Op::Restore),
        3 => Just(Op::Repack),
    ]
}

/// A sample in the model: value bits (the sum for a histogram), histogram flag, start timestamp, generation.
type ModelSample = (u64, bool, i64, u32);

#[derive(Default)]
struct Model {
    samples: BTreeMap<(usize, i64), ModelSample>,
    newest: Option<i64>,
    /// Window start and number of each closed generation.
    closed: Vec<(i64, u32)>,
    /// By window start: the generation that receives new samples; 0 if absent.
    next: BTreeMap<i64, u32>,
}

impl Model {
    fn append(&mut self, series: usize, t: i64, bits: u64, is_histogram: bool, start: i64) -> Verdict {
        if self.newest.is_some_and(|newest| t < newest - OOO_LIMIT_MS) {
            return Verdict::TooOld;
        }
        if let Some((stored_bits, was_histogram, ..)) = self.samples.get(&(series, t)) {
            return if (*stored_bits, *was_histogram) == (bits, is_histogram) {
                Verdict::Duplicate
            } else {
                Verdict::Conflict
            };
        }
        self.newest = self.newest.max(Some(t));
        let generation = self.next.get(&window_start(t)).copied().unwrap_or(0);
        self.samples.insert((series, t), (bits, is_histogram, start, generation));
        Verdict::Accepted
    }

    fn close(&mut self, start: i64) -> Option<u32> {
        let generation = self.next.get(&start).copied().unwrap_or(0);
        let has_samples =
            self.samples.iter().any(|((_, t), sample)| window_start(*t) == start && sample.3 == generation);
        has_samples.then(|| {
            self.closed.push((start, generation));
            self.next.insert(start, generation + 1);
            generation
        })
    }

    fn flush(&mut self, (start, generation): (i64, u32)) {
        self.closed.retain(|c| *c != (start, generation));
        self.samples.retain(|(_, t), sample| window_start(*t) != start || sample.3 != generation);
    }

    fn samples_of(&self, series: usize, generation: Option<(i64, u32)>) -> Vec<(i64, u64, bool, i64)> {
        let samples = self.samples.range((series, i64::MIN)..=(series, i64::MAX));
        samples
            .filter(|((_, t), sample)| generation.is_none_or(|g| g == (window_start(*t), sample.3)))
            .map(|((_, t), sample)| (*t, sample.0, sample.1, sample.2))
            .collect()
    }
}

fn rows(c: &Columns) -> Vec<(i64, u64, bool, i64)> {
    (0..c.len()).map(|i| (c.timestamps[i], c.values[i].to_bits(), c.histogram(i).is_some(), c.start(i))).collect()
}

fn numbered_labels(n: usize) -> Labels {
    labels(&[("__name__", "m"), ("n", &n.to_string())])
}

fn assert_matches_model(head: &Head, model: &Model) {
    for n in 0..4 {
        let found = head.select(&tenant(), &[equal("n", &n.to_string())], TimeRange::all());
        let got = found.into_iter().next().map(read).unwrap_or_default();
        let want = model.samples_of(n, None);
        assert_eq!(rows(&got), want, "series {n}");
        assert_newest_matches_model(head, n, &want);
    }
}

/// Checks the newest sample of ranges that end before, at and after each sample.
fn assert_newest_matches_model(head: &Head, n: usize, all: &[(i64, u64, bool, i64)]) {
    for end in all.iter().rev().take(40).flat_map(|(t, ..)| [t - 1, *t, t + 1]) {
        for length in [1, 60_000, 10 * WINDOW_MS] {
            let range = TimeRange::new(end - length + 1, end);
            let found = head.select(&tenant(), &[equal("n", &n.to_string())], SampleSelection::newest(range));
            let got = found.into_iter().next().map(read).unwrap_or_default();
            let want = all.iter().rfind(|(t, ..)| range.contains(*t));
            assert_eq!(rows(&got).last(), want, "series {n}, {range:?}");
            let has_histograms = all.iter().any(|(_, _, is_histogram, _)| *is_histogram);
            assert!(got.len() <= 1 || has_histograms, "series {n}, {range:?}: {got:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]
    #[test]
    fn behaves_like_a_map_through_closes_flushes_and_restores(ops in prop::collection::vec(op(), 1..250)) {
        let mut head = Head::new(HeadOptions::default(), 0);
        let mut model = Model::default();
        let mut now = 1_700_000_000_000i64;
        let mut taken = head.take_repack_batch();
        for op in ops {
            match op {
                Op::Repack => {
                    let previous = std::mem::replace(&mut taken, head.take_repack_batch());
                    head.put_repacked(&previous.convert().unwrap());
                }
                Op::Append { series, dt, v, start } => {
                    let (t, start) = (now + dt, if start { now - 5000 } else { 0 });
                    let id = create(&mut head, &tenant(), &numbered_labels(series));
                    let v = if v == 2 { stale_nan() } else { f64::from(v) };
                    let got = head.append_float(id, t, v, start, OOO_LIMIT_MS);
                    prop_assert_eq!(got, model.append(series, t, v.to_bits(), false, start));
                    now = now.max(t);
                }
                Op::Histogram { series, dt, n } => {
                    let (t, h) = (now + dt, simple_histogram(n));
                    let bits = h.sum.to_bits();
                    let id = create(&mut head, &tenant(), &numbered_labels(series));
                    let got = head.append_histogram(id, t, Arc::new(h), 0, OOO_LIMIT_MS);
                    prop_assert_eq!(got, model.append(series, t, bits, true, 0));
                    now = now.max(t);
                }
                Op::Close { back } => {
                    let start = window_start(now) - back * WINDOW_MS;
                    prop_assert_eq!(head.close(start), model.close(start));
                }
                Op::Flush { nth } => {
                    if let Some((start, generation)) = model.closed.get(nth).copied() {
                        let snapshot = head.window_snapshot(start, generation);
                        let series: Vec<_> = snapshot.tenants.iter().flat_map(|t| (0..t.series.len()).map(|at| t.series.series_at(at))).collect();
                        let mut count = 0;
                        for n in 0..4 {
                            let want = model.samples_of(n, Some((start, generation)));
                            let Some(found) = series.iter().find(|s| s.labels == numbered_labels(n)) else {
                                prop_assert!(want.is_empty());
                                continue;
                            };
                            let mut out = Columns::default();
                            found.decode(&mut out).unwrap();
                            prop_assert_eq!(rows(&out), want);
                            count += out.len() as u64;
                        }
                        let windows = head.windows();
                        let info = windows.iter().find(|w| (w.start, w.generation) == (start, generation)).unwrap();
                        prop_assert_eq!((info.state, info.samples), (WindowState::Closed, count));
                        prop_assert!(head.mark_flushed(start, generation));
                        prop_assert!(!head.mark_flushed(start, generation));
                        model.flush((start, generation));
                    }
                }
                Op::Restore => head = snapshot_and_restore(&head),
            }
        }
        head.check_invariants();
        assert_matches_model(&head, &model);
        assert_matches_model(&snapshot_and_restore(&head), &model);
    }

    #[test]
    fn selection_agrees_with_matching_each_label_set(
        sets in prop::collection::btree_set((0u8..5, 0u8..3, 0u8..12), 1..60),
        matcher_specs in prop::collection::vec((0usize..4, 0usize..4, 0usize..8), 0..4),
    ) {
        let mut head = Head::new(HeadOptions::default(), 0);
        let mut all = Vec::new();
        for (a, b, c) in sets {
            let text = |n: u8| if n == 0 { String::new() } else { n.to_string() };
            let l = Labels::from_pairs([("__name__", "m".into()), ("a", text(a)), ("b", text(b)), ("c", text(c))]);
            let id = create(&mut head, &tenant(), &l);
            head.append_float(id, 1000, 1.0, 0, OOO_LIMIT_MS);
            all.push(l);
        }
        let ops = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];
        let values = ["", "1", "2", "1|2", "1|", ".*", ".+", "1.?"];
        let matchers: Vec<_> =
            matcher_specs.iter().map(|(n, op, v)| matcher(["a", "b", "c", "absent"][*n], ops[*op], values[*v])).collect();
        let mut got: Vec<_> =
            head.select(&tenant(), &matchers, TimeRange::all()).into_iter().map(|s| s.labels).collect();
        let mut want: Vec<_> =
            all.into_iter().filter(|l| metrolith_model::matcher::all_match(&matchers, l.canonical())).collect();
        got.sort();
        want.sort();
        prop_assert_eq!(&got, &want);
        let mut values: Vec<_> = want.iter().filter(|l| l.has("c")).map(|l| l.get("c").to_owned()).collect();
        values.sort();
        values.dedup();
        let mut found = Vec::new();
        let (mut shared, tenant_id) = (&head, tenant());
        let add = |value: &str| {
            found.push(value.to_owned());
            Ok::<_, ()>(())
        };
        HeadReader::new(&mut shared, &tenant_id).label_values("c", &matchers, TimeRange::all(), add).unwrap();
        found.sort_unstable();
        prop_assert_eq!(found, values);
        let mut names: Vec<_> = want.iter().flat_map(|l| l.iter().map(|(n, _)| n.to_owned())).collect();
        names.sort();
        names.dedup();
        prop_assert_eq!(head.label_names(&tenant(), &matchers, TimeRange::all()), names);
    }

    #[test]
    fn corrupt_snapshots_are_rejected(at in any::<prop::sample::Index>(), bit in 0u8..8) {
        let mut head = Head::new(HeadOptions::default(), 0);
        for n in 0..4 {
            let id = create(&mut head, &tenant(), &numbered_labels(n));
            head.append_float(id, 1000 * n as i64, 1.5, 0, OOO_LIMIT_MS);
        }
        let mut bytes = Vec::new();
        head.snapshot().write(&mut bytes).unwrap();
        let at = at.index(bytes.len());
        prop_assert!(Head::restore(&mut &bytes[..at], 0).is_err());
        bytes[at] ^= 1 << bit;
        prop_assert!(Head::restore(&mut &bytes[..], 0).is_err());
    }
}

/// Appends the samples of one entry to series `0`, as a shard does, and returns their verdicts.
fn append_entry(head: &mut Head, samples: &[(i64, u8)]) -> Vec<Verdict> {
    let (id, mut late) = (create(head, &tenant(), &numbered_labels(0)), LateSamples::default());
    let mut verdicts = vec![None; samples.len()];
    for (row, (t, v)) in samples.iter().enumerate() {
        let sample = SampleRow { t: *t, v: f64::from(*v), start: 0 };
        verdicts[row] = head.append_float_row(id, &sample, i64::MAX, (row as u32, &mut late));
    }
    head.apply_late(&mut late);
    late.verdicts().iter().for_each(|(row, verdict)| verdicts[*row as usize] = Some(*verdict));
    verdicts.into_iter().map(Option::unwrap).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
    #[test]
    fn unordered_entries_equal_appending_samples_one_by_one(
        samples in prop::collection::vec((0i64..6000, 0u8..2), 1..6000),
        sizes in prop::collection::vec(1usize..2000, 1..8),
        close in prop::bool::ANY,
    ) {
        let (mut head, mut model) = (Head::new(HeadOptions::default(), 0), Model::default());
        let (mut rest, mut sizes) = (&samples[..], sizes.iter().cycle());
        while !rest.is_empty() {
            let entry: Vec<(i64, u8)>;
            (entry, rest) = {
                let (entry, rest) = rest.split_at(rest.len().min(*sizes.next().unwrap()));
                (entry.iter().map(|(t, v)| (t * 2500, *v)).collect(), rest)
            };
            let mut want = Vec::new();
            for (t, v) in &entry {
                // `append_entry` sets no out-of-order limit, so the model must not apply one either.
                model.newest = None;
                want.push(model.append(0, *t, f64::from(*v).to_bits(), false, 0));
            }
            prop_assert_eq!(append_entry(&mut head, &entry), want);
            if close {
                prop_assert_eq!(head.close(0), model.close(0));
            }
        }
        head.check_invariants();
        assert_matches_model(&head, &model);
        assert_matches_model(&snapshot_and_restore(&head), &model);
    }
}

#[test]
fn window_limit_is_applied_in_sample_order() {
    // The entry exceeds the window limit. Its earliest rows must win, however the timestamps sort.
    let (mut single_head, mut batched_head) =
        (Head::new(HeadOptions::default(), 0), Head::new(HeadOptions::default(), 0));
    let newest = 5000 * WINDOW_MS;
    let times = (0..1500i64).map(|n| if n == 0 { newest } else { (n * 7919) % 4000 * WINDOW_MS });
    let samples: Vec<(i64, u8)> = times.map(|t| (t, 1)).collect();
    let single_verdicts: Vec<Verdict> =
        samples.iter().flat_map(|sample| append_entry(&mut single_head, &[*sample])).collect();
    assert!(single_verdicts.contains(&Verdict::TooManyWindows) && single_verdicts.contains(&Verdict::Accepted));
    assert_eq!(append_entry(&mut batched_head, &samples), single_verdicts);
    assert_eq!(single_head.windows().len(), batched_head.windows().len());
}

#[test]
fn retiring_most_series_releases_their_memory() {
    let mut head = Head::new(HeadOptions::default(), 0);
    let append = |head: &mut Head, n: usize, t: i64| {
        let id = create(head, &tenant(), &labels(&[("__name__", "m"), ("pod", &format!("workload-{n}"))]));
        assert_eq!(head.append_float(id, t, n as f64, 0, i64::MAX), Verdict::Accepted);
    };
    (0..20).for_each(|n| append(&mut head, n, WINDOW_MS));
    let small = head.bytes();
    (20..20_000).for_each(|n| append(&mut head, n, 0));
    let large = head.bytes();
    head.close(0);
    assert!(head.mark_flushed(0, 0));
    let retired_labels = labels(&[("__name__", "m"), ("pod", "workload-100")]);
    let hash = series_hash(tenant().as_str(), retired_labels.canonical());
    assert!(
        head.active_series(&tenant()) == 20_000 && head.is_recently_retired(&tenant(), hash),
        "recently retired series still count as active"
    );
    (0..6).for_each(|_| head.count_active(|_| 20));
    assert!(head.active_series(&tenant()) == 20 && !head.is_recently_retired(&tenant(), hash));
    head.check_invariants();
    assert!(head.bytes() < small + large / 50, "{} of {large}, {small} before", head.bytes());
    // The remaining series can still be looked up, read and written.
    for n in 0..20 {
        append(&mut head, n, WINDOW_MS + 1);
        let found = head.select(&tenant(), &[equal("pod", &format!("workload-{n}"))], TimeRange::all());
        assert_eq!(found.into_iter().map(read).map(|c| c.len()).collect::<Vec<_>>(), [2]);
    }
    assert_eq!(head.stats().series, 20);
    snapshot_and_restore(&head);
}

#[test]
fn a_snapshot_with_wrong_sample_counts_is_rejected() {
    let mut head = Head::new(HeadOptions::default(), 0);
    let id = create(&mut head, &tenant(), &numbered_labels(1));
    head.append_float(id, 1000, 1.0, 0, OOO_LIMIT_MS);
    head.windows.record(0, 1000, 1);
    let mut bytes = Vec::new();
    head.snapshot().write(&mut bytes).unwrap();
    let error = Head::restore(&mut &bytes[..], 0).unwrap_err().to_string();
    assert!(error.ends_with("the window list does not match the stored samples"), "{error}");
}

#[test]
fn late_samples_of_a_closed_window_open_the_next_generation() {
    let mut head = Head::new(HeadOptions::default(), 0);
    let id = create(&mut head, &tenant(), &numbered_labels(1));
    assert_eq!(head.append_float(id, 1000, 1.0, 0, OOO_LIMIT_MS), Verdict::Accepted);
    assert_eq!(head.close(0), Some(0));
    assert_eq!(head.append_float(id, 2000, 2.0, 0, OOO_LIMIT_MS), Verdict::Accepted);
    assert_eq!(head.append_float(id, 1000, 1.0, 0, OOO_LIMIT_MS), Verdict::Duplicate);
    assert_eq!(head.append_float(id, 1000, 9.0, 0, OOO_LIMIT_MS), Verdict::Conflict);
    assert!(head.mark_flushed(0, 0));
    assert!(head.series_exists(id), "the series has a sample in the next generation");
    assert_eq!(head.append_float(id, 1000, 9.0, 0, OOO_LIMIT_MS), Verdict::Accepted, "the old value is flushed");
    let infos: Vec<_> = head.windows().iter().map(|w| (w.generation, w.state, w.samples)).collect();
    assert_eq!(infos, [(1, WindowState::Open, 2)]);
    head.check_invariants();
}

#[test]
fn retired_ids_are_never_reused() {
    let mut head = Head::new(HeadOptions::default(), 0);
    let ids: Vec<_> = (0..40).map(|n| create(&mut head, &tenant(), &numbered_labels(n))).collect();
    for id in &ids {
        head.append_float(*id, 1000, 1.0, 0, OOO_LIMIT_MS);
    }
    let selected_before_flush = head.select(&tenant(), &[equal("n", "3")], TimeRange::all());
    head.close(0);
    let before = head.bytes();
    assert!(head.mark_flushed(0, 0));
    head.check_invariants();
    assert!(head.bytes() < before);
    assert_eq!(head.stats().series, 0);
    assert!(head.label_names(&tenant(), &[], TimeRange::all()).is_empty());
    assert_eq!(head.append_float(ids[0], 2000, 1.0, 0, OOO_LIMIT_MS), Verdict::UnknownSeries);
    assert!(create(&mut head, &tenant(), &numbered_labels(0)) > ids[39]);
    assert_eq!(read(selected_before_flush.into_iter().next().unwrap()).len(), 1, "readers keep their chunks");
}

#[test]
fn rejects_samples_that_are_too_old_or_outside_the_supported_range() {
    let mut head = Head::new(HeadOptions::default(), 0);
    let (a, b) = (create(&mut head, &tenant(), &numbered_labels(0)), create(&mut head, &tenant(), &numbered_labels(1)));
    assert_eq!(head.append_float(a, 10 * OOO_LIMIT_MS, 1.0, 0, OOO_LIMIT_MS), Verdict::Accepted);
    assert_eq!(head.append_float(b, 9 * OOO_LIMIT_MS, 1.0, 0, OOO_LIMIT_MS), Verdict::Accepted);
    assert_eq!(head.append_float(b, 9 * OOO_LIMIT_MS - 1, 1.0, 0, OOO_LIMIT_MS), Verdict::TooOld);
    for t in [i64::MIN, i64::MAX] {
        assert_eq!(head.append_float(a, t, 1.0, 0, i64::MAX), Verdict::TooOld);
    }
}

#[test]
fn tenants_do_not_see_each_other() {
    let mut head = Head::new(HeadOptions::default(), 0);
    let (x, y) = (TenantId::new("x").unwrap(), TenantId::new("y").unwrap());
    let l = numbered_labels(0);
    let (a, b) = (create(&mut head, &x, &l), create(&mut head, &y, &l));
    assert_ne!(a, b);
    head.append_float(a, 1000, 1.0, 0, OOO_LIMIT_MS);
    assert_eq!(head.select(&x, &[], TimeRange::all()).len(), 1);
    assert_eq!(head.select(&y, &[], TimeRange::all()).len(), 0);
    assert_eq!(head.tenant_stats(&y), Some(TenantStats { series: 1, newest_t: i64::MIN }));
    assert_eq!(head.lookup(&y, series_hash("y", l.canonical()), l.canonical()), Some(b));
    assert_eq!(head.lookup(&y, series_hash("y", l.canonical()), numbered_labels(1).canonical()), None);
}

#[test]
fn exemplars_and_metadata_are_bounded_and_survive_restores() {
    let mut head = Head::new(HeadOptions { exemplars: 2, metadata_metrics: 1 }, 0);
    let id = create(&mut head, &tenant(), &numbered_labels(0));
    head.append_float(id, 1000, 1.0, 0, OOO_LIMIT_MS);
    let row = |t: i64| ExemplarRow { t, v: 0.5, labels: labels(&[("trace_id", "abc")]) };
    let verdicts: Vec<_> = [1, 2, 2, 1, 3].map(|t| head.append_exemplar(id, &row(t * 1000))).into();
    use Verdict::{Accepted, Duplicate, TooOld};
    assert_eq!(verdicts, [Accepted, Accepted, Duplicate, TooOld, Accepted]);
    let metadata_row = |metric: &str, help: &str| MetadataRow {
        metric: metric.into(),
        kind: MetricType::Counter,
        help: help.into(),
        unit: "".into(),
    };
    assert!(
        head.put_metadata(&tenant(), metadata_row("m", "one"))
            && head.put_metadata(&tenant(), metadata_row("m", "two"))
    );
    assert!(!head.put_metadata(&tenant(), metadata_row("other", "no room")));
    let head = snapshot_and_restore(&head);
    let found = head.exemplars(&tenant(), &[equal("n", "0")], TimeRange::new(0, 2500));
    assert_eq!(found.iter().flat_map(|s| &s.exemplars).map(|e| e.t).collect::<Vec<_>>(), [2000]);
    assert_eq!(head.metadata(&tenant(), Some("m")).len(), 2);
    assert_eq!(head.metadata(&tenant(), None).len(), 2);
    assert_eq!(head.window_snapshot(0, 0).tenants[0].exemplars[0].exemplars.len(), 2);
}

#[test]
fn an_exemplar_in_a_window_without_samples_is_flushed_once() {
    let mut head = Head::new(HeadOptions::default(), 0);
    let (id, starts) = (create(&mut head, &tenant(), &numbered_labels(0)), [WINDOW_MS, 2 * WINDOW_MS]);
    assert_eq!(starts.map(|t| head.append_float(id, t, 1.0, 0, OOO_LIMIT_MS)), [Verdict::Accepted; 2]);
    head.append_exemplar(id, &ExemplarRow { t: 9, v: 0.5, labels: labels(&[("trace_id", "abc")]) });
    head.start_carrying_exemplars();
    let flushed = starts.map(|start| {
        head.close(start);
        let series_with_exemplars = head.window_snapshot(start, 0).tenants[0].exemplars.len();
        head.mark_flushed(start, 0);
        series_with_exemplars
    });
    assert_eq!(flushed, [0, 1]);
}

#[test]
fn an_exemplar_that_arrives_during_the_last_flush_of_its_series_gets_another() {
    for t in [9, WINDOW_MS, -5 * WINDOW_MS] {
        let mut head = Head::new(HeadOptions::default(), 0);
        head.start_carrying_exemplars();
        let id = create(&mut head, &tenant(), &numbered_labels(0));
        head.append_float(id, 1000, 1.0, 0, OOO_LIMIT_MS);
        head.close(0);
        let row = ExemplarRow { t, v: 0.5, labels: labels(&[("trace_id", "abc")]) };
        assert_eq!(head.append_exemplar(id, &row), Verdict::Accepted);
        let mut head = snapshot_and_restore(&head);
        head.mark_flushed(0, 0);
        let mut head = snapshot_and_restore(&head);
        assert_eq!(head.exemplars(&tenant(), &[equal("n", "0")], TimeRange::all()).len(), 1, "{t}");
        assert_eq!(head.close(0), Some(1));
        assert_eq!(head.window_snapshot(0, 1).tenants[0].exemplars.len(), 1);
        head.mark_flushed(0, 1);
        assert_eq!((head.stats().series, head.windows().len()), (0, 0));
    }
}

/// A head with every kind of data.
fn head_with_all_data_kinds() -> Head {
    let mut head = Head::new(HeadOptions { exemplars: 2, metadata_metrics: 2 }, 0);
    for n in 0..3 {
        let id = create(&mut head, &tenant(), &numbered_labels(n));
        for t in 0..20 {
            head.append_float(id, t * 15_000, (t * t) as f64, if n == 0 { 1 } else { 0 }, OOO_LIMIT_MS);
        }
        // Out of order.
        head.append_float(id, 7_500, 0.5, 0, OOO_LIMIT_MS);
    }
    let id = create(&mut head, &tenant(), &labels(&[("__name__", "h")]));
    for n in 1..5u32 {
        head.append_histogram(id, i64::from(n) * 15_000, Arc::new(simple_histogram(n)), 0, OOO_LIMIT_MS);
    }
    head.append_exemplar(id, &ExemplarRow { t: 9, v: 0.5, labels: labels(&[("trace_id", "abc")]) });
    let row = MetadataRow { metric: "h".into(), kind: MetricType::Histogram, help: "one".into(), unit: "s".into() };
    head.put_metadata(&tenant(), row);
    head
}

fn all_rows(head: &Head) -> Vec<Vec<(i64, u64, bool, i64)>> {
    head.select(&tenant(), &[], TimeRange::all()).into_iter().map(|series| rows(&read(series))).collect()
}

#[test]
fn reads_snapshots_and_parts_of_the_previous_release() {
    let head = head_with_all_data_kinds();
    let restored_head = Head::restore(&mut &released("head_snapshot_1.bin")[..], 0).unwrap();
    restored_head.check_invariants();
    assert_eq!(all_rows(&restored_head), all_rows(&head));
    let part = HeadReader::new(&mut &head, &tenant())
        .part(HeadPartKind::Samples, &[], TimeRange::all(), |_| Ok::<_, ()>(()))
        .unwrap();
    let frames: Vec<u8> = part.into_frames().flat_map(|frame| frame.unwrap()).collect();
    let mut reader = PartReader::default();
    reader.read(&golden("head_part_1.bin", &frames)).unwrap();
    assert_eq!(all_rows(&reader.finish().unwrap()), all_rows(&head));
}

#[test]
fn short_ranges_find_the_same_samples_with_sealed_chunks_late_samples_and_gaps() {
    let (mut head, mut model, start) = (Head::new(HeadOptions::default(), 0), Model::default(), 100 * WINDOW_MS);
    let id = create(&mut head, &tenant(), &numbered_labels(0));
    for i in (0..700i64).filter(|i| !(200..240).contains(i)) {
        let now = start + i * 15_000;
        let late = (i == 600).then_some(now - 100_001);
        for t in [now].into_iter().chain(late) {
            let v = (t % 1013) as f64 / 100.0;
            assert_eq!(head.append_float(id, t, v, 0, OOO_LIMIT_MS), model.append(0, t, v.to_bits(), false, 0));
        }
        let all = model.samples_of(0, None);
        for (age, length) in [(0, 300_000), (1, 300_000), (45_000, 60_000), (7_000, 1_000), (-400_000, 300_000)] {
            let range = TimeRange::new(now - age - length, now - age);
            let select = |selection| head.select(&tenant(), &[equal("n", "0")], selection).pop().map(read);
            let want: Vec<_> = all.iter().copied().filter(|(t, ..)| range.contains(*t)).collect();
            assert_eq!(rows(&select(SampleSelection::from(range)).unwrap_or_default()), want, "{range:?}");
            let newest = select(SampleSelection::newest(range)).unwrap_or_default();
            assert_eq!(rows(&newest).last(), want.last(), "{range:?}");
        }
    }
    head.check_invariants();
}

#[test]
fn repacking_shrinks_sealed_chunks_and_keeps_their_samples() {
    let mut head = Head::new(HeadOptions::default(), 0);
    // More series than fit into one batch.
    let ids: Vec<SeriesId> = (0..1100).map(|n| create(&mut head, &tenant(), &numbered_labels(n))).collect();
    for i in 0..=120 {
        for id in &ids {
            head.append_float(*id, i * 60_000, (i * 1000 + i % 3) as f64, 0, OOO_LIMIT_MS);
        }
    }
    let all_rows = |head: &Head| -> Vec<_> {
        head.select(&tenant(), &[], TimeRange::all()).into_iter().map(|series| rows(&read(series))).collect()
    };
    let expected = all_rows(&head);
    for mut head in [snapshot_and_restore(&head), head] {
        let before = head.bytes();
        while head.needs_repacking() {
            let batch = head.take_repack_batch();
            head.put_repacked(&batch.convert().unwrap());
        }
        head.check_invariants();
        assert!(before - head.bytes() > 1100 * 250, "{before} bytes became {}", head.bytes());
        assert_eq!(all_rows(&head), expected);
        let restored = snapshot_and_restore(&head);
        assert!(!restored.needs_repacking());
        assert_eq!(all_rows(&restored), expected);
        // Late samples are compared with the converted chunk.
        assert_eq!(head.append_float(ids[0], 99 * 60_000, 99_000.0, 0, OOO_LIMIT_MS), Verdict::Duplicate);
        assert_eq!(head.append_float(ids[0], 99 * 60_000, 1.0, 0, OOO_LIMIT_MS), Verdict::Conflict);
    }
}
