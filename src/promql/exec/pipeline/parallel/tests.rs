//! Tests that evaluation behaves the same with any number of threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::executor::block_on;
use futures::future::BoxFuture;

use crate::exec::control::{CancelToken, Limits};
use crate::exec::error::Error as EvalError;
use crate::exec::helpers::Helpers;
use crate::exec::helpers::THREAD_NAME;
use crate::exec::result::QueryResult;
use crate::exec::{Engine, EngineOptions, Times};
use crate::source::{SampleCursor, SelectRequest, SelectedSeries, SeriesSet, Source};
use crate::{ParseOptions, parse};
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Columns, Labels, StepGrid};

const TIMES: Times = Times::Range(StepGrid { start: 0, end: 1_500_000, step: 15_000 });

/// A hook called with the index of a series when it is read.
type OnRead = Arc<dyn Fn(usize) -> Result<(), Error> + Send + Sync>;

fn is_helper() -> bool {
    std::thread::current().name() == Some(THREAD_NAME)
}

/// Blocks the query thread, but not helpers, until `done`, so that tests do not depend on scheduling.
fn block_query_thread_until(done: impl Fn() -> bool) {
    while !is_helper() && !done() {
        std::thread::yield_now();
    }
}

/// Series of 100 samples, decoded in batches of 5, whose storage order differs from label order.
struct NumberedSource {
    series: usize,
    on_read: OnRead,
}

impl NumberedSource {
    fn without_hook(series: usize) -> Self {
        Self { series, on_read: Arc::new(|_| Ok(())) }
    }
}

struct Cursor {
    number: usize,
    on_read: OnRead,
    done: bool,
}

impl SampleCursor for Cursor {
    fn next(&mut self, out: &mut Columns) -> Result<bool, Error> {
        out.clear();
        if std::mem::replace(&mut self.done, true) {
            return Ok(false);
        }
        (self.on_read)(self.number)?;
        for i in 0..100 {
            // Sums of these depend on their order.
            out.push_float(i * 15_000, (self.number as f64 + 0.1).powi(7) * 10f64.powi((i % 30) as i32 - 20));
        }
        Ok(true)
    }

    fn fork(&self) -> Box<dyn SampleCursor> {
        Box::new(Self { number: self.number, on_read: Arc::clone(&self.on_read), done: self.done })
    }
}

impl Source for NumberedSource {
    fn select<'a>(&'a self, _: &'a SelectRequest) -> BoxFuture<'a, Result<SeriesSet, Error>> {
        let series = (0..self.series).map(|number| SelectedSeries {
            labels: Labels::from_pairs([("__name__", "m"), ("n", &format!("{number:05}"))]),
            place: (number * 7919 % self.series) as u32,
            batch: 1 + ((number * 7919 % self.series) / 5) as u32,
            cursor: Box::new(Cursor { number, on_read: Arc::clone(&self.on_read), done: false }),
        });
        let series = series.collect();
        Box::pin(async { Ok(SeriesSet { series, warnings: Vec::new() }) })
    }
}

fn run_query(
    source: &NumberedSource,
    query: &str,
    helpers: &Arc<Helpers>,
    limits: Limits,
    cancel: &CancelToken,
) -> Result<QueryResult, EvalError> {
    let ast = parse(query, ParseOptions::all()).unwrap();
    let engine = Engine::new(EngineOptions { limits, ..EngineOptions::default() }).with_helpers(Arc::clone(helpers));
    block_on(engine.query(source, &ast, TIMES, cancel))
}

fn run_with_defaults(source: &NumberedSource, query: &str, helpers: &Arc<Helpers>) -> Result<QueryResult, EvalError> {
    run_query(source, query, helpers, Limits::default(), &CancelToken::default())
}

#[test]
fn one_and_many_threads_agree_bit_for_bit() {
    let source = NumberedSource::without_hook(301);
    for query in [
        "sum(m)",
        "avg(rate(m[5m]))",
        "stddev by (x) (-m * 3)",
        "rate(m[1m])",
        "topk(3, m)",
        "m + m offset 1m",
        "sum(max_over_time(rate(m[2m])[4m:30s]))",
        "absent_over_time(m[1h])",
        "quantile_over_time(2, m[5m])",
        "histogram_count(m) or sum(m)",
    ] {
        let single_threaded = format!("{:?}", run_with_defaults(&source, query, &Helpers::new(0)));
        for helpers in [Helpers::new(1), Helpers::new(7), Helpers::eager(1), Helpers::eager(3), Helpers::eager(50)] {
            assert_eq!(
                format!("{:?}", run_with_defaults(&source, query, &helpers)),
                single_threaded,
                "{query} {helpers:?}"
            );
        }
    }
}

#[test]
fn helpers_are_used_only_for_large_queries() {
    let (total_reads, helper_reads) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let (hook_total_reads, hook_helper_reads) = (Arc::clone(&total_reads), Arc::clone(&helper_reads));
    let on_read: OnRead = Arc::new(move |_| {
        if is_helper() {
            hook_helper_reads.fetch_add(1, Ordering::Relaxed);
        }
        let is_early_read = hook_total_reads.fetch_add(1, Ordering::Relaxed) < 100;
        block_query_thread_until(|| is_early_read || hook_helper_reads.load(Ordering::Relaxed) > 0);
        Ok(())
    });
    let source = NumberedSource { series: 3000, on_read };
    run_with_defaults(&source, "sum(rate(m[5m]))", &Helpers::new(3)).unwrap();
    assert!(helper_reads.load(Ordering::Relaxed) > 0);
    let small_source = NumberedSource { series: 40, on_read: Arc::clone(&source.on_read) };
    helper_reads.store(0, Ordering::Relaxed);
    total_reads.store(0, Ordering::Relaxed);
    run_with_defaults(&small_source, "sum(rate(m[5m]))", &Helpers::new(3)).unwrap();
    assert_eq!(helper_reads.load(Ordering::Relaxed), 0, "too few series to use helpers");
}

