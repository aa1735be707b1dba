//! Tests of round trips, counter reset hints and corrupt input.

use std::sync::Arc;

use proptest::prelude::*;

use super::*;
use crate::histogram::runs::HistogramRuns;
use crate::{Columns, Histogram, ResetHint, Span, TimeRange, stale_nan};

fn pack(samples: &[(i64, f64, i64)]) -> Chunk {
    let (mut encoder, mut starts) = (FloatEncoder::default(), StartRuns::default());
    for (t, v, start) in samples {
        starts.push(encoder.len(), *start);
        encoder.push(*t, *v);
    }
    encoder.finish(Some(&starts)).unwrap()
}

fn repack(samples: &[(i64, f64, i64)]) -> Option<Chunk> {
    join(&[pack(samples)], &mut Columns::default()).unwrap()
}

fn unpack(chunk: &Chunk) -> Columns {
    let mut out = Columns::default();
    chunk.decode(&mut out).unwrap();
    out
}

/// Generates realistic values (constants, counters, decimals, gauges) and unusual bit patterns.
fn value() -> impl Strategy<Value = f64> {
    prop_oneof![
        3 => Just(0.0),
        3 => (0i64..1 << 40).prop_map(|n| n as f64),
        3 => (-1_000_000i64..1_000_000).prop_map(|n| n as f64 / 100.0),
        1 => (0i64..1 << 50).prop_map(|n| n as f64 / 1e9),
        2 => any::<f64>(),
        2 => any::<u64>().prop_map(f64::from_bits),
        1 => prop::sample::select(vec![-0.0, f64::INFINITY, f64::NEG_INFINITY, f64::NAN, stale_nan(), f64::MIN_POSITIVE]),
    ]
}

fn delta() -> impl Strategy<Value = i64> {
    prop_oneof![6 => Just(15_000), 3 => 14_980i64..15_020, 1 => 1i64..100, 1 => 1i64..4_000_000]
}

fn samples() -> impl Strategy<Value = Vec<(i64, f64, i64)>> {
    let sample =
        (delta(), prop_oneof![2 => value().prop_map(Some), 1 => Just(None)], prop::sample::select(vec![0, 0, 5, 7000]));
    (any::<i32>(), any::<bool>(), prop::collection::vec(sample, 1..300)).prop_map(|(first, with_starts, list)| {
        let (mut t, mut v) = (i64::from(first), 0.0);
        list.into_iter()
            .map(|(dt, next, start)| {
                t += dt;
                v = next.unwrap_or(v);
                (t, v, if with_starts { start } else { 0 })
            })
            .collect()
    })
}

/// Generates a counter or a gauge with regular scrapes: steps of every class, runs of repeats, and rare disturbances.
fn decimal_walk() -> impl Strategy<Value = Vec<(i64, f64, i64)>> {
    let start = prop::sample::select(vec![0i64, -40, (1 << 48) - 9, -(1 << 48), (1 << 50) + 3, (1 << 52) - (1 << 42)]);
    let step = prop_oneof![-16i64..16, -600i64..600, -140_000i64..140_000, -(1i64 << 33)..1 << 33];
    let part = (step, prop_oneof![8 => 1usize..3, 1 => 20usize..70], 0u8..40);
    (start, 0i32..7, prop::collection::vec(part, 1..120)).prop_map(|(mut integer, digits, parts)| {
        let (mut t, mut samples) = (0, Vec::new());
        for (step, repeats, disturbance) in parts {
            (t, integer) = (t + i64::from(disturbance == 0), integer + step);
            let v = if disturbance == 1 { -0.0 } else { integer as f64 / 10f64.powi(digits) };
            samples.extend((1..=repeats as i64).map(|i| (t + 15_000 * i, v, 0)));
            t += 15_000 * repeats as i64;
        }
        samples
    })
}

