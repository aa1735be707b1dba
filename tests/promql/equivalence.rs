//! The fast engine against the reference evaluator, on random queries and data.
//!
//! *Invariants:* both return the same values, errors and annotations, as defined by `random::answers`. The engine's
//! results and statistics are bit-identical on one thread and on four. The seed and the number of pairs (a query with
//! its data) determine a run.
//!
//! *Not here:* Prometheus' own scripts (`conformance`, `reference`).
//!
//! `METROLITH_PAIRS=100000` gives a long run; `METROLITH_SEED` selects other pairs.

use std::sync::Arc;

use metrolith::model::StepGrid;
use metrolith::promql::ast::{AggregateOp, Ast, Expr};
use metrolith::promql::exec::control::CancelToken;
use metrolith::promql::exec::helpers::Helpers;
use metrolith::promql::exec::result::QueryValue;
use metrolith::promql::exec::{Engine, EngineOptions, Times};
use metrolith::promql::signature::FunctionName;
use metrolith::promql::value_type::ValueType;
use metrolith::promql::{ParseOptions, parse};
use metrolith::testkit::reference::Reference;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestError, TestRng, TestRunner};

use crate::random;
use crate::random::answers::{EvalResult, difference};
use crate::random::data::RandomData;

/// The default number of query and data pairs.
const PAIRS: u32 = 300;
/// The number of pairs per proptest run. A run stops at its first difference.
const BATCH: u32 = 500;
/// The test stops after this many differences.
const MAX_DIFFERENCES: usize = 12;

/// Classifies a result, so that the test can report how many had values, errors or annotations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct ResultKind {
    is_error: bool,
    has_values: bool,
    is_annotated: bool,
}

impl ResultKind {
    fn of(evaluation: &EvalResult) -> Self {
        let Ok(result) = evaluation else { return Self { is_error: true, ..Self::default() } };
        let has_values = match &result.value {
            QueryValue::Scalar(..) | QueryValue::String(..) => true,
            QueryValue::Vector(v) => !v.is_empty(),
            QueryValue::Matrix(m) => !m.is_empty(),
        };
        Self { is_error: false, has_values, is_annotated: !result.annotations.is_empty() }
    }
}

/// A query with data, times and options.
#[derive(Debug, Clone)]
struct Pair {
    query: String,
    data: RandomData,
    times: Times,
    options: EngineOptions,
}

pub(crate) fn times() -> impl Strategy<Value = Times> {
    let grid =
        (0..400i64, 1..12i64, select(&[15_000i64, 30_000, 7_000, 60_000, 1_001][..])).prop_map(|(start, n, step)| {
            let start = start * 1000;
            Times::Range(StepGrid { start, end: start + n * step + step / 2, step })
        });
    prop_oneof![2 => (0..500i64).prop_map(|t| Times::Instant(t * 1000)), 3 => grid]
}

pub(crate) fn options() -> impl Strategy<Value = EngineOptions> {
    let rarely = || prop_oneof![5 => Just(false), 1 => Just(true)];
    (any::<bool>(), any::<bool>(), rarely(), rarely()).prop_map(|(delayed, starts, types, short)| EngineOptions {
        delayed_name_removal: delayed,
        use_start_timestamps: starts,
        type_and_unit_labels: types,
        lookback: if short { 40_000 } else { 300_000 },
        ..EngineOptions::default()
    })
}

fn pair() -> impl Strategy<Value = Pair> {
    let parts = (random::query::query(), random::data::data(), times(), options());
    parts.prop_map(|(query, data, times, options)| Pair { query, data, times, options })
}

/// Whether the order of an instant result is significant.
pub(crate) fn is_ordered(ast: &Ast) -> bool {
    use FunctionName as F;
    match ast.expr(ast.unwrap_parens(ast.root)) {
        Expr::Aggregate(a) => {
            matches!(a.op, AggregateOp::Topk | AggregateOp::Bottomk) && a.grouping.is_empty() && !a.without
        }
        Expr::Call(c) => matches!(c.function.id, F::Sort | F::SortDesc | F::SortByLabel | F::SortByLabelDesc),
        _ => false,
    }
}

