//! Tests of partial results: round trips, rejection of corrupt input, and memory limits on arbitrary input.

use std::collections::BTreeSet;

use futures::executor::block_on;
use futures::future::BoxFuture;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;
use crate::model::StepGrid;
use crate::promql::exec::control::CancelToken;
use crate::promql::exec::error::Error as EvalError;
use crate::promql::exec::result::{QueryResult, QueryValue};
use crate::promql::exec::{Engine, EngineOptions, Times};
use crate::promql::memory::{MemorySource, Point};
use crate::promql::plan::Fragment;
use crate::promql::source::{SelectRequest, SeriesSet, Source};
use crate::promql::{ParseOptions, parse};
use metrolith_fixtures::golden::golden;

const TIMES: Times = Times::Range(StepGrid { start: 0, end: 300_000, step: 30_000 });

/// A source restricted to some partitions. The label `n` determines the partition of a series.
struct PartitionedSource<'a> {
    all: &'a MemorySource,
    partitions: &'a [u32],
    local_partitions: Vec<u32>,
}

impl Source for PartitionedSource<'_> {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        Box::pin(async move {
            let mut set = self.all.select(request).await?;
            for series in &mut set.series {
                let n: usize = series.labels.get("n").parse().unwrap();
                series.partition = self.partitions[n % self.partitions.len()];
                // As in real storage, read order depends only on labels but differs from label order.
                series.place = (n * 7 % 11) as u32;
            }
            set.series.retain(|s| self.local_partitions.contains(&s.partition));
            Ok(set)
        })
    }
}

fn source_with_series(values: &[Vec<f64>], with_histogram: bool) -> MemorySource {
    let mut source = MemorySource::new();
    for (n, values) in values.iter().enumerate() {
        let group = (n % 3).to_string();
        let pairs = [("__name__", "m_total"), ("g", &group), ("n", &n.to_string())];
        let labels = Labels::from_pairs(pairs);
        for (i, v) in values.iter().enumerate() {
            source.append(&labels, i as i64 * 15_000, 0, &Point::Float(*v)).unwrap();
        }
    }
    if with_histogram {
        let labels = Labels::from_pairs([("__name__", "m_total"), ("n", "0"), ("h", "1")]);
        source.append(&labels, 0, 0, &Point::Histogram(Default::default())).unwrap();
    }
    source
}

/// A series with its values as bit patterns.
type SeriesBits = (Labels, Vec<(i64, u64)>);

/// Converts a result for bit-exact comparison.
fn bits(result: &QueryResult) -> (Vec<SeriesBits>, Annotations, u64, u64) {
    let QueryValue::Matrix(series) = &result.value else { panic!("no matrix") };
    let floats = |s: &[(i64, f64)]| s.iter().map(|(t, v)| (*t, v.to_bits())).collect();
    let value = series.iter().map(|s| (s.labels.clone(), floats(&s.floats))).collect();
    (value, result.annotations.clone(), result.stats.samples_read, result.stats.series_read)
}

fn engine() -> Engine {
    Engine::new(EngineOptions::default())
}

/// Evaluates a query across simulated nodes. `nodes` maps partitions to nodes; node 0 merges the results.
fn run_distributed(
    query: &str,
    all: &MemorySource,
    partitions: &[u32],
    nodes: &[usize],
) -> Result<QueryResult, EvalError> {
    let (ast, engine, cancel) = (parse(query, ParseOptions::all()).unwrap(), engine(), CancelToken::default());
    let plan = engine.plan(&ast, TIMES).unwrap();
    let fragments = plan.fragments();
    assert!(!fragments.is_empty(), "{query}");
    let shape = |f: &Fragment| match &plan.node(f.node).op {
        crate::promql::plan::Op::Aggregate { op, .. } => Shape { op: *op, steps: plan.node(f.node).grid.len() },
        _ => unreachable!(),
    };
    let shapes: Vec<Shape> = fragments.iter().map(shape).collect();
    let partitions_of = |node| (0..8).filter(|p| nodes[*p as usize % nodes.len()] == node).collect();
    let mut merged = Partials::new();
    for node in 1..4 {
        let source = PartitionedSource { all, partitions, local_partitions: partitions_of(node) };
        let fetched = block_on(engine.fetch(&source, &plan, &cancel)).unwrap();
        let partials = engine.partials(&plan, &fragments, fetched, &cancel, None)?;
        let mut reader = Reader::new(shapes.clone());
        for chunk in encode_chunks(&partials).unwrap() {
            reader.read(&chunk, &mut |_| Ok(())).unwrap();
        }
        for (fragment, partial) in fragments.iter().zip(reader.finish().unwrap()) {
            merged.entry(fragment.node).or_default().push(partial);
        }
    }
    let source = PartitionedSource { all, partitions, local_partitions: partitions_of(0) };
    let fetched = block_on(engine.fetch(&source, &plan, &cancel)).unwrap();
    engine.evaluate_with(&plan, (fetched, merged), TIMES, &cancel, None)
}

