//! Tests of which steps are cached, reused and re-evaluated. `tests/api_http/caching.rs` compares results bit for bit
//! over real storage.

use std::time::Duration;

use prometheus_client::registry::Registry;

use super::*;
use crate::jobs::active::{ActiveQueries, QueryJob, QueryKind};
use crate::jobs::budget::{NodeBudget, QueryBudget};
use metrolith_model::Labels;
use metrolith_promql::position::Span;

const HISTORY: HistoryVersion =
    HistoryVersion { watermarks: 0, head_deletes: 0, epoch: 1, shards_without_tenant: 2, table: Some(7) };

fn settled(until: i64) -> Settled {
    Settled { until, history: HISTORY }
}

fn request(start: i64, end: i64) -> CacheRequest {
    let grid = StepGrid { start, end, step: 10 };
    let key = ResultsKey {
        hours: None,
        tenant: TenantId::anonymous(),
        query: "m".into(),
        alignment: StepAlignment::of(grid),
        lookback: 5,
        max_series: 9,
    };
    CacheRequest { key, text: "m".into(), grid, reach: 0 }
}

/// A cache with a fake engine that records the ranges it evaluates.
struct Fixture {
    cache: Arc<ResultsCache>,
    active: Arc<ActiveQuery>,
    registry: Registry,
    /// Time of the first sample of series `y`. Series `x` has a sample at every step.
    y_start: i64,
    annotated: bool,
    entangled: bool,
    evaluated: Vec<(i64, i64)>,
}

impl Fixture {
    fn new(capacity: usize) -> Self {
        let job = QueryJob {
            tenant: TenantId::anonymous(),
            kind: QueryKind::Range,
            text: "m".into(),
            times: None,
            reach: Default::default(),
        };
        let budget = |cancel| QueryBudget::new(NodeBudget::new(1 << 30), 1 << 20, cancel);
        let mut registry = Registry::default();
        Self {
            cache: Arc::new(ResultsCache::new(capacity, Metrics::register(&mut registry))),
            active: ActiveQueries::new(0).begin(job, crate::Claim::alone(), (0, Duration::ZERO), budget),
            registry,
            y_start: 100,
            annotated: false,
            entangled: false,
            evaluated: Vec::new(),
        }
    }

    /// Runs a query, checks its result, and returns the first and last time of each evaluated run.
    fn run(&mut self, request: &CacheRequest, settled: Settled) -> Vec<(i64, i64)> {
        self.evaluated.clear();
        let want = self.evaluate(request.grid);
        self.evaluated.clear();
        let (cache, active) = (Arc::clone(&self.cache), Arc::clone(&self.active));
        let got = cache.get_or_evaluate(request, settled, &active, &mut |grid| Ok(self.evaluate(grid)));
        let got = got.unwrap();
        assert_eq!((got.value, got.annotations), (want.value, want.annotations));
        std::mem::take(&mut self.evaluated)
    }

    fn evaluate(&mut self, grid: StepGrid) -> QueryResult {
        self.evaluated.push((grid.start, grid.end));
        let make_series = |name: &str, from: i64| RangeSeries {
            labels: Labels::from_pairs([("a", name)]),
            floats: grid.iter().filter(|t| *t >= from).map(|t| (t, t as f64)).collect(),
            histograms: Vec::new(),
        };
        let series = [make_series("x", i64::MIN), make_series("y", self.y_start)];
        let value = QueryValue::Matrix(series.into_iter().filter(|s| !s.floats.is_empty()).collect());
        let mut annotations = Annotations::default();
        if self.annotated {
            annotations.warning(Span::new(0, 1), "odd");
        }
        let entangled = self.entangled;
        QueryResult { value, annotations, stats: QueryStats { entangled, ..QueryStats::default() } }
    }

    fn metrics_text(&self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        text
    }
}

