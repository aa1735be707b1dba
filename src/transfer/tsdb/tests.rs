//! Tests of reading TSDB blocks: round trips, merging, tombstones and damage.
//!
//! *Invariants:* blocks are written to temporary directories by `fixture`.
//!
//! *Not here:* blocks written by Prometheus (`conformance`), `meta.json` and the choice of blocks (`selection`).

mod conformance;
mod downsampled;
mod fixture;
mod selection;

use std::fs;
use std::ops::ControlFlow;

use proptest::prelude::*;

use self::fixture::{Fixture, floats, histograms, labels, read, try_read};
use super::{TsdbBlock, decode_arbitrary};
use metrolith_model::ResetHint::{Gauge, NotReset, Reset, Unknown};
use metrolith_model::chunk::bits::{FreeBits, push_bits};
use metrolith_model::{Columns, Histogram, Labels, ResetHint, STALE_NAN_BITS, Span, TimeRange, stale_nan};

fn histogram(count: f64, reset_hint: ResetHint) -> Histogram {
    let positive_spans = vec![Span { offset: -2, length: 1 }];
    Histogram { count, sum: count, positive: vec![count], positive_spans, reset_hint, ..Histogram::default() }
}

/// A rising histogram that starts with a reset.
fn counter(times: &[i64]) -> Vec<(i64, Histogram)> {
    times.iter().map(|&t| (t, histogram(t as f64, if t == times[0] { Reset } else { NotReset }))).collect()
}

fn hints(samples: &Columns) -> Vec<(i64, ResetHint)> {
    samples.histograms.iter().map(|(i, h)| (samples.timestamps[*i as usize], h.reset_hint)).collect()
}

/// Packs `(value, width)` fields into chunk data.
fn bits(fields: &[(u64, u32)]) -> Vec<u8> {
    let (mut data, mut free) = (Vec::new(), FreeBits::default());
    fields.iter().for_each(|(value, width)| push_bits(&mut data, &mut free, *value, *width));
    data
}

fn decode(encoding: u8, data: &[u8]) -> Result<Columns, String> {
    let mut out = Columns::default();
    metrolith_model::chunk::tsdb::decode(encoding, data, &mut out).map(|()| out)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn floats_round_trip(
        mut t in -1_000_000i64..1_000_000,
        steps in prop::collection::vec((
            prop::sample::select(vec![1i64, 1, 1, 2, 8193, 8194, 65_537, 524_289, 1 << 40]),
            prop_oneof![any::<u64>(), Just(STALE_NAN_BITS), (0..4u8).prop_map(|n| f64::from(n).to_bits())],
        ), 1..300),
    ) {
        let samples: Vec<(i64, f64)> = steps.iter().map(|(step, v)| { t += step; (t, f64::from_bits(*v)) }).collect();
        let dir = Fixture::default().series("a=1", floats(&samples)).write();
        let got = &read(dir.path(), "", TimeRange::all())[0].samples;
        prop_assert!(got.timestamps.iter().eq(samples.iter().map(|(t, _)| t)));
        prop_assert!(got.values.iter().map(|v| v.to_bits()).eq(steps.iter().map(|(_, v)| *v)));
    }

    #[test]
    fn mutated_bytes_never_panic(edits in prop::collection::vec(any::<(usize, u8)>(), 1..4), cut in any::<usize>()) {
        let (float, histogram) = (floats(&[(1, 1.0), (2, 2.5), (9, 0.1)]), histograms(&counter(&[1, 2, 9])));
        let mut seeds = vec![float[0].bytes.clone(), histogram[0].bytes.clone()];
        seeds.extend(conformance::chunk_data());
        let mutate = |bytes: &mut Vec<u8>| {
            let len = bytes.len();
            edits.iter().for_each(|(at, byte)| bytes[at % len] = *byte);
        };
        let dir = Fixture::default().series("a=1", float).series("a=2", histogram).delete(0, 2, 2).write();
        for file in ["index", "tombstones", "chunks/000001"].map(|name| dir.path().join(name)) {
            let intact = fs::read(&file).unwrap();
            let mut bytes = intact.clone();
            mutate(&mut bytes);
            fs::write(&file, bytes).unwrap();
            let _ = try_read(dir.path(), "", TimeRange::all());
            fs::write(&file, &intact).unwrap();
            seeds.push(intact);
        }
        for mut seed in seeds {
            decode_arbitrary(&seed[..cut % seed.len()]);
            decode_arbitrary(&seed[cut % seed.len()..]);
            mutate(&mut seed);
            decode_arbitrary(&seed);
        }
    }
}