/// Generates a counter as Prometheus scrapes it: mostly on time, sometimes late, rarely not at all.
fn scrapes() -> impl Strategy<Value = Vec<(i64, f64, i64)>> {
    let delay = prop_oneof![20 => Just(0i64), 2 => 3i64..90];
    let scrapes = prop::collection::vec((delay, prop::bool::weighted(0.01), 0i64..50), 200..500);
    (scrapes, 0i64..2, 0i64..2).prop_map(|(scrapes, rate, start)| {
        let sample = |(i, (delay, is_missed, noise)): (i64, (i64, bool, i64))| {
            (!is_missed).then_some((15_000 * i + delay, (rate * (100 * i + noise) + i / 90) as f64, start))
        };
        (0..).zip(scrapes).filter_map(sample).collect()
    })
}

fn bits_of(columns: &Columns) -> Vec<(i64, u64)> {
    columns.timestamps.iter().zip(&columns.values).map(|(t, v)| (*t, v.to_bits())).collect()
}

proptest! {
    #[test]
    fn regular_samples_round_trip_with_and_without_vector_instructions(samples in decimal_walk()) {
        let chunk = pack(&samples);
        let expected: Vec<(i64, u64)> = samples.iter().map(|(t, v, _)| (*t, v.to_bits())).collect();
        for out in [unpack(&chunk), crate::simd::plain(|| unpack(&chunk))] {
            let found: Vec<(i64, u64)> = out.timestamps.into_iter().zip(out.values.iter().map(|v| v.to_bits())).collect();
            prop_assert_eq!(&found, &expected);
        }
    }

    #[test]
    fn any_floats_round_trip_in_columns(samples in prop_oneof![samples(), decimal_walk()]) {
        prop_assume!((2..=columnar::MAX_SAMPLES).contains(&samples.len()));
        let (expected, mut payload) = (unpack(&pack(&samples)), Vec::new());
        columnar::encode(&expected.timestamps, &expected.values, &mut payload);
        let decode = || {
            let mut out = Columns::default();
            columnar::decode(&payload, samples[0].0, samples.len(), &mut out).unwrap();
            out
        };
        for out in [decode(), crate::simd::plain(decode)] {
            prop_assert_eq!(bits_of(&out), bits_of(&expected));
        }
    }

    #[test]
    fn a_damaged_columnar_chunk_gives_an_error_or_ascending_samples(
        samples in scrapes(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        is_cut in any::<bool>(),
    ) {
        let chunk = repack(&samples).unwrap();
        prop_assert_eq!(bits_of(&unpack(&chunk)), bits_of(&unpack(&pack(&samples))));
        prop_assert_eq!(unpack(&chunk).starts, unpack(&pack(&samples)).starts);
        let mut bytes = chunk.bytes().to_vec();
        let at = at.index(bytes.len());
        bytes[at] = byte;
        bytes.truncate(if is_cut { at } else { usize::MAX });
        let mut out = Columns::default();
        if let Ok(chunk) = Chunk::from_bytes(&bytes) && chunk.decode(&mut out).is_ok() {
            prop_assert!(!is_cut && out.timestamps.is_sorted_by(|a, b| a < b));
            prop_assert_eq!((out.len(), out.values.len()), (chunk.len(), chunk.len()));
        }
    }

    #[test]
    fn joined_chunks_have_the_samples_of_their_parts(
        samples in prop_oneof![samples(), scrapes(), decimal_walk()],
        part_len in 1usize..80,
    ) {
        let parts: Vec<Chunk> = samples.chunks(part_len).map(pack).collect();
        let joined = join(&parts, &mut Columns::default()).unwrap();
        prop_assert!(joined.is_some() || part_len > 1 || samples.len() == 1, "single samples stay apart");
        if let Some(joined) = joined {
            let (found, expected) = (unpack(&joined), unpack(&pack(&samples)));
            prop_assert_eq!((bits_of(&found), &found.starts), (bits_of(&expected), &expected.starts));
            prop_assert!(joined.heap_bytes() < parts.iter().map(Chunk::heap_bytes).sum());
        }
    }

    #[test]
    fn a_resumed_encoder_continues_with_the_same_bits(
        samples in prop_oneof![samples(), scrapes(), decimal_walk()],
        at in any::<prop::sample::Index>(),
    ) {
        let samples = Vec::from_iter(samples.into_iter().map(|(t, v, _)| (t, v, 0)));
        let (before, after) = samples.split_at(1 + at.index(samples.len()));
        let mut encoder = FloatEncoder::resume(&pack(before), &mut Columns::default()).unwrap();
        after.iter().for_each(|(t, v, _)| encoder.push(*t, *v));
        prop_assert_eq!(encoder.finish(None).unwrap().bytes().to_vec(), pack(&samples).bytes().to_vec());
    }

    #[test]
    fn a_damaged_chunk_is_refused_or_can_be_continued(
        samples in samples(),
        at in any::<prop::sample::Index>(),
        bit in 0u8..8,
    ) {
        let mut bytes = pack(&samples).bytes().to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        let mut expected = Columns::default();
        if let Ok(chunk) = Chunk::from_bytes(&bytes)
            && chunk.is_row_floats()
            && chunk.last_t() - chunk.first_t() < i64::from(u32::MAX)
            && let Ok(mut encoder) = FloatEncoder::resume(&chunk, &mut expected)
        {
            encoder.push(chunk.last_t() + 1, 0.5);
            expected.push_float(chunk.last_t() + 1, 0.5);
            prop_assert_eq!(bits_of(&unpack(&encoder.finish(None).unwrap())), bits_of(&expected));
        }
    }

    #[test]
    fn floats_round_trip_bit_for_bit(samples in samples()) {
        let chunk = pack(&samples);
        let out = unpack(&chunk);
        prop_assert_eq!(chunk.len(), samples.len());
        prop_assert_eq!(out.len(), samples.len());
        for (i, (t, v, start)) in samples.iter().enumerate() {
            prop_assert_eq!((out.timestamps[i], out.values[i].to_bits(), out.start(i)), (*t, v.to_bits(), *start));
        }
        prop_assert_eq!(out.starts.is_empty(), samples.iter().all(|s| s.2 == 0));
        let mut bytes = Vec::new();
        chunk.write(&mut bytes);
        prop_assert_eq!(Chunk::take(&mut &bytes[..]).unwrap(), chunk);
    }

    #[test]
    fn arbitrary_bytes_decode_to_an_error_or_bounded_samples(
        mut bytes in prop::collection::vec(any::<u8>(), 16..400),
        kind in 0u8..6,
        count in 0u16..2000,
        first in any::<i32>(),
    ) {
        bytes[0] = kind | (bytes[0] & 0x80);
        bytes[2..4].copy_from_slice(&count.to_le_bytes());
        bytes[8..16].copy_from_slice(&i64::from(first).to_le_bytes());
        if let Ok(chunk) = Chunk::from_bytes(&bytes) {
            let mut out = Columns::default();
            if chunk.decode(&mut out).is_ok() {
                prop_assert!(out.timestamps.is_sorted_by(|a, b| a < b));
                prop_assert_eq!(out.len(), chunk.len());
            }
        }
    }

    #[test]
    fn flipped_bits_of_real_chunks_never_panic(samples in samples(), at in any::<prop::sample::Index>(), bit in 0u8..8) {
        let mut bytes = pack(&samples).bytes().to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        if let Ok(chunk) = Chunk::from_bytes(&bytes) {
            let _ = chunk.decode(&mut Columns::default());
        }
    }

    #[test]
    fn histograms_round_trip_and_corrupt_chunks_never_panic(
        list in prop::collection::vec(histogram(), 1..40),
        at in any::<prop::sample::Index>(),
        bit in 0u8..8,
    ) {
        let mut encoder = HistogramEncoder::default();
        let (mut chunks, mut inputs_by_chunk) = (Vec::new(), Vec::new());
        for (i, h) in list.iter().enumerate() {
            prop_assert_eq!(h.validate(), Ok(()));
            if !encoder.accepts(h) {
                chunks.extend(encoder.finish(None));
                inputs_by_chunk.push(Vec::new());
            } else if inputs_by_chunk.is_empty() {
                inputs_by_chunk.push(Vec::new());
            }
            encoder.push(1000 * i as i64, Arc::new(h.clone()));
            inputs_by_chunk.last_mut().unwrap().push(h);
        }
        chunks.extend(encoder.finish(None));
        prop_assert_eq!(chunks.len(), inputs_by_chunk.len());
        for (chunk, want) in chunks.iter().zip(inputs_by_chunk) {
            let out = unpack(chunk);
            prop_assert_eq!(out.histograms.len(), want.len());
            for ((i, got), want) in out.histograms.iter().zip(want) {
                let hint = match (want.reset_hint, i) {
                    (ResetHint::Gauge, _) => ResetHint::Gauge,
                    (_, 0) => ResetHint::Unknown,
                    _ => ResetHint::NotReset,
                };
                let want = Histogram { reset_hint: hint, ..want.clone() };
                prop_assert_eq!(&**got, &want);
            }
            let mut bytes = chunk.bytes().to_vec();
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            if let Ok(chunk) = Chunk::from_bytes(&bytes) {
                let has_failed = chunk.decode(&mut Columns::default()).is_err();
                if chunk.kind() != ChunkKind::Float {
                    let as_runs = chunk.decode_runs(TimeRange::all(), &mut HistogramRuns::default());
                    prop_assert_eq!(as_runs.is_err(), has_failed);
                }
            }
        }
    }

    #[test]
    fn runs_have_the_samples_of_a_range(
        list in prop::collection::vec((histogram(), 1..4usize, -3..3i64), 1..12),
        start in 0..20i64,
        length in 0..40i64,
    ) {
        let (mut encoder, mut starts, mut chunks) = (HistogramEncoder::default(), StartRuns::default(), Vec::new());
        let samples = list.iter().flat_map(|(h, repeats, start)| std::iter::repeat_n((h, *start.min(&0)), *repeats));
        for (t, (h, start)) in (0..).zip(samples) {
            if !encoder.accepts(h) {
                chunks.extend(encoder.finish(Some(&std::mem::take(&mut starts))));
            }
            starts.push(encoder.len(), start);
            encoder.push(t, Arc::new(h.clone()));
        }
        chunks.extend(encoder.finish(Some(&starts)));
        let cursor = || ChunkCursor::new(chunks.clone(), TimeRange::new(start, start + length));
        let (mut runs, mut expected, mut found) = <(HistogramRuns, Columns, Columns)>::default();
        cursor().read_into(&mut expected).unwrap();
        cursor().read_runs(&mut runs).unwrap();
        runs.append_to(&mut found);
        let starts = |columns: &Columns| Vec::from_iter((0..columns.len()).map(|at| columns.start(at)));
        prop_assert_eq!(starts(&found), starts(&expected));
        prop_assert_eq!((found.timestamps, found.histograms), (expected.timestamps, expected.histograms));
    }
}

fn histogram() -> impl Strategy<Value = Histogram> {
    let spans = prop::collection::vec((0i32..5, 0u32..4), 0..4);
    let side = move || (spans.clone(), prop::collection::vec(0u32..50, 12));
    (side(), side(), prop::sample::select(vec![0, 3, -4, -53]), any::<bool>(), prop::bool::weighted(0.2), 0u32..9)
        .prop_map(|(pos, neg, schema, integer, gauge, zero)| {
            let custom = schema == -53;
            let build = |(spans, counts): (Vec<(i32, u32)>, Vec<u32>)| {
                let spans: Vec<Span> =
                    spans.iter().map(|(offset, length)| Span { offset: *offset, length: *length }).collect();
                let n = spans.iter().map(|s| s.length as usize).sum();
                let scale = if integer { 1.0 } else { 0.3 };
                (spans, counts.into_iter().take(n).map(|c| f64::from(c) * scale).collect::<Vec<_>>())
            };
            let (positive_spans, positive) = build(pos);
            let (negative_spans, negative) = if custom { Default::default() } else { build(neg) };
            let zero_count = if custom { 0.0 } else { f64::from(zero) };
            let count = zero_count + positive.iter().sum::<f64>() + negative.iter().sum::<f64>();
            Histogram {
                integer,
                schema,
                reset_hint: if gauge { ResetHint::Gauge } else { ResetHint::Unknown },
                zero_threshold: if custom { 0.0 } else { 0.001 },
                zero_count,
                count,
                sum: count * 1.5,
                positive_spans,
                positive,
                negative_spans,
                negative,
                custom_values: if custom { (0..32).map(f64::from).collect() } else { Vec::new() },
            }
        })
}

fn counter_histogram(buckets: &[u32]) -> Histogram {
    let positive: Vec<f64> = buckets.iter().map(|n| f64::from(*n)).collect();
    Histogram {
        integer: true,
        schema: 1,
        count: positive.iter().sum(),
        sum: 1.0,
        positive_spans: vec![Span { offset: 0, length: buckets.len() as u32 }],
        positive,
        ..Histogram::default()
    }
}

#[test]
fn histogram_chunks_are_cut_to_keep_reset_hints_correct() {
    let base = counter_histogram(&[1, 2, 3]);
    let mut encoder = HistogramEncoder::default();
    encoder.push(0, Arc::new(base.clone()));
    assert!(encoder.accepts(&counter_histogram(&[1, 2, 3, 1])), "new buckets do not cut the chunk");
    assert!(!encoder.accepts(&counter_histogram(&[2, 1, 9])), "a bucket decreased");
    assert!(!encoder.accepts(&counter_histogram(&[1, 9])), "a bucket vanished");
    assert!(!encoder.accepts(&Histogram { reset_hint: ResetHint::Reset, ..base.clone() }), "explicit reset");
    assert!(!encoder.accepts(&Histogram { reset_hint: ResetHint::Gauge, ..base.clone() }), "counter to gauge");
    assert!(!encoder.accepts(&Histogram { schema: 2, ..base.clone() }), "schema");
    assert!(!encoder.accepts(&Histogram { zero_threshold: 0.5, ..base.clone() }), "zero threshold");
    assert!(!encoder.accepts(&Histogram { integer: false, ..base.clone() }), "integer to float");
    let stale = Histogram { sum: stale_nan(), ..Histogram::default() };
    assert!(encoder.accepts(&stale));
    encoder.push(1, Arc::new(stale));
    assert!(!encoder.accepts(&base), "after a stale marker");
    let out = unpack(&encoder.finish(None).unwrap());
    assert!(out.histograms[1].1.is_stale() && out.histograms[1].1.positive.is_empty());
}

#[test]
fn merging_overlapping_chunks_prefers_the_first_and_clears_invalid_hints() {
    let floats = |list: &[(i64, f64)]| pack(&list.iter().map(|(t, v)| (*t, *v, 0)).collect::<Vec<_>>());
    let mut cursor = ChunkCursor::new(
        [floats(&[(10, 1.0), (30, 3.0), (40, 4.0)]), floats(&[(20, 2.0), (30, 9.0)]), floats(&[(50, 5.0)])],
        TimeRange::new(20, 50),
    );
    let mut out = Columns::default();
    assert!(cursor.next(&mut out).unwrap());
    assert_eq!((out.timestamps.clone(), out.values.clone()), (vec![20, 30, 40], vec![2.0, 3.0, 4.0]));
    assert!(cursor.next(&mut out).unwrap());
    assert_eq!(out.timestamps, [50]);
    assert!(!cursor.next(&mut out).unwrap());

    let mut encoder = HistogramEncoder::default();
    for t in [10, 30, 40] {
        encoder.push(t, Arc::new(counter_histogram(&[1])));
    }
    let mut cursor = ChunkCursor::new([encoder.finish(None).unwrap(), floats(&[(20, 1.0)])], TimeRange::all());
    assert!(cursor.next(&mut out).unwrap());
    let hints: Vec<_> = out.histograms.iter().map(|(i, h)| (*i, h.reset_hint)).collect();
    assert_eq!(hints, [(0, ResetHint::Unknown), (2, ResetHint::Unknown), (3, ResetHint::NotReset)]);
}

#[test]
fn a_cursor_appends_only_its_range_and_keeps_earlier_samples() {
    let mut encoder = HistogramEncoder::default();
    for t in [10, 20, 30, 40] {
        encoder.push(t, Arc::new(counter_histogram(&[1])));
    }
    let chunks = [encoder.finish(None).unwrap(), pack(&[(50, 5.0, 45), (60, 6.0, 45)])];
    let mut out = Columns::default();
    out.push_histogram(1, Arc::new(counter_histogram(&[1])));
    ChunkCursor::new(chunks, TimeRange::new(25, 55)).read_into(&mut out).unwrap();
    assert_eq!((out.timestamps, out.starts, out.values.len()), (vec![1, 30, 40, 50], vec![0, 0, 0, 45], 4));
    assert_eq!(out.histograms.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [0, 1, 2]);
}

#[test]
fn slowly_changing_values_compress_well() {
    let constant: Vec<_> = (0..480).map(|i| (i * 15_000, 42.0, 0)).collect();
    let counter: Vec<_> = (0..480).map(|i| (i * 15_000, (i * 3) as f64 / 100.0, 0)).collect();
    assert!(pack(&constant).bytes().len() < 160, "{}", pack(&constant).bytes().len());
    assert!(pack(&counter).bytes().len() < 720, "{}", pack(&counter).bytes().len());
}

#[test]
fn the_columnar_format_is_stable() {
    // A late scrape and a missed one. The values have two decimals and the factor 5.
    let times = [1000, 1010, 1020, 1033, 1040, 1050, 1070, 1080, 1090, 1100];
    let values = [0.1, 0.15, 0.3, 0.4, 0.6, 0.65, 0.8, 0.9, 1.1, 1.15];
    let header = [4, 0, 10, 0, 100, 0, 0, 0, 0xe8, 3, 0, 0, 0, 0, 0, 0];
    let value_column = [2, 5, 4, 0, 2, 2, 0b11_01_10_00, 0b11_01_10_00, 0];
    let time_column = [3, 20, 2 << 1, 6, 2 << 1 | 1, 20];
    let bytes = [&header[..], &value_column, &time_column].concat();
    let stored = unpack(&Chunk::from_bytes(&bytes).unwrap());
    assert_eq!((stored.timestamps, stored.values), (times.to_vec(), values.to_vec()));
    let samples: Vec<_> = times.into_iter().zip(values).map(|(t, v)| (t, v, 0)).collect();
    assert_eq!(repack(&samples).unwrap().bytes(), bytes);
}

#[test]
fn a_chunk_becomes_columnar_only_if_that_is_smaller() {
    let length_of = |value: fn(i64) -> f64| {
        let samples: Vec<_> = (0..480).map(|i| (15_000 * i, value(i), 0)).collect();
        repack(&samples).map(|chunk| chunk.bytes().len())
    };
    assert_eq!(length_of(|_| 1.0), Some(25));
    assert_eq!(length_of(|_| f64::NAN), Some(33));
    // A ratio takes as little as its dividend.
    assert_eq!(length_of(|i| i as f64 / 7.0), Some(25));
    // XOR stores only the three bits that change.
    assert_eq!(length_of(|i| f64::from_bits(1e-30f64.to_bits() ^ ((i * i % 7) as u64) << 40)), None);
}

#[test]
fn values_that_suit_xor_are_joined_in_that_encoding() {
    let value = |i: i64| f64::from_bits(1e-30f64.to_bits() ^ ((i * i % 7) as u64) << 40);
    let samples: Vec<_> = (0..480).map(|i| (15_000 * i, value(i), 0)).collect();
    let parts: Vec<Chunk> = samples.chunks(160).map(pack).collect();
    assert_eq!(join(&parts, &mut Columns::default()).unwrap(), Some(pack(&samples)));
}