#[test]
fn only_missing_steps_are_evaluated() {
    let mut fixture = Fixture::new(1 << 20);
    assert_eq!(fixture.run(&request(0, 100), settled(1000)), [(0, 100)]);
    assert_eq!(fixture.run(&request(0, 100), settled(1000)), []);
    assert_eq!(fixture.active.cost.lock().cached_steps, 11);
    assert_eq!(fixture.run(&request(50, 150), settled(1000)), [(110, 150)]);
    assert_eq!(fixture.run(&request(-50, 200), settled(1000)), [(-50, -10), (160, 200)]);
    assert_eq!(fixture.run(&request(-50, 200), settled(1000)), []);
    assert_eq!(fixture.run(&request(300, 400), settled(1000)), [(300, 400)]);
    assert_eq!(fixture.run(&request(0, 400), settled(1000)), [(210, 290)]);
    assert_eq!(fixture.run(&request(-50, 400), settled(1000)), []);
    let text = fixture.metrics_text();
    for (outcome, n) in [("Miss", 2), ("Partial", 3), ("Hit", 3)] {
        let line = format!("query_results_cache_requests_total{{outcome=\"{outcome}\",reason=\"\"}} {n}\n");
        assert!(text.contains(&line), "{text}");
    }
}

#[test]
fn key_includes_alignment_tenant_query_and_lookback() {
    let mut fixture = Fixture::new(1 << 20);
    fixture.run(&request(0, 100), settled(1000));
    let request_with = |change: &dyn Fn(&mut ResultsKey)| {
        let mut request = request(0, 100);
        change(&mut request.key);
        request
    };
    let others = [
        request(5, 105),
        request_with(&|key| key.tenant = TenantId::new("other").unwrap()),
        request_with(&|key| key.query = "n".into()),
        request_with(&|key| key.lookback = 6),
    ];
    for other in others {
        assert_eq!(fixture.run(&other, settled(1000)).len(), 1, "{other:?}");
    }
    assert_eq!(fixture.run(&request(0, 100), settled(1000)), []);
}

#[test]
fn only_settled_steps_are_kept_and_used() {
    let mut fixture = Fixture::new(1 << 20);
    fixture.run(&request(0, 100), settled(59));
    assert_eq!(fixture.run(&request(0, 100), settled(59)), [(60, 100)]);
    assert_eq!(fixture.run(&request(0, 100), settled(29)), [(30, 100)], "only settled steps are used");
    let reads_ahead = CacheRequest { reach: 25, ..request(0, 100) };
    assert_eq!(fixture.run(&reads_ahead, settled(59)), [(40, 100)]);
    assert_eq!(fixture.run(&request(0, 100), settled(i64::MIN)), [(0, 100)]);
}

#[test]
fn a_new_history_invalidates_cached_steps() {
    let mut fixture = Fixture::new(1 << 20);
    fixture.run(&request(0, 100), settled(1000));
    for history in [
        HistoryVersion { epoch: 2, ..HISTORY },
        HistoryVersion { shards_without_tenant: 3, ..HISTORY },
        HistoryVersion { table: Some(8), ..HISTORY },
    ] {
        let settled = Settled { history, ..settled(1000) };
        assert_eq!(fixture.run(&request(0, 100), settled), [(0, 100)]);
        assert_eq!(fixture.run(&request(0, 100), settled), []);
    }
    assert_eq!(fixture.run(&request(0, 100), settled(1000)), [(0, 100)], "extents of the old history version are gone");
}

#[test]
fn annotated_extents_need_all_their_steps_and_the_same_text() {
    let mut fixture = Fixture::new(1 << 20);
    fixture.annotated = true;
    fixture.run(&request(0, 100), settled(50));
    assert_eq!(fixture.run(&request(0, 100), settled(1000)), [(0, 100)], "an annotated result is not cached in part");
    assert_eq!(fixture.run(&request(0, 100), settled(1000)), []);
    assert_eq!(fixture.run(&request(0, 200), settled(1000)), [(110, 200)]);
    assert_eq!(fixture.run(&request(10, 200), settled(1000)), [(10, 200)]);
    let with_leading_space = CacheRequest { text: " m".into(), ..request(0, 100) };
    assert_eq!(fixture.run(&with_leading_space, settled(1000)), [(0, 100)]);
}

#[test]
fn conflicting_annotation_positions_force_a_full_evaluation() {
    let mut fixture = Fixture::new(1 << 20);
    fixture.annotated = true;
    fixture.run(&request(0, 100), settled(1000));
    let request = request(0, 200);
    let mut grids = Vec::new();
    let result = fixture.cache.get_or_evaluate(&request, settled(1000), &fixture.active, &mut |grid| {
        grids.push((grid.start, grid.end));
        let mut annotations = Annotations::default();
        annotations.warning(Span::new(3, 4), "odd");
        let value = QueryValue::Matrix(Vec::new());
        Ok(QueryResult { value, annotations, stats: QueryStats::default() })
    });
    assert_eq!((grids, result.unwrap().value), (vec![(110, 200), (0, 200)], QueryValue::Matrix(Vec::new())));
}

