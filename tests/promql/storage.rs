//! Prometheus' PromQL test scripts over a real head and real blocks.
//!
//! *Invariants:* every eval gives the same result as in memory, wherever the samples are stored.
//!
//! *Not here:* the scripts in memory, with all variants of each eval (`conformance`).

use std::sync::Arc;

use futures::executor::block_on;
use futures::future::BoxFuture;
use metrolith::error::Error;
use metrolith::model::{Labels, StepGrid};
use metrolith::promql::exec::control::CancelToken;
use metrolith::promql::exec::helpers::Helpers;
use metrolith::promql::exec::{Engine, Times};
use metrolith::promql::memory::{MemorySource, Point};
use metrolith::promql::source::{SelectRequest, SeriesSet, Source};
use metrolith::promql::{ParseOptions, parse};
use metrolith::testkit::script::{self, Storage};
use metrolith::testkit::shared;
use metrolith::testkit::stored_source::{SampleLocation, StoredSource};

/// The number of evals in the corpus.
const EVALS: usize = 2214;

fn failures(location: SampleLocation) -> Vec<String> {
    let Some(dir) = shared() else { return Vec::new() };
    let (mut evals, mut failed) = (0, Vec::new());
    for entry in std::fs::read_dir(dir.join("promql/testdata")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|e| e != "test") {
            continue;
        }
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        let text = std::fs::read_to_string(&path).unwrap();
        let mut storage = StoredSource::new(location);
        let outcomes = script::run_script_on(&text, script::options(), &mut storage);
        let outcomes = outcomes.unwrap_or_else(|e| panic!("{name}: {e}"));
        evals += outcomes.len();
        let error = |o: script::EvalOutcome| Some(format!("{name}:{} {}\n      {}", o.line, o.query, o.error?));
        failed.extend(outcomes.into_iter().filter_map(error));
    }
    assert_eq!(evals, EVALS);
    failed
}

/// Writes the counters of 300 targets in `loads` commits of half an hour each.
fn fill(storage: &mut impl Storage, loads: i64) {
    for load in 0..loads {
        for target in 0..300 {
            let (job, instance) = (format!("job-{}", target % 7), format!("host-{target}"));
            let labels = Labels::from_pairs([("__name__", "x_total"), ("job", &job), ("instance", &instance)]);
            for i in load * 120..(load + 1) * 120 {
                let value = (i * target) as f64 / 7.0 + 1e15 * (target % 3) as f64;
                storage.append(&labels, i * 15_000, 0, &Point::Float(value)).unwrap();
            }
        }
        storage.commit().unwrap();
    }
}

/// A source that returns every sample in the time range, as a head does. A block omits samples that no step reads.
struct UnfilteredSource<'a>(&'a MemorySource);

impl Source for UnfilteredSource<'_> {
    fn select<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        let unfiltered = SelectRequest { matchers: request.matchers.clone(), sight: request.sight.range.into() };
        Box::pin(async move { self.0.select(&unfiltered).await })
    }
}

#[test]
fn results_over_heads_and_blocks_are_identical_on_one_and_four_threads() {
    let mut memory = MemorySource::new();
    fill(&mut memory, 3);
    for location in [SampleLocation::Head, SampleLocation::Blocks, SampleLocation::Both] {
        let mut stored = StoredSource::new(location);
        fill(&mut stored, 3);
        for query in [
            "sum by (job) (rate(x_total[5m]))",
            "avg(x_total) / stddev(x_total)",
            "topk(3, increase(x_total[10m]))",
            "sum(rate(x_total[5m])) / count(rate(x_total[5m]))",
            "x_total + x_total",
            "max_over_time(sum by (job) (x_total)[10m:1m])",
        ] {
            let ast = parse(query, ParseOptions::default()).unwrap();
            let times = Times::Range(StepGrid { start: 0, end: 360 * 15_000, step: 30_000 });
            let evaluate = |source: &dyn Source, helpers: Arc<Helpers>| {
                let (engine, cancel) = (Engine::default().with_helpers(helpers), CancelToken::default());
                block_on(engine.query(source, &ast, times, &cancel)).unwrap()
            };
            let serial = evaluate(&stored, Helpers::new(0));
            for helpers in [Helpers::new(3), Helpers::eager(3)] {
                assert_eq!(format!("{:?}", evaluate(&stored, helpers)), format!("{serial:?}"), "{location:?} {query}");
            }
            let count_reads = |source: &dyn Source| evaluate(source, Helpers::new(0)).stats.samples_read;
            let (filtered, unfiltered) = (count_reads(&memory), count_reads(&UnfilteredSource(&memory)));
            let expected = match location {
                SampleLocation::Head => unfiltered..=unfiltered,
                // A block that ends inside a step's lookback also returns its newest sample.
                SampleLocation::Blocks => filtered..=filtered + (unfiltered - filtered) / 10,
                SampleLocation::Both => filtered..=unfiltered,
            };
            assert!(expected.contains(&count_reads(&stored)), "{location:?} {query}");
        }
    }
}

#[test]
fn every_eval_passes_over_a_head() {
    let failed = failures(SampleLocation::Head);
    assert!(failed.is_empty(), "{} evals fail:\n{}", failed.len(), failed.join("\n"));
}

#[test]
fn every_eval_passes_over_blocks() {
    let failed = failures(SampleLocation::Blocks);
    assert!(failed.is_empty(), "{} evals fail:\n{}", failed.len(), failed.join("\n"));
}

#[test]
fn every_eval_passes_over_blocks_and_a_head() {
    let failed = failures(SampleLocation::Both);
    assert!(failed.is_empty(), "{} evals fail:\n{}", failed.len(), failed.join("\n"));
}