#[test]
fn the_first_error_in_series_order_is_reported() {
    let on_read: OnRead = Arc::new(|number| match number {
        100 | 200 | 250 => Err(Error::new(Kind::Corrupt, format!("series {number}"))),
        _ => Ok(()),
    });
    let source = NumberedSource { series: 301, on_read };
    let single_threaded = run_with_defaults(&source, "sum(m)", &Helpers::new(0)).unwrap_err().to_string();
    for _ in 0..20 {
        let multi_threaded = run_with_defaults(&source, "sum(m)", &Helpers::eager(3)).unwrap_err().to_string();
        assert_eq!(multi_threaded, single_threaded);
    }
}

#[test]
fn limits_do_not_depend_on_the_number_of_threads() {
    let source = NumberedSource::without_hook(301);
    let run_with_limit = |max_samples, helpers| {
        let limits = Limits { max_samples, ..Limits::default() };
        run_query(&source, "rate(m[5m])", &helpers, limits, &CancelToken::default())
    };
    for max_samples in [50, 2_000, 20_000, 25_000] {
        for helpers in [Helpers::new(0), Helpers::eager(3)] {
            assert!(matches!(run_with_limit(max_samples, helpers), Err(EvalError::TooManySamples)), "{max_samples}");
        }
    }
    let peak = |helpers| run_with_limit(40_000, helpers).unwrap().stats.peak_samples;
    assert_eq!(peak(Helpers::eager(3)), peak(Helpers::new(0)));
    let limits = Limits { max_bytes: 20_000, ..Limits::default() };
    let result = run_query(&source, "rate(m[5m])", &Helpers::eager(3), limits, &CancelToken::default());
    assert!(matches!(result, Err(EvalError::TooManyBytes { limit: 20_000 })), "{result:?}");
    // The values of `m` span so many digits that their exact sums alone would exceed the limit.
    assert!(
        run_query(&source, "sum(sgn(m))", &Helpers::eager(3), limits, &CancelToken::default()).is_ok(),
        "runs shrink to fit"
    );
}

#[test]
fn cancellation_stops_all_threads() {
    let cancel = CancelToken::default();
    let (token, reads) = (cancel.clone(), Arc::new(AtomicUsize::new(0)));
    let hook_reads = Arc::clone(&reads);
    let on_read: OnRead = Arc::new(move |_| {
        if hook_reads.fetch_add(1, Ordering::Relaxed) == 100 {
            token.cancel();
        }
        Ok(())
    });
    let source = NumberedSource { series: 5000, on_read };
    let got = run_query(&source, "sum(m)", &Helpers::eager(3), Limits::default(), &cancel);
    assert!(matches!(got, Err(EvalError::Cancelled)), "{got:?}");
    assert!(reads.load(Ordering::Relaxed) < 200, "{}", reads.load(Ordering::Relaxed));
}

#[test]
fn a_helper_panic_becomes_a_query_error() {
    let panics = Arc::new(AtomicUsize::new(0));
    let on_read: OnRead = Arc::new(move |_| {
        if is_helper() {
            panics.fetch_add(1, Ordering::Relaxed);
            panic!("a helper fails on purpose");
        }
        block_query_thread_until(|| panics.load(Ordering::Relaxed) > 0);
        Ok(())
    });
    let source = NumberedSource { series: 3000, on_read };
    let helpers = Helpers::eager(2);
    let got = run_with_defaults(&source, "sum(m)", &helpers);
    assert!(matches!(got, Err(EvalError::Panicked)), "{got:?}");
    assert_eq!(helpers.borrow(9).count, 2, "helpers were returned");
}

#[test]
fn concurrent_queries_stay_within_the_helper_limit() {
    let (active, peak) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let (hook_active, hook_peak) = (Arc::clone(&active), Arc::clone(&peak));
    let on_read: OnRead = Arc::new(move |_| {
        if is_helper() {
            hook_peak.fetch_max(hook_active.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            std::thread::yield_now();
            hook_active.fetch_sub(1, Ordering::SeqCst);
        }
        block_query_thread_until(|| hook_peak.load(Ordering::SeqCst) > 0);
        Ok(())
    });
    let source = NumberedSource { series: 400, on_read };
    let helpers = Helpers::eager(2);
    let single_threaded =
        format!("{:?}", run_with_defaults(&NumberedSource::without_hook(400), "sum(m)", &Helpers::new(0)));
    std::thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| {
                for _ in 0..5 {
                    assert_eq!(format!("{:?}", run_with_defaults(&source, "sum(m)", &helpers)), single_threaded);
                }
            });
        }
    });
    assert!((1..=2).contains(&peak.load(Ordering::SeqCst)), "{peak:?}");
    assert_eq!(helpers.borrow(9).count, 2);
}
