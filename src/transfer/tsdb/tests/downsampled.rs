//! Rollups from downsampled blocks, against the rollups of the raw samples.

mod graphs;

use std::ops::ControlFlow;

use serde_json::Value;

use super::fixture::{Fixture, floats, histograms};
use crate::tsdb::downsampled::convert_arbitrary;
use crate::tsdb::{Damage, DownsampledBlock, TsdbBlock, read_rollups};
use metrolith_model::chunk::bits::push_varint;
use metrolith_model::chunk::prometheus::PrometheusChunk;
use metrolith_model::histogram::detect_reset;
use metrolith_model::hours::{Summary, is_in_tail, summarise};
use metrolith_model::time::{DAY_MS, HOUR_MS};
use metrolith_model::{Columns, Histogram, Labels, ResetHint, Span, TimeRange};
use metrolith_storage::block::RollupSeries;

const FIVE_MINUTES: i64 = 300_000;

type Points = Vec<(i64, f64)>;

/// Count, sum, minimum, maximum and counter of one chunk, as Thanos computes them.
fn aggregate(raw: &[(i64, f64)], resolution: i64) -> [Points; 5] {
    let (first, last) = (raw[0], raw[raw.len() - 1]);
    let (mut parts, mut total, mut before) = ([vec![], vec![], vec![], vec![], vec![first]], first.1, first.1);
    for window in raw.chunk_by(|a, b| a.0 / resolution == b.0 / resolution) {
        for &(_, v) in window {
            (total, before) = (total + if v < before { v } else { v - before }, v);
        }
        let (s, t) = (Summary::of(window.iter().copied()).unwrap(), (window[0].0 / resolution + 1) * resolution - 1);
        let values = [f64::from(s.count), s.sum, s.min, s.max, total];
        parts.iter_mut().zip(values).for_each(|(part, v)| part.push((t.min(last.0), v)));
    }
    parts[4].push(last);
    parts
}

fn pack(parts: [Vec<PrometheusChunk>; 5]) -> (u8, PrometheusChunk) {
    let mut bytes = Vec::new();
    for part in &parts {
        assert!(part.len() <= 1);
        push_varint(&mut bytes, part.first().map_or(0, |chunk| chunk.bytes.len() as u64));
        part.iter().for_each(|chunk| bytes.extend([&[chunk.encoding as u8], &chunk.bytes[..]].concat()));
    }
    (0xff, PrometheusChunk { bytes, ..parts[0][0].clone() })
}

fn of_floats(parts: [Points; 5]) -> (u8, PrometheusChunk) {
    pack(parts.map(|part| floats(&part)))
}

/// Takes each value for the count of a histogram with one bucket.
fn of_histograms([count, sum, _, _, counter]: [Points; 5]) -> (u8, PrometheusChunk) {
    let encode = |points: &[(i64, f64)], reset_hint| {
        let empty =
            Histogram { reset_hint, positive_spans: vec![Span { offset: 0, length: 1 }], ..Histogram::default() };
        let sample = |&(t, v): &(i64, f64)| (t, Histogram { count: v, sum: v, positive: vec![v], ..empty.clone() });
        histograms(&points.iter().map(sample).collect::<Vec<_>>())
    };
    let counter = encode(&counter[1..=count.len()], ResetHint::NotReset);
    pack([floats(&count), encode(&sum, ResetHint::Gauge), vec![], vec![], counter])
}

/// Downsamples each replica to its resolution, in chunks of six hours, and reads the first day.
fn convert(
    metric: &str,
    replicas: &[(&Points, i64)],
    encode: fn([Points; 5]) -> (u8, PrometheusChunk),
) -> RollupSeries {
    let (mut dirs, mut blocks, mut found) = (Vec::new(), Vec::new(), Vec::new());
    for &(raw, resolution_ms) in replicas {
        let batches = raw.chunk_by(|a, b| a.0 / (6 * HOUR_MS) == b.0 / (6 * HOUR_MS));
        let chunks = batches.map(|batch| encode(aggregate(batch, resolution_ms))).collect();
        let dir = Fixture::default().encoded_series(&format!("__name__={metric}"), chunks).write();
        let block = TsdbBlock::open(dir.path(), &Labels::empty(), &Labels::empty()).unwrap();
        blocks.push(DownsampledBlock { block, resolution_ms, wanted: [TimeRange::all()].into_iter().collect() });
        dirs.push(dir);
    }
    let damage = read_rollups(&blocks, TimeRange::new(0, DAY_MS - 1), &mut |series| {
        found.push(series);
        ControlFlow::Continue(())
    });
    assert_eq!((damage.unwrap(), found.len()), (Damage::default(), 1));
    found.remove(0)
}

/// A sample a minute for a day.
fn scrapes(mut value: impl FnMut(i64) -> i64) -> Points {
    (0..1440).map(|n| (n * 60_000 + 7000, value(n) as f64)).collect()
}

fn hours_of(raw: &Points) -> Vec<Summary> {
    let (mut columns, mut hours) = (Columns::default(), Vec::new());
    raw.iter().for_each(|(t, v)| columns.push_float(*t, *v));
    summarise(&columns, &mut hours);
    hours
}

fn increase(hours: &[Summary]) -> f64 {
    let between: f64 = hours.windows(2).filter(|pair| pair[1].first < pair[0].last).map(|pair| pair[0].last).sum();
    hours[hours.len() - 1].last - hours[0].first + between + hours.iter().map(|hour| hour.lost).sum::<f64>()
}

