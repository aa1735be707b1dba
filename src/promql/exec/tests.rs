//! End-to-end engine tests: depth, limits, cancellation, name removal. `tests/promql/conformance.rs` checks values.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use futures::executor::block_on;
use futures::future::BoxFuture;

use super::column::Sample;
use super::control::{CancelToken, Limits, Meter};
use super::error::Error;
use super::result::{QueryResult, QueryValue};
use super::{Engine, EngineOptions, Times};
use crate::memory::{MemorySource, Point};
use crate::source::{SelectRequest, SeriesSet, Source};
use crate::{ParseOptions, parse, parse_metric};
use metrolith_model::{Labels, StepGrid, work_limit};

fn source() -> MemorySource {
    let mut source = MemorySource::new();
    for (name, job) in [("a_total", "x"), ("a_total", "y"), ("b_total", "x")] {
        let labels = Labels::from_pairs([("__name__", name), ("job", job)]);
        for i in 0..100 {
            source.append(&labels, i * 15_000, 0, &Point::Float(i as f64)).unwrap();
        }
    }
    source
}

fn run_with_options(options: EngineOptions, query: &str, times: Times) -> Result<QueryResult, Error> {
    let ast = parse(query, ParseOptions::all()).unwrap();
    block_on(Engine::new(options).query(&source(), &ast, times, &CancelToken::default()))
}

fn eval_instant(query: &str) -> QueryValue {
    run_with_options(EngineOptions::default(), query, Times::Instant(600_000)).unwrap().value
}

/// A source whose read order is the reverse of label order.
struct ReversedSource(MemorySource);

impl Source for ReversedSource {
    fn select<'a>(
        &'a self,
        request: &'a SelectRequest,
    ) -> BoxFuture<'a, Result<SeriesSet, metrolith_model::error::Error>> {
        Box::pin(async {
            let mut set = self.0.select(request).await?;
            set.series.iter_mut().rev().zip(0..).for_each(|(series, place)| series.place = place);
            Ok(set)
        })
    }
}

#[test]
fn read_order_does_not_affect_results() {
    let queries = [
        "a_total",
        "last_over_time({job=~'.+'}[1m])",
        "topk(1, {job=~'.+'})",
        "topk(1, sum by (job) (a_total))",
        "-a_total",
    ];
    for query in queries {
        let ast = parse(query, ParseOptions::all()).unwrap();
        for times in [Times::Instant(600_000), Times::Range(StepGrid { start: 0, end: 600_000, step: 60_000 })] {
            let run_query = |source: &dyn Source| {
                block_on(Engine::default().query(source, &ast, times, &CancelToken::default())).unwrap().value
            };
            assert_eq!(run_query(&ReversedSource(source())), run_query(&source()), "{query} {times:?}");
        }
    }
}

/// A source that returns unsorted series in reverse label order, and counts those selections.
struct UnsortedSource(MemorySource, AtomicUsize);

impl Source for UnsortedSource {
    fn select<'a>(
        &'a self,
        request: &'a SelectRequest,
    ) -> BoxFuture<'a, Result<SeriesSet, metrolith_model::error::Error>> {
        self.0.select(request)
    }

    fn select_unsorted<'a>(
        &'a self,
        request: &'a SelectRequest,
    ) -> BoxFuture<'a, Result<SeriesSet, metrolith_model::error::Error>> {
        self.1.fetch_add(1, Relaxed);
        Box::pin(async {
            let mut set = self.0.select(request).await?;
            set.series.reverse();
            Ok(set)
        })
    }
}

#[test]
fn groups_of_unsorted_series_are_in_the_order_of_their_first_series() {
    let mut source = UnsortedSource(MemorySource::new(), AtomicUsize::new(0));
    for (name, job) in [("a", "y"), ("b", "x"), ("b", "z"), ("c", "x"), ("c", "y"), ("d", "z")] {
        source.0.append(&Labels::from_pairs([("__name__", name), ("job", job)]), 0, 0, &Point::Float(7.0)).unwrap();
    }
    for (query, expected) in [
        // All groups tie, so the first one wins.
        ("topk(1, count by (job) ({job=~'.+'}))", &[("y", 2.0)][..]),
        ("topk(1, group without () ({job=~'.+'}))", &[("y", 1.0)]),
        ("count({job=~'.+'})", &[("", 6.0)]),
    ] {
        let (ast, cancel) = (parse(query, ParseOptions::all()).unwrap(), CancelToken::default());
        let result = block_on(Engine::default().query(&source, &ast, Times::Instant(0), &cancel)).unwrap();
        let QueryValue::Vector(vector) = result.value else { panic!("{query} returned no vector") };
        let found: Vec<_> = vector.iter().map(|s| (s.labels.get("job"), s.sample.clone())).collect();
        assert_eq!(found, expected.iter().map(|(job, v)| (*job, Sample::Float(*v))).collect::<Vec<_>>(), "{query}");
        assert_eq!(source.1.swap(0, Relaxed), 1, "{query}");
    }
}