fn run_on_one_node(query: &str, all: &MemorySource, partitions: &[u32]) -> QueryResult {
    let ast = parse(query, ParseOptions::all()).unwrap();
    let source = PartitionedSource { all, partitions, local_partitions: (0..8).collect() };
    block_on(engine().query(&source, &ast, TIMES, &CancelToken::default())).unwrap()
}

/// Values whose sums fit the two floats of a row.
fn value() -> impl Strategy<Value = f64> {
    let special = select(&[0.0, -0.0, f64::NAN, f64::INFINITY, f64::NEG_INFINITY][..]);
    prop_oneof![6 => -1e3..1e3f64, 3 => (-3i32..6).prop_map(|e| 1.7 * 10f64.powi(e)), 2 => special]
}

const QUERIES: [&str; 12] = [
    "sum(m_total)",
    "sum by (g) (m_total)",
    "avg by (g) (m_total)",
    "avg without (n) (m_total * 3)",
    "min by (g) (m_total)",
    "max(m_total) - min(m_total)",
    "count by (g) (m_total > 1)",
    "group without (n) (m_total)",
    "sum by (n) (rate(m_total[1m]))",
    "topk(2, sum by (g) (rate(m_total[2m])))",
    "sum(avg_over_time(m_total[1m])) / count(avg_over_time(m_total[1m]))",
    "avg(quantile_over_time(2, m_total[1m]))",
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn result_does_not_depend_on_partition_placement(
        values in vec(vec(value(), 1..24), 1..12),
        partitions in vec(0u32..6, 12),
        nodes in vec(0usize..4, 6),
    ) {
        let all = source_with_series(&values, false);
        for query in QUERIES {
            let got = run_distributed(query, &all, &partitions, &nodes).unwrap();
            prop_assert_eq!(bits(&got), bits(&run_on_one_node(query, &all, &partitions)), "{}", query);
        }
    }

    #[test]
    fn arbitrary_bytes_decode_or_fail_within_bounded_memory(
        bytes in vec(any::<u8>(), 0..80),
        changes in vec((any::<Index>(), any::<u8>()), 1..4),
        op in select(&[AggregateOp::Sum, AggregateOp::Avg, AggregateOp::Count][..]),
    ) {
        let shape = Shape { op, steps: 3 };
        let decode = |bytes: &[u8]| {
            let mut requested_bytes = 0;
            let mut reader = Reader::new(vec![shape]);
            let outcome = reader.read(bytes, &mut |bytes| { requested_bytes += bytes; Ok(()) });
            assert!(requested_bytes <= 200 * bytes.len() + 200, "{requested_bytes}");
            outcome.and_then(|()| Ok(reader.finish()?))
        };
        let _ = decode(&bytes);
        let mut cells = Cells::new(op, 3);
        cells.push(&[1.0, 2.0, 3.0]);
        let labels = Labels::from_pairs([("a", "b")]);
        let rows = vec![Row { first: labels.clone(), labels, dropped: true, partition: 300, cells }];
        let mut end = End { metric: Some("m".into()), samples_read: 7, ..End::default() };
        end.notes.info(Span::new(1, 2), "something");
        let encoded = encode_chunks(&[Partial { rows, end: end.clone() }]).unwrap().concat();
        prop_assert_eq!(&decode(&encoded).unwrap()[0].end, &end);
        for len in 0..encoded.len() {
            prop_assert!(decode(&encoded[..len]).is_err());
        }
        let mut corrupted = encoded.clone();
        changes.iter().for_each(|(at, byte)| corrupted[at.index(encoded.len())] ^= byte);
        let _ = decode(&corrupted);
    }
}