#[test]
fn histograms_round_trip() {
    let custom = Histogram { schema: -53, custom_values: vec![-1.5, 0.25, 1e9], ..Histogram::default() };
    let negative_spans = vec![Span { offset: 300, length: 1 }, Span { offset: 4, length: 1 }];
    let samples = [
        (-5, histogram(1.0, Reset)),
        (10, histogram(2.5, NotReset)),
        (20, Histogram { sum: stale_nan(), ..Histogram::default() }),
        (30, Histogram { zero_threshold: 0.001, ..histogram(9.0, Gauge) }),
        (1 << 60, Histogram { zero_threshold: 0.001, ..histogram(3.0, Gauge) }),
        (1 << 61, Histogram { zero_threshold: 0.5, negative_spans, negative: vec![1.0, 2.0], ..histogram(3.0, Reset) }),
        (1 << 62, custom),
    ];
    let dir = Fixture::default().series("a=1", histograms(&samples)).write();
    let got = &read(dir.path(), "", TimeRange::all())[0].samples;
    assert_eq!(
        hints(got),
        samples.each_ref().map(|(t, h)| (*t, if h.reset_hint == Reset { Unknown } else { h.reset_hint }))
    );
    for ((_, got), (_, want)) in got.histograms.iter().zip(&samples) {
        assert!(got.is_same_observation(want), "{got:?} {want:?}");
    }
}

#[test]
fn xor2_values_continue_from_the_last_that_was_not_stale() {
    let head = [(4, 16), (0, 8), (20, 8), (STALE_NAN_BITS, 64)];
    let two = [(5, 8), (0b110, 3), (1, 5), (1, 6), (1, 1)];
    let (stale, same_but_sooner) = ([(0b11111, 5)], [(0b110, 3), (0x1fff, 13), (0, 1)]);
    let got = decode(4, &bits(&[&head[..], &two, &stale, &same_but_sooner].concat())).unwrap();
    assert_eq!(got.timestamps, [10, 15, 20, 24]);
    assert_eq!(format!("{:?}", got.values), "[NaN, 2.0, NaN, 2.0]");
}

#[test]
fn series_come_in_block_order_and_merge_when_their_labels_become_equal() {
    let dir = Fixture::default()
        .series("__name__=b le=10", floats(&[(1, 1.0)]))
        .series("__name__=b le=2", floats(&[(1, 1.0)]))
        .series("__name__=a dc=x", floats(&[(1, 1.0), (3, 1.0)]))
        .series("__name__=a dc=y empty=", floats(&[(2, 2.0), (3, 2.0), (4, 2.0)]))
        .write();
    let series = read(dir.path(), "dc=z", TimeRange::all());
    let want = ["__name__=a dc=z", "__name__=b dc=z le=2", "__name__=b dc=z le=10"].map(labels);
    assert_eq!(series.iter().map(|s| s.labels.clone()).collect::<Vec<_>>(), want);
    assert_eq!(series[0].samples.timestamps, [1, 2, 3, 4]);
    assert_eq!(series[0].samples.values, [1.0, 2.0, 1.0, 2.0]);

    let block = TsdbBlock::open(dir.path(), &labels("dc=z"), &Labels::empty()).unwrap();
    assert_eq!((block.series_count(), block.metric_names()), (3, ["a", "b"].map(String::from).into()));
    let mut calls = 0;
    let mut stop = |_| {
        calls += 1;
        ControlFlow::Break(())
    };
    std::thread::scope(|scope| scope.spawn(move || block.read(TimeRange::all(), &mut stop)).join().unwrap().unwrap());
    assert_eq!(calls, 1);
}

#[test]
fn the_first_sample_of_a_timestamp_wins() {
    let chunks = [floats(&[(1, 1.0), (1, 2.0), (5, 1.0)]), floats(&[(3, 3.0), (5, 3.0)]), floats(&[(5, 4.0)])];
    let dir = Fixture::default().series("a=1", chunks.concat()).write();
    let got = &read(dir.path(), "", TimeRange::all())[0].samples;
    assert_eq!((&got.timestamps[..], &got.values[..]), (&[1, 3, 5][..], &[1.0, 3.0, 1.0][..]));
}

#[test]
fn a_histogram_that_loses_its_predecessor_loses_its_hint() {
    let chunks = [histograms(&counter(&[10, 20, 30, 40, 50, 60, 70, 80])), histograms(&counter(&[65]))];
    let dir = Fixture::default().series("a=1", chunks.concat()).delete(0, 40, 40).write();
    let got = hints(&read(dir.path(), "", TimeRange::new(20, 80))[0].samples);
    let want =
        [(20, Unknown), (30, NotReset), (50, Unknown), (60, NotReset), (65, Unknown), (70, Unknown), (80, NotReset)];
    assert_eq!(got, want);
}

#[test]
fn tombstones_apply_to_their_own_series() {
    let chunk = floats(&[1, 2, 3, 4, 5, 6].map(|t| (t, 0.0)));
    let block = Fixture::default().series("a=1", chunk.clone()).series("a=2", chunk.clone()).series("a=3", chunk);
    let dir = block.delete(0, 6, 9).delete(0, 2, 4).delete(0, 3, 3).delete(1, i64::MIN, i64::MAX).write();
    let times: Vec<_> = read(dir.path(), "", TimeRange::all()).into_iter().map(|s| s.samples.timestamps).collect();
    assert_eq!(times, [vec![1, 5], vec![1, 2, 3, 4, 5, 6]]);
}