/// Compares the engine with the reference. Returns `None` if the query is invalid.
fn compare(pair: &Pair) -> Option<Result<ResultKind, String>> {
    let ast = parse(&pair.query, ParseOptions::all()).ok()?;
    // Callers of the engine reject range queries that would return a range vector.
    if ast.value_type(ast.root) == ValueType::Matrix && matches!(pair.times, Times::Range(_)) {
        return None;
    }
    let source = pair.data.source();
    let want: EvalResult = Reference::new(pair.options).query(&source, &ast, pair.times);
    let evaluate = |helpers: &Arc<Helpers>| -> EvalResult {
        let (engine, cancel) = (Engine::new(pair.options).with_helpers(Arc::clone(helpers)), CancelToken::default());
        futures::executor::block_on(engine.query(&source, &ast, pair.times, &cancel))
    };
    let (got, parallel) = (evaluate(&Helpers::new(0)), evaluate(&Helpers::eager(3)));
    // Compare the `Debug` output: it is exact for floats and, unlike `==`, treats NaNs as equal.
    if format!("{got:?}") != format!("{parallel:?}") {
        return Some(Err(format!("one thread returns {got:?}, four return {parallel:?}")));
    }
    Some(match difference(&pair.query, is_ordered(&ast), &want, &got) {
        None => Ok(ResultKind::of(&want)),
        Some(text) => Err(text),
    })
}

pub(crate) fn env_number(name: &str) -> Option<u32> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn engine_and_reference_agree() {
    let (pairs, seed) = (env_number("METROLITH_PAIRS").unwrap_or(PAIRS), env_number("METROLITH_SEED").unwrap_or(0));
    let (mut compared, mut failed) = (Vec::new(), Vec::new());
    for batch in 0.. {
        if compared.len() >= pairs as usize || failed.len() >= MAX_DIFFERENCES {
            break;
        }
        let mut bytes = [0; 32];
        bytes[..4].copy_from_slice(&seed.to_le_bytes());
        bytes[4..8].copy_from_slice(&(batch as u32).to_le_bytes());
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &bytes);
        let config =
            Config { cases: BATCH.min(pairs), failure_persistence: None, max_shrink_iters: 3000, ..Config::default() };
        let found = std::cell::RefCell::new(Vec::new());
        let outcome = TestRunner::new_with_rng(config, rng).run(&pair(), |pair| match compare(&pair) {
            None => Ok(()),
            Some(Ok(kind)) => {
                found.borrow_mut().push(kind);
                Ok(())
            }
            Some(Err(e)) => Err(TestCaseError::fail(e)),
        });
        compared.extend(found.into_inner());
        if let Err(TestError::Fail(reason, pair)) = outcome {
            failed.push(format!(
                "{}\n{:?} {:?}\n{:#?}\n{reason}\n",
                pair.query,
                pair.times,
                pair.options,
                series(&pair)
            ));
        }
    }
    let count = |f: fn(&ResultKind) -> bool| compared.iter().filter(|kind| f(kind)).count();
    println!(
        "{} pairs of a query and data compared: {} results with values, {} errors, {} with annotations",
        compared.len(),
        count(|k| k.has_values),
        count(|k| k.is_error),
        count(|k| k.is_annotated)
    );
    assert!(failed.is_empty(), "{} differences:\n\n{}", failed.len(), failed.join("\n"));
}

/// The series of a pair as one line each.
fn series(pair: &Pair) -> Vec<String> {
    let source = pair.data.source();
    let line = |(labels, c): (&metrolith::model::Labels, &metrolith::model::Columns)| {
        let samples: Vec<String> = (0..c.len())
            .map(|i| match c.histogram(i) {
                Some(h) => format!("{}:{h:?}", c.timestamps[i]),
                None => format!("{}:{}", c.timestamps[i], c.values[i]),
            })
            .collect();
        format!("{labels} starts {:?} {}", c.starts, samples.join(" "))
    };
    source.iter().map(line).collect()
}