#[test]
fn deep_and_long_queries_do_not_exhaust_the_stack() {
    let sum = vec!["1"; 100_000].join(" + ");
    assert_eq!(eval_instant(&sum), QueryValue::Scalar(600_000, 100_000.0));
    let vectors = vec!["vector(1)"; 20_000].join(" + ");
    assert!(matches!(eval_instant(&vectors), QueryValue::Vector(v) if v[0].sample == Sample::Float(20_000.0)));
    let calls = format!("{}vector(-1){}", "abs(".repeat(10_000), ")".repeat(10_000));
    assert!(matches!(eval_instant(&calls), QueryValue::Vector(v) if v[0].sample == Sample::Float(1.0)));
    let parens = format!("{}1{}", "(".repeat(100_000), ")".repeat(100_000));
    assert_eq!(eval_instant(&parens), QueryValue::Scalar(600_000, 1.0));
}

#[test]
fn sample_and_byte_limits_have_distinct_errors() {
    let options_with_limits = |max_samples, max_bytes| EngineOptions {
        limits: Limits { max_samples, max_bytes },
        ..EngineOptions::default()
    };
    let times = Times::Range(StepGrid { start: 0, end: 1_500_000, step: 15_000 });
    let over_sample_limit = run_with_options(options_with_limits(150, usize::MAX), "a_total", times);
    assert!(matches!(over_sample_limit, Err(Error::TooManySamples)), "{over_sample_limit:?}");
    let over_byte_limit = run_with_options(options_with_limits(usize::MAX, 1000), "a_total", times);
    assert!(matches!(over_byte_limit, Err(Error::TooManyBytes { limit: 1000 })), "{over_byte_limit:?}");
    assert!(run_with_options(options_with_limits(300, 1 << 20), "sum(a_total)", times).is_ok());
}

#[test]
fn cancellation_and_timeout_have_distinct_errors() {
    let ast = parse("sum(a_total)", ParseOptions::all()).unwrap();
    let (cancelled, timed_out) = (CancelToken::default(), CancelToken::default());
    cancelled.cancel();
    timed_out.time_out();
    let run = |token| block_on(Engine::default().query(&source(), &ast, Times::Instant(0), token));
    assert!(matches!(run(&cancelled), Err(Error::Cancelled)));
    assert!(matches!(run(&timed_out), Err(Error::TimedOut)));
}

#[test]
fn computing_much_from_few_samples_exceeds_a_limit_of_work() {
    let run = |t| {
        run_with_options(EngineOptions::default(), "max_over_time(deriv(b_total[1h:1s])[1h:1s])", Times::Instant(t))
    };
    assert_eq!([-1, 3_600_000].map(|t| work_limit::attempt(50_000, || run(t).unwrap()).is_some()), [true, false]);
}