#[test]
fn a_wrong_crc_costs_one_chunk_and_only_in_its_time_range() {
    let chunks = [floats(&[(1000, 1.0), (2000, 1.0)]), floats(&[(3000, 1.0)])];
    let dir = Fixture::default().series("__name__=up", chunks.concat()).write();
    let file = dir.path().join("chunks/000001");
    let mut bytes = fs::read(&file).unwrap();
    bytes[16] ^= 1;
    fs::write(file, bytes).unwrap();
    let (series, damage) = try_read(dir.path(), "", TimeRange::all()).unwrap();
    assert_eq!((&series[0].samples.timestamps[..], damage.chunks), (&[3000][..], 1));
    let want =
        "up from 1970-01-01T00:00:01Z to 1970-01-01T00:00:02Z: wrong CRC or truncated at offset 8 of chunks/000001";
    assert_eq!(damage.examples, [want]);
    assert_eq!(read(dir.path(), "", TimeRange::new(2001, 3000)).len(), 1);
}

#[test]
fn undecodable_chunks_are_all_counted_but_only_ten_are_described() {
    let mut chunks: Vec<_> = (0..12).flat_map(|i| floats(&[(2 * i, 1.0), (2 * i + 1, 0.3)])).collect();
    chunks.iter_mut().for_each(|chunk| chunk.bytes.truncate(14));
    let dir = Fixture::default().series("a=1", chunks).write();
    let (series, damage) = try_read(dir.path(), "", TimeRange::all()).unwrap();
    assert_eq!((series.len(), damage.chunks, damage.examples.len()), (0, 12, 10));
}

#[test]
fn malformed_chunks_are_refused_with_the_reason() {
    let one_float = [(2, 16), (0, 8), (0, 64), (1, 8)];
    let empty_layout = [(1, 16), (0, 8), (0, 8), (0, 3), (0, 1)];
    let many_spans = [(20_000, 16), (0, 8), (0, 8), (0, 1), (0b111110, 6), (5000, 18)];
    let cases = [
        (7, vec![], "encoding 7"),
        (0xff, vec![], "downsampled"),
        (1, vec![0xff, 0xff, 0], "ends before"),
        (1, bits(&[&one_float[..], &[(0b11, 2), (31, 5), (63, 6), (0, 64)]].concat()), "XOR window"),
        (1, floats(&[(1, 0.0), (5, 0.0), (4, 0.0)]).remove(0).bytes, "backwards"),
        (2, bits(&[&empty_layout[..], &[(0xff, 8), ((1 << 53) + 1, 64), (0, 1), (0, 64)]].concat()), "above 2^53"),
        (2, [bits(&many_spans), vec![0; 12_000]].concat(), "too many"),
        (3, histograms(&[(1, histogram(-1.0, Unknown))]).remove(0).bytes, "negative"),
    ];
    for (encoding, data, want) in cases {
        let reason = decode(encoding, &data).unwrap_err();
        assert!(reason.contains(want), "{want}: {reason}");
    }
}

#[test]
fn a_missing_chunk_file_is_an_error_only_where_it_is_needed() {
    let block = Fixture::default().series("a=1", floats(&[(1, 1.0)])).next_file().series("a=2", floats(&[(2, 2.0)]));
    let dir = block.write();
    assert_eq!(read(dir.path(), "", TimeRange::all())[1].samples.values, [2.0]);
    fs::remove_file(dir.path().join("chunks/000001")).unwrap();
    let error = try_read(dir.path(), "", TimeRange::all()).unwrap_err().to_string();
    assert!(error.contains("chunks/000001"), "{error}");
    assert_eq!(read(dir.path(), "", TimeRange::new(2, 2))[0].samples.values, [2.0]);
}

#[test]
fn no_flipped_bit_in_index_or_tombstones_changes_the_result_unnoticed() {
    let dir = Fixture::default().series("a=1", floats(&[(1, 1.0), (2, 2.0)])).delete(0, 1, 1).write();
    let want = read(dir.path(), "", TimeRange::all());
    for name in ["index", "tombstones"] {
        let file = dir.path().join(name);
        let mut bytes = fs::read(&file).unwrap();
        for at in 0..bytes.len() {
            bytes[at] ^= 2;
            fs::write(&file, &bytes).unwrap();
            match try_read(dir.path(), "", TimeRange::all()) {
                Ok((series, _)) => assert_eq!(series, want, "{name} {at}"),
                Err(error) => assert!(error.to_string().contains(name), "{error}"),
            }
            bytes[at] ^= 2;
        }
        fs::write(&file, &bytes).unwrap();
    }
}

#[test]
fn an_index_whose_labels_would_fill_the_memory_is_refused() {
    let pairs = "a=".to_owned() + &"x".repeat(100_000);
    let dir = Fixture::default().series(&pairs, vec![]).repeat_labels(2000).write();
    let error = TsdbBlock::open(dir.path(), &Labels::empty(), &Labels::empty()).unwrap_err().to_string();
    assert!(error.contains("times as large"), "{error}");
}