#[test]
fn entangled_steps_are_not_cached_and_force_a_full_evaluation() {
    let mut fixture = Fixture::new(1 << 20);
    fixture.entangled = true;
    fixture.run(&request(0, 100), settled(1000));
    fixture.entangled = false;
    assert_eq!(fixture.run(&request(0, 100), settled(1000)), [(0, 100)]);
    fixture.entangled = true;
    assert_eq!(fixture.run(&request(0, 200), settled(1000)), [(110, 200), (0, 200)]);
}

#[test]
fn a_failed_gap_forces_a_full_evaluation_unless_it_timed_out() {
    let mut fixture = Fixture::new(1 << 20);
    fixture.run(&request(0, 100), settled(1000));
    let mut grids = Vec::new();
    let mut run_with_error = |error: fn() -> EvalError| {
        grids.clear();
        let request = request(0, 200);
        let result = fixture.cache.get_or_evaluate(&request, settled(1000), &fixture.active, &mut |grid| {
            grids.push((grid.start, grid.end));
            Err(error().into())
        });
        (result.unwrap_err().to_string(), grids.clone())
    };
    assert_eq!(
        run_with_error(|| EvalError::TooManySamples),
        (EvalError::TooManySamples.to_string(), vec![(110, 200), (0, 200)])
    );
    assert_eq!(run_with_error(|| EvalError::TimedOut), (EvalError::TimedOut.to_string(), vec![(110, 200)]));
}

#[test]
fn cached_steps_are_charged_to_the_query() {
    let mut fixture = Fixture::new(1 << 20);
    fixture.run(&request(0, 1000), settled(10_000));
    assert_eq!(fixture.active.budget.held(), 0);
    fixture.run(&request(0, 500), settled(10_000));
    assert_eq!(fixture.active.budget.held(), (2 * size_of::<RangeSeries>() + 16 * (51 + 41)) as u64);
    fixture.active.cancel();
    let result = fixture
        .cache
        .get_or_evaluate(&request(0, 500), settled(10_000), &fixture.active, &mut |_| panic!("fully cached"));
    assert!(matches!(result, Err(QueryError::Eval(EvalError::Storage(_)))), "{result:?}");
}

#[test]
fn the_cache_stays_within_its_capacity() {
    let mut fixture = Fixture::new(8100);
    // 2 series × 51 steps × 16 bytes fit in a quarter of the cache; twice as much does not.
    fixture.y_start = 0;
    fixture.run(&request(0, 500), settled(100_000));
    assert_eq!(fixture.run(&request(0, 500), settled(100_000)), []);
    fixture.run(&request(0, 1200), settled(100_000));
    assert_eq!(fixture.run(&request(0, 1200), settled(100_000)), [(510, 1200)], "only the first part was kept");
    for query in 0..10 {
        let mut request = request(0, 500);
        request.key.query = query.to_string().into();
        fixture.run(&request, settled(100_000));
        let cache_bytes = fixture.cache.cached.lock().bytes();
        assert!(cache_bytes <= 8100, "{cache_bytes}");
    }
    assert_eq!(fixture.run(&request(0, 500), settled(100_000)), [(0, 500)]);
    let text = fixture.metrics_text();
    assert!(!text.contains("query_results_cache_evicted_total 0\n"), "{text}");
    assert!(text.contains(&format!("query_results_cache_bytes {}\n", fixture.cache.cached.lock().bytes())), "{text}");
}

#[test]
fn an_extent_loses_its_oldest_steps_first() {
    let mut fixture = Fixture::new(64 << 20);
    let max_span = 10 * MAX_STEPS;
    fixture.run(&request(0, max_span - 10), settled(i64::MAX));
    fixture.run(&request(max_span - 100, max_span + 90), settled(i64::MAX));
    assert_eq!(fixture.run(&request(100, max_span + 90), settled(i64::MAX)), []);
    assert_eq!(fixture.run(&request(80, max_span + 90), settled(i64::MAX)), [(80, 90)]);
}