#[test]
fn immediate_name_removal_rejects_duplicate_label_sets() {
    let query = r#"sum(rate({job="x"}[5m]))"#;
    let times = Times::Instant(600_000);
    let at_once = run_with_options(EngineOptions::default(), query, times);
    assert!(matches!(&at_once, Err(Error::Query(e)) if e.contains("same labelset")), "{at_once:?}");
    let delayed = EngineOptions { delayed_name_removal: true, ..EngineOptions::default() };
    assert!(run_with_options(delayed, query, times).is_ok());
    assert!(run_with_options(EngineOptions::default(), r#"sum(rate({__name__="a_total"}[5m]))"#, times).is_ok());
}

#[test]
fn subquery_steps_are_aligned_to_multiples_of_the_step() {
    let QueryValue::Matrix(series) = eval_instant(r#"a_total{job="x"}[4m:1m] offset 10s"#) else { panic!("no matrix") };
    let times: Vec<i64> = series[0].floats.iter().map(|f| f.0).collect();
    assert_eq!(times, [360_000, 420_000, 480_000, 540_000]);
}

/// Evaluates at 10 minutes over samples at 0 and 10 minutes.
fn eval_over_series(series: &[(&str, [Point; 2])], query: &str, options: EngineOptions) -> Result<QueryValue, Error> {
    let mut source = MemorySource::new();
    for (metric, points) in series {
        let (labels, _) = parse_metric(metric).unwrap();
        for (i, point) in points.iter().enumerate() {
            source.append(&labels, i as i64 * 600_000, 0, point).unwrap();
        }
    }
    let ast = parse(query, ParseOptions::all()).unwrap();
    let engine = Engine::new(options);
    block_on(engine.query(&source, &ast, Times::Instant(600_000), &CancelToken::default())).map(|r| r.value)
}

fn float(v: f64) -> [Point; 2] {
    [Point::Float(v), Point::Float(v)]
}

fn histogram() -> [Point; 2] {
    let h = Point::Histogram(std::sync::Arc::new(metrolith_model::Histogram::default()));
    [h.clone(), h]
}

#[test]
fn incompatible_sample_types_do_not_count_as_a_match() {
    let series = [("a{x=\"1\"}", float(1.0)), ("a{x=\"2\"}", histogram()), ("b", float(2.0))];
    for query in ["a + on () b", "a + on () group_left () b", "b - on () group_right () a"] {
        let got = eval_over_series(&series, query, EngineOptions::default());
        assert!(matches!(&got, Ok(QueryValue::Vector(v)) if v.len() == 1), "{query}: {got:?}");
    }
}

#[test]
fn invalid_smoothing_factors_fail_only_if_there_are_samples() {
    let options = EngineOptions::default();
    let eval = |name| {
        eval_over_series(&[("a", float(1.0))], &format!("double_exponential_smoothing({name}[20m], 1, 0.5)"), options)
    };
    assert!(matches!(eval("a"), Err(Error::Query(e)) if e.ends_with("0 < sf < 1, got: 1.000000")));
    assert!(eval("nothing").is_ok());
}

#[test]
fn start_timestamp_is_empty_when_disabled() {
    let series_count = |use_start_timestamps| {
        let options = EngineOptions { use_start_timestamps, ..EngineOptions::default() };
        match eval_over_series(&[("a", float(1.0))], "start_timestamp(a)", options) {
            Ok(QueryValue::Vector(v)) => v.len(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((series_count(true), series_count(false)), (1, 0));
}

#[test]
fn the_error_at_the_earliest_step_is_reported() {
    let mut source = MemorySource::new();
    // At 0, two series of `a` match one of `b`. At 1 min, `b` has a duplicate too, which is a different error.
    for (metric, t) in [("a{x=\"1\"}", 0), ("a{x=\"2\"}", 0), ("b{x=\"1\"}", 0), ("b{x=\"2\"}", 60_000)] {
        source.append(&parse_metric(metric).unwrap().0, t, 0, &Point::Float(1.0)).unwrap();
    }
    let ast = parse("a + on () b", ParseOptions::all()).unwrap();
    let times = Times::Range(StepGrid { start: 0, end: 60_000, step: 60_000 });
    let got = block_on(Engine::default().query(&source, &ast, times, &CancelToken::default()));
    assert!(matches!(&got, Err(Error::Query(e)) if e.starts_with("multiple matches")), "{got:?}");
}

#[test]
fn a_parameter_can_vary_over_a_step_invariant_vector() {
    let times = Times::Range(StepGrid { start: 0, end: 30_000, step: 15_000 });
    let query = r#"quantile(scalar(a_total{job="x"}), vector(1))"#;
    let QueryValue::Matrix(m) = run_with_options(EngineOptions::default(), query, times).unwrap().value else {
        panic!("no matrix")
    };
    assert_eq!(m[0].floats, [(0, 1.0), (15_000, 1.0), (30_000, f64::INFINITY)]);
}

#[test]
fn delayed_name_removal_defers_duplicate_label_errors_of_joins() {
    let options = EngineOptions { delayed_name_removal: true, ..EngineOptions::default() };
    let series = [("a{__type__=\"counter\"}", float(1.0)), ("a", float(2.0))];
    let eval = |query| eval_over_series(&series, query, options);
    assert!(
        matches!(eval("sum(a + on (__name__, __type__) a)"), Ok(QueryValue::Vector(v)) if v[0].sample == Sample::Float(6.0))
    );
    assert!(matches!(eval("a + on (__name__, __type__) a"), Err(Error::Query(e)) if e.contains("same labelset")));
}

#[test]
fn sorting_a_step_invariant_vector_does_not_warn() {
    let times = Times::Range(StepGrid { start: 0, end: 30_000, step: 15_000 });
    let warns = |query| !run_with_options(EngineOptions::default(), query, times).unwrap().annotations.is_empty();
    assert!(warns("sort(a_total)"));
    assert!(!warns("sort(a_total @ 60)"));
}

#[test]
fn unmatched_info_series_do_not_conflict() {
    let duplicates = [("target_info{job=\"j\",v=\"1\"}", float(1.0)), ("target_info{job=\"j\",v=\"2\"}", float(1.0))];
    let eval = |metric| {
        let series = [duplicates.clone().as_slice(), &[(metric, float(1.0))]].concat();
        eval_over_series(&series, "info({__name__=\"a\"})", EngineOptions::default())
    };
    assert!(eval("a{job=\"i\"}").is_ok());
    assert!(matches!(eval("a{job=\"j\"}"), Err(Error::Query(e)) if e.starts_with("found duplicate series for info")));
    assert!(eval_over_series(&duplicates, "info(a)", EngineOptions::default()).is_ok(), "no series at all");
}

#[test]
fn bucket_annotations_name_the_metric_only_with_delayed_name_removal() {
    let first_warning = |delayed_name_removal| {
        let options = EngineOptions { delayed_name_removal, ..EngineOptions::default() };
        let result = run_with_options(options, "histogram_quantile(0.5, b_total)", Times::Instant(600_000)).unwrap();
        result.annotations.render(crate::annotations::Severity::Warning, "", 0).remove(0)
    };
    assert!(
        first_warning(true).contains("malformed value of \"\" for metric name \"b_total\""),
        "{}",
        first_warning(true)
    );
    assert!(!first_warning(false).contains("for metric name"), "{}", first_warning(false));
}

#[test]
fn a_float_in_the_lookback_makes_an_anchored_window_mixed() {
    let mut source = MemorySource::new();
    let (labels, _) = parse_metric("a").unwrap();
    source.append(&labels, 0, 0, &Point::Float(1.0)).unwrap();
    for t in [60_000, 120_000] {
        source.append(&labels, t, 0, &histogram()[0]).unwrap();
    }
    let ast = parse("rate(a[1m] anchored)", ParseOptions::all()).unwrap();
    let got =
        block_on(Engine::default().query(&source, &ast, Times::Instant(120_000), &CancelToken::default())).unwrap();
    assert_eq!(got.value, QueryValue::Vector(Vec::new()));
    assert!(!got.annotations.is_empty());
}

/// Tracks reserved bytes, and cancels the query on reservation number `cancel_at`.
#[derive(Default)]
struct CancellingMeter {
    held: AtomicUsize,
    peak: AtomicUsize,
    reservations: AtomicUsize,
    cancel_at: usize,
    cancel: CancelToken,
}

impl Meter for CancellingMeter {
    fn take(&self, bytes: usize) -> Result<(), metrolith_model::error::Error> {
        let held = self.held.fetch_add(bytes, Relaxed) + bytes;
        self.peak.fetch_max(held, Relaxed);
        if self.reservations.fetch_add(1, Relaxed) + 1 == self.cancel_at {
            self.cancel.cancel();
        }
        Ok(())
    }

    fn give_back(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Relaxed);
    }
}

/// Queries that allocate heavily when run over 1,000 series.
const ALLOCATING_QUERIES: [&str; 16] = [
    "m",
    "-m",
    "m * on(n) m",
    "m * on(n) group_left(x) m",
    "m and on(n) m",
    "m or ignoring(n) m",
    "sum by (n) (m)",
    "topk(2000, m)",
    "quantile by (n) (0.5, m)",
    "count_values('v', m)",
    "label_replace(m, 'x', '$1$1', 'n', '(.*)')",
    "label_join(m, 'x', '-', 'n', 'n')",
    "histogram_quantile(0.5, label_replace(m, 'le', '1', '', ''))",
    "info(m, {__name__='m'})",
    "max_over_time(m[30s:15s])",
    "vector(1) * on() group_right m",
];

fn run_metered(
    source: &MemorySource,
    query: &str,
    cancel_at: usize,
) -> (Result<QueryResult, Error>, Arc<CancellingMeter>) {
    let meter = Arc::new(CancellingMeter { cancel_at, ..CancellingMeter::default() });
    let (engine, times) = (Engine::default(), Times::Range(StepGrid { start: 0, end: 450_000, step: 15_000 }));
    let plan = engine.plan(&parse(query, ParseOptions::all()).unwrap(), times).unwrap();
    let fetched = block_on(engine.fetch(source, &plan, &meter.cancel)).unwrap();
    (engine.evaluate(&plan, fetched, times, &meter.cancel, Some(meter.clone())), meter)
}

#[test]
fn operators_meter_and_release_memory_and_stop_when_cancelled() {
    let mut source = MemorySource::new();
    for n in 0..1000 {
        let labels = Labels::from_pairs([("__name__", "m".to_owned()), ("n", n.to_string())]);
        for step in 0..31 {
            source.append(&labels, step * 15_000, 0, &Point::Float((n * 31 + step) as f64)).unwrap();
        }
    }
    for query in ALLOCATING_QUERIES {
        let (full_result, meter) = run_metered(&source, query, 0);
        let bytes = full_result.unwrap().value.bytes();
        let (peak, reservations) = (meter.peak.load(Relaxed), meter.reservations.load(Relaxed));
        assert!(peak >= bytes, "{query}: the result has {bytes} bytes, but only {peak} were metered");
        assert_eq!(meter.held.load(Relaxed), 0, "{query}");
        for cancel_at in (1..reservations).step_by(1 + reservations / 2) {
            let (cancelled_result, meter) = run_metered(&source, query, cancel_at);
            let extra = meter.reservations.load(Relaxed) - cancel_at;
            assert!(
                matches!(cancelled_result, Err(Error::Cancelled)),
                "{query}: cancelled at {cancel_at} of {reservations}, {extra} followed"
            );
            assert!(extra <= 2, "{query}: reserved memory {extra} times after it was cancelled");
            assert_eq!(meter.held.load(Relaxed), 0, "{query}");
        }
    }
}

#[test]
fn the_collision_check_does_not_materialise_all_series() {
    let mut source = MemorySource::new();
    for n in 0..1000 {
        let (name, label) = if n % 2 == 0 { ("a", "even") } else { ("b", "odd") };
        let labels = Labels::from_pairs([("__name__", name.to_owned()), (label, n.to_string())]);
        for step in 0..31 {
            source.append(&labels, step * 15_000, 0, &Point::Float((n * 31 + step) as f64)).unwrap();
        }
    }
    // Holding all columns would take 1,000 x 31 x 8 bytes, which exceeds this limit.
    let limits = Limits { max_bytes: 100_000, ..Limits::default() };
    let engine = Engine::new(EngineOptions { limits, ..EngineOptions::default() });
    let run_query = |query: &str| {
        let ast = parse(query, ParseOptions::all()).unwrap();
        let times = Times::Range(StepGrid { start: 0, end: 450_000, step: 15_000 });
        block_on(engine.query(&source, &ast, times, &CancelToken::default()))
    };
    assert!(run_query("sum(rate({__name__=~'a|b'}[1m]))").is_ok());
    assert!(matches!(run_query("rate({__name__=~'a|b'}[1m])"), Err(Error::TooManyBytes { .. })));
}

#[test]
fn entangled_steps_are_detected() {
    let grid = StepGrid { start: 0, end: 600_000, step: 60_000 };
    let entangled =
        |query| run_with_options(EngineOptions::default(), query, Times::Range(grid)).unwrap().stats.entangled;
    for query in
        ["a_total", "rate(a_total[5m])", "topk(2, a_total)", "topk(2, sum by (job) (a_total))", "sum(-b_total)"]
    {
        assert!(!entangled(query), "{query}");
    }
    // The first two queries break a tie between the jobs; the third drops the names of two metrics.
    for query in ["topk(1, a_total)", "bottomk(1, sum by (job) (a_total))", "-(b_total or {job='y'})"] {
        assert!(entangled(query), "{query}");
    }
}

#[test]
fn a_sum_that_overflows_halfway_is_exact_in_any_order() {
    let mut source = MemorySource::new();
    for (a, b, v) in [("1", "z", 1e308), ("2", "y", 1e308), ("3", "x", -1e308), ("4", "w", -1e308)] {
        let labels = Labels::from_pairs([("__name__", "m"), ("a", a), ("b", b)]);
        source.append(&labels, 0, 0, &Point::Float(v)).unwrap();
    }
    let run_query = |query: &str| {
        let ast = parse(query, ParseOptions::all()).unwrap();
        let cancel = CancelToken::default();
        let result = block_on(Engine::default().query(&source, &ast, Times::Instant(0), &cancel));
        let QueryValue::Vector(found) = result.unwrap().value else { panic!("{query}") };
        let Sample::Float(v) = found[0].sample else { panic!("{query}") };
        v
    };
    // Groups are emitted in order of `a` but labelled by `b`, which sorts the opposite way.
    assert_eq!(run_query("sum(m)"), 0.0);
    assert_eq!(run_query("sum(sum by (b) (m))"), 0.0);
    assert_eq!(run_query("sum(label_replace(m, 'a', '', '', ''))"), 0.0);
}