#[track_caller]
fn assert_same_aggregates(found: &[Summary], raw: &Points) {
    let aggregates =
        |hours: &[Summary]| hours.iter().map(|h| (h.span(), h.count, h.sum, h.min, h.max)).collect::<Vec<_>>();
    assert_eq!(aggregates(found), aggregates(&hours_of(raw)));
}

#[test]
fn the_cases_of_thanos_keep_their_aggregates() {
    let Some(shared) = metrolith_fixtures::shared() else { return };
    let file = std::fs::read(shared.join("ingest/testdata/thanos_downsample.json")).unwrap();
    let points = |list: &Value| -> Points {
        let point = |p: &Value| Some((p["t"].as_i64()?, p["v"].as_str()?.parse().ok().filter(|v: &f64| !v.is_nan())?));
        list.as_array().unwrap().iter().filter_map(point).collect()
    };
    for case in serde_json::from_slice::<Value>(&file).unwrap()["downsample"].as_array().unwrap() {
        let raw: Points = case["raw_chunks"].as_array().unwrap().iter().flat_map(points).collect();
        let parts = ["count", "sum", "min", "max", "counter"].map(|name| points(&case["aggregate_chunk"][name]));
        assert_eq!(aggregate(&raw, 100), parts);
        assert_eq!(convert("a_total", &[(&raw, 100)], of_floats).hours, hours_of(&raw));
    }
}

#[test]
fn a_steady_counter_comes_back_sample_for_sample() {
    let raw = scrapes(|n| 1000 + 7 * n);
    for resolution in [FIVE_MINUTES, HOUR_MS] {
        let RollupSeries { tails, hours, .. } = convert("unsuffixed", &[(&raw, resolution)], of_floats);
        assert_eq!(hours, hours_of(&raw));
        let expected: Points = raw.iter().copied().filter(|(t, _)| is_in_tail(*t)).collect();
        assert_eq!(tails.timestamps.into_iter().zip(tails.values).collect::<Points>(), expected);
    }
}

#[test]
fn a_counter_keeps_its_increase_wherever_it_is_reset() {
    for (lifetime, resolution) in
        [2, 7, 59, 60, 61, 178, 359, 360, 361, 777].into_iter().flat_map(|n| [(n, FIVE_MINUTES), (n, HOUR_MS)])
    {
        let mut value = 50_000;
        let raw = scrapes(|n| {
            value = n * n % 13 + if n > 0 && n % lifetime == 0 { 0 } else { value };
            value
        });
        let (found, expected) = (convert("a_total", &[(&raw, resolution)], of_floats).hours, hours_of(&raw));
        assert_same_aggregates(&found, &raw);
        for end in 1..=24 {
            assert!(
                (increase(&found[..end]) - increase(&expected[..end])).abs() < 1e-6,
                "{lifetime} {resolution} {end}"
            );
        }
    }
}

#[test]
fn a_gauge_keeps_its_extremes_and_shows_its_average() {
    let raw = scrapes(|n| [-3, 9, 1, 5, 8][n as usize % 5]);
    for resolution in [FIVE_MINUTES, HOUR_MS] {
        let found = convert("thread_count", &[(&raw, resolution)], of_floats);
        assert_same_aggregates(&found.hours, &raw);
        assert_eq!(found.tails.values, [4.0; 24 * 5]);
    }
}

#[test]
fn replicas_and_resolutions_fill_each_others_gaps() {
    let raw = scrapes(|n| 7 * n);
    let without = |gaps: [std::ops::Range<i64>; 2]| -> Points {
        raw.iter().copied().filter(|(t, _)| !gaps.iter().any(|gap| gap.contains(&(t / 60_000)))).collect()
    };
    let (a, b, c) = (without([62..73, 600..700]), without([80..200, 630..710]), without([0..300, 900..999]));
    let found = convert("a_total", &[(&a, FIVE_MINUTES), (&b, FIVE_MINUTES), (&c, HOUR_MS)], of_floats);
    assert_eq!(found.hours, hours_of(&raw));
}

#[test]
fn a_histogram_is_reset_once_although_its_counter_starts_over_in_each_chunk() {
    for (reset, resolution) in
        [361, 423, 450, 479, 480, 719, 720, 9999].into_iter().flat_map(|n| [(n, FIVE_MINUTES), (n, HOUR_MS)])
    {
        let raw = scrapes(|n| if n < reset { 1_000_000 + n } else { n - reset + 1 });
        let RollupSeries { tails, hours, .. } = convert("latency", &[(&raw, resolution)], of_histograms);
        assert!(hours.iter().map(Summary::span).eq(hours_of(&raw).iter().map(Summary::span)));
        let resets = tails.histograms.windows(2).filter(|pair| detect_reset(&pair[1].1, &pair[0].1)).count();
        // The first half window is lost, and a reset costs or adds at most one window.
        let window = (resolution / 60_000) as f64;
        let error = increase(&hours_of(&tails.timestamps.into_iter().zip(tails.values).collect())) - 1439.0
            + (window - 1.0) / 2.0;
        assert!(
            resets == usize::from(reset < 1440) && error.abs() <= window * resets as f64,
            "{reset} {resolution}: {error}"
        );
    }
}

#[test]
fn damaged_aggregates_cause_no_panic() {
    for encode in [of_floats, of_histograms] {
        let bytes = encode(aggregate(&[(5, 3.0), (9, 1.0), (HOUR_MS, 2.0), (2 * HOUR_MS + 9, 7.0)], HOUR_MS)).1.bytes;
        for at in 0..bytes.len() {
            convert_arbitrary(&bytes[..at]);
            convert_arbitrary(&[&bytes[..at], &[bytes[at] ^ 1 << (at % 8)], &bytes[at + 1..]].concat());
        }
    }
}