#[test]
fn partials_that_depend_on_other_series_are_not_mergeable() {
    let all = source_with_series(&[vec![1.0; 20], vec![2.0; 20], vec![3.0; 20]], true);
    let error = run_distributed("sum(m_total)", &all, &[0, 1, 2], &[0, 1, 2]).unwrap_err();
    assert!(matches!(error, EvalError::NotMergeable(_)), "{error}");
    let mut all = source_with_series(&[vec![1.0; 20], vec![2.0; 20]], false);
    let labels = Labels::from_pairs([("__name__", "other"), ("g", "0"), ("n", "2")]);
    for i in 0..20 {
        all.append(&labels, i * 15_000, 0, &Point::Float(i as f64)).unwrap();
    }
    let query = "sum(rate({g=~\".+\"}[1m]))";
    for nodes in [&[0, 1, 2][..], &[1, 1, 1], &[0, 1, 1], &[1, 2, 3]] {
        let error = run_distributed(query, &all, &[0, 1, 2], nodes).unwrap_err();
        assert!(matches!(error, EvalError::NotMergeable(_)), "{error}");
    }
    assert!(run_distributed("sum({g=~\".+\"})", &all, &[0, 1, 2], &[0, 1, 2]).is_ok());
}

#[test]
fn merged_sums_keep_the_compensation_of_each_partition() {
    // 1e16 + 1 rounds back to 1e16, so only the compensation terms keep the ones.
    let values: Vec<Vec<f64>> = [1e16, 1.0, -1e16, 1.0].iter().map(|v| vec![*v]).collect();
    let sums: BTreeSet<u64> = [[0, 0, 0, 0], [0, 1, 2, 3], [3, 2, 1, 0], [0, 1, 0, 1]]
        .iter()
        .map(|partitions| {
            let QueryValue::Matrix(series) =
                run_on_one_node("sum(m_total)", &source_with_series(&values, false), partitions).value
            else {
                panic!("no matrix")
            };
            series[0].floats[0].1.to_bits()
        })
        .collect();
    assert_eq!(sums.into_iter().map(f64::from_bits).collect::<Vec<_>>(), [2.0]);
}

#[test]
fn partial_results_of_the_previous_release_are_decoded() {
    let shapes = [AggregateOp::Sum, AggregateOp::Max, AggregateOp::Count].map(|op| Shape { op, steps: 5 });
    let partial = |shape: &Shape| {
        let mut cells = Cells::new(shape.op, shape.steps);
        cells.push(&[1.0, -0.0, 1e300, f64::INFINITY, 0.1]);
        cells.push(&[1.0, 0.0, 1.0, 2.0, 0.2]);
        let labels = Labels::from_pairs([("g", "0")]);
        let first = Labels::from_pairs([("__name__", "m_total"), ("g", "0"), ("n", "7")]);
        let rows = vec![Row { labels, first, dropped: true, partition: 300, cells }];
        let mut end = End { metric: Some("m_total".into()), samples_read: 700, series_read: 2, ..End::default() };
        end.notes.info(Span::new(4, 11), "metric might not be a counter");
        Partial { rows, end }
    };
    let encoded = encode_chunks(&shapes.iter().map(partial).collect::<Vec<_>>()).unwrap().concat();
    let mut reader = Reader::new(shapes.to_vec());
    reader.read(&golden("partials_1.bin", &encoded), &mut |_| Ok(())).unwrap();
    let decoded = reader.finish().unwrap();
    assert_eq!(encode_chunks(&decoded).unwrap().concat(), encoded);
    assert!(decoded.iter().all(|p| p.rows[0].partition == 300 && p.end.series_read == 2));
}
