//! Runs test scripts against the engine, or another evaluator.
//!
//! *Invariants:* in [`run_script_with`], each instant query also runs in variants that must give the same result.
//! One variant is a range query around the original time. The others pin the query to that time with `@`, and run it at
//! other times, as an instant and as a range query. Variants that would change the query's meaning are skipped.
//!
//! *Not here:* reading scripts (`parse`), comparing (`compare`).

use super::compare::{check_annotations, check_sorted, check_value, check_vector};
use super::nhcb;
use super::parse::{Command, CommandKind, Eval, EvalTime, Load, parse_script};
use crate::testkit::pieces::Pieces;
use metrolith_model::{Labels, StepGrid};
use metrolith_promql::ast::{Ast, At, Expr, ExprId};
use metrolith_promql::exec::column::Sample;
use metrolith_promql::exec::control::CancelToken;
use metrolith_promql::exec::helpers::Helpers;
use metrolith_promql::exec::result::{InstantSample, QueryResult, QueryValue};
use metrolith_promql::exec::{Engine, EngineOptions, Times};
use metrolith_promql::memory::{MemorySource, Point};
use metrolith_promql::signature::FunctionName;
use metrolith_promql::source::Source;
use metrolith_promql::{ParseOptions, parse};

/// The outcome of one eval.
#[derive(Debug, Clone)]
pub struct EvalOutcome {
    /// The 1-based line of the eval.
    pub line: usize,
    pub query: String,
    /// The failure, or `None` if the eval passed.
    pub error: Option<String>,
}

/// Returns the engine options that Prometheus' own tests use.
pub fn options() -> EngineOptions {
    EngineOptions {
        delayed_name_removal: true,
        use_start_timestamps: true,
        limits: metrolith_promql::exec::control::Limits { max_samples: 10_000, ..Default::default() },
        ..EngineOptions::default()
    }
}

/// The destination of `load` commands.
pub trait Storage {
    /// Deletes all series.
    fn clear(&mut self);

    /// Appends a sample with its start timestamp (0 if unknown), or returns why it was rejected.
    fn append(&mut self, labels: &Labels, t: i64, start: i64, point: &Point) -> Result<(), String>;

    /// Called after the last sample of a load.
    fn commit(&mut self) -> Result<(), String>;
}

impl Storage for MemorySource {
    fn clear(&mut self) {
        *self = Self::new();
    }

    fn append(&mut self, labels: &Labels, t: i64, start: i64, point: &Point) -> Result<(), String> {
        MemorySource::append(self, labels, t, start, point)
    }

    fn commit(&mut self) -> Result<(), String> {
        Ok(())
    }
}

/// A query evaluator; `Err` holds the query's error message.
pub type Evaluate<'a, S> = &'a dyn Fn(&S, &Ast, Times) -> Result<QueryResult, String>;

/// Runs a script against the engine. `Err` means that the script itself is invalid.
pub fn run_script(text: &str, options: EngineOptions) -> Result<Vec<EvalOutcome>, String> {
    let evaluate = |source: &MemorySource, ast: &Ast, times| query(&Engine::new(options), source, ast, times);
    run_script_with(text, &evaluate)
}

/// Runs a script against any evaluator. `Err` means that the script itself is invalid.
pub fn run_script_with(text: &str, evaluate: Evaluate<'_, MemorySource>) -> Result<Vec<EvalOutcome>, String> {
    run(text, &mut MemorySource::new(), Runner { evaluate, runs_variants: true })
}

/// Runs a script against the engine over any storage. Each eval runs as written, on one thread and on four, and the
/// results must agree bit for bit. `Err` means that the script itself is invalid.
pub fn run_script_on<S: Storage + Source>(
    text: &str,
    options: EngineOptions,
    storage: &mut S,
) -> Result<Vec<EvalOutcome>, String> {
    let evaluate = |source: &S, ast: &Ast, times| {
        let serial = query(&Engine::new(options), source, ast, times);
        let parallel = query(&Engine::new(options).with_helpers(Helpers::eager(3)), source, ast, times);
        // Compare the `Debug` output: it is exact for floats and, unlike `==`, treats NaNs as equal.
        match format!("{serial:?}") == format!("{parallel:?}") {
            true => serial,
            false => Err(format!("one thread returns {serial:?}, four return {parallel:?}")),
        }
    };
    run(text, storage, Runner { evaluate: &evaluate, runs_variants: false })
}

/// Runs each eval as written, divided into pieces by the seeds from that of `first` on.
pub fn run_script_in_pieces(text: &str, options: EngineOptions, first: Pieces) -> Result<Vec<EvalOutcome>, String> {
    let next_seed = std::cell::Cell::new(first.seed);
    let evaluate = |source: &MemorySource, ast: &Ast, times| {
        let pieces = Pieces { seed: next_seed.replace(next_seed.get() + 1), ..first };
        pieces.query(&Engine::new(options), source, ast, times).result.map_err(|e| e.to_string())
    };
    run(text, &mut MemorySource::new(), Runner { evaluate: &evaluate, runs_variants: false })
}

fn query(engine: &Engine, source: &dyn Source, ast: &Ast, times: Times) -> Result<QueryResult, String> {
    let cancel = CancelToken::default();
    let query = engine.query(source, ast, times, &cancel);
    futures::executor::block_on(query).map_err(|e| e.to_string())
}

fn run<S: Storage>(text: &str, storage: &mut S, runner: Runner<'_, S>) -> Result<Vec<EvalOutcome>, String> {
    let mut out = Vec::new();
    for Command { line, kind } in parse_script(text)? {
        match kind {
            CommandKind::Clear => storage.clear(),
            CommandKind::Load(load) => store(&load, storage).map_err(|e| format!("line {line}: {e}"))?,
            CommandKind::Eval(eval) => {
                let error = runner.check(&eval, storage).err();
                out.push(EvalOutcome { line, query: eval.query.clone(), error });
            }
        }
    }
    Ok(out)
}

fn store(load: &Load, storage: &mut impl Storage) -> Result<(), String> {
    for series in &load.series {
        for (i, point) in series.points.iter().enumerate() {
            let Some(value) = point else { continue };
            let t = i as i64 * load.step;
            let start = series.starts.get(i).copied().flatten().map_or(0, |d| t + d);
            storage.append(&series.labels, t, start, &value.point)?;
        }
    }
    // Also store classic histograms as native histograms with custom buckets (NHCB).
    if load.with_nhcb {
        for (labels, t, histogram) in nhcb::convert(load)? {
            storage.append(&labels, t, 0, &histogram)?;
        }
    }
    storage.commit()
}

struct Runner<'a, S> {
    evaluate: Evaluate<'a, S>,
    /// Whether instant queries are also evaluated at other times and as range queries.
    runs_variants: bool,
}

impl<S> Runner<'_, S> {
    fn check(&self, eval: &Eval, source: &S) -> Result<(), String> {
        let ast = match parse(&eval.query, ParseOptions::all()) {
            Ok(ast) => ast,
            Err(e) => return check_failure(eval, Err(e.to_string())).map(|_| ()),
        };
        match eval.when {
            EvalTime::Range(grid) => self.check_once(eval, source, &ast, Times::Range(grid)),
            EvalTime::Instant(t) => {
                let t = eval.matrix.map_or(t, |grid| grid.end);
                self.check_once(eval, source, &ast, Times::Instant(t))?;
                if !self.runs_variants {
                    return Ok(());
                }
                self.check_as_range(eval, source, &ast, t)?;
                let Some(pinned) = pin(&ast, t) else { return Ok(()) };
                let times = if t == 0 { vec![-1000, 0, 1000] } else { vec![-10 * t, 0, t / 5, t, 10 * t] };
                for at in times {
                    let with_context = |e: String| format!("pinned to {t} and evaluated at {at}: {e}");
                    self.check_once(eval, source, &pinned, Times::Instant(at)).map_err(with_context)?;
                    self.check_as_range(eval, source, &pinned, at).map_err(with_context)?;
                }
                Ok(())
            }
        }
    }

    fn check_once(&self, eval: &Eval, source: &S, ast: &Ast, times: Times) -> Result<(), String> {
        let Some(result) = check_failure(eval, (self.evaluate)(source, ast, times))? else { return Ok(()) };
        check_annotations(eval, &eval.query, &result.annotations)?;
        check_value(eval, &result.value)
    }

    /// Runs the query as a range query around `t` and checks the middle step.
    fn check_as_range(&self, eval: &Eval, source: &S, ast: &Ast, t: i64) -> Result<(), String> {
        let time_range_functions = ["start()", "end()", "range()", "step()"];
        let excluded = eval.matrix.is_some() || eval.string.is_some() || !eval.fail.is_empty();
        if excluded || time_range_functions.iter().any(|f| eval.query.contains(f)) {
            return Ok(());
        }
        let grid = StepGrid { start: t - 60_000, end: t + 60_000, step: 60_000 };
        let with_context = |e: String| format!("as a range query around {t}: {e}");
        let result = (self.evaluate)(source, ast, Times::Range(grid)).map_err(with_context)?;
        if eval.ordered {
            return Ok(());
        }
        let QueryValue::Matrix(matrix) = result.value else { return Err(with_context("not a matrix".into())) };
        check_sorted(&matrix).map_err(with_context)?;
        if let Some(want) = eval.scalar {
            let got = matrix.iter().flat_map(|s| &s.floats).find(|p| p.0 == t).map(|p| p.1);
            let is_equal = got.is_some_and(|v| super::compare::floats_equal(want, v));
            return if is_equal { Ok(()) } else { Err(with_context(format!("expected {want}, got {got:?}"))) };
        }
        let mut samples = Vec::new();
        for series in matrix {
            let floats = series.floats.iter().filter(|p| p.0 == t).map(|p| Sample::Float(p.1));
            let histograms = series.histograms.iter().filter(|p| p.0 == t).map(|p| Sample::Histogram(p.1.clone()));
            let labels = &series.labels;
            samples.extend(floats.chain(histograms).map(|sample| InstantSample { labels: labels.clone(), t, sample }));
        }
        check_vector(eval, &samples, false).map_err(with_context)
    }
}

/// Checks that a query fails exactly when it should, with the right text; `None` when it failed as expected.
fn check_failure(eval: &Eval, result: Result<QueryResult, String>) -> Result<Option<QueryResult>, String> {
    match (result, eval.fail.is_empty()) {
        (Ok(result), true) => Ok(Some(result)),
        (Ok(_), false) => Err("expected an error, but there was none".into()),
        (Err(e), true) => Err(format!("failed: {e}")),
        (Err(e), false) => {
            let is_expected = eval.fail.iter().all(|p| p.matches(&e));
            if is_expected { Ok(None) } else { Err(format!("expected error {:?}, got {e:?}", eval.fail)) }
        }
    }
}

/// Pins the outermost selectors and subqueries to `t`, unless they already have `@` with a timestamp. Returns `None` if
/// the query calls a function that depends on the evaluation time.
fn pin(ast: &Ast, t: i64) -> Option<Ast> {
    let is_time_dependent = |e: &Expr| matches!(e, Expr::Call(c) if depends_on_time(c.function.id));
    if ast.post_order(ast.root).iter().any(|id| is_time_dependent(ast.expr(*id))) {
        return None;
    }
    let mut pinned = ast.clone();
    let mut stack: Vec<ExprId> = vec![ast.root];
    while let Some(id) = stack.pop() {
        let mut descend = true;
        match pinned.expr_mut(id) {
            Expr::Vector(vs) => pin_at(&mut vs.shift.at, t),
            Expr::Subquery(sub) => {
                pin_at(&mut sub.shift.at, t);
                descend = false;
            }
            _ => {}
        }
        if descend {
            stack.extend(ast.children(id));
        }
    }
    Some(pinned)
}

fn pin_at(at: &mut Option<At>, t: i64) {
    if !matches!(at, Some(At::Time(_))) {
        *at = Some(At::Time(t));
    }
}

/// Whether a function depends on the evaluation time even if its arguments are pinned.
fn depends_on_time(name: FunctionName) -> bool {
    use FunctionName as F;
    matches!(name, F::DaysInMonth | F::DayOfMonth | F::DayOfWeek | F::DayOfYear | F::Hour | F::Minute | F::Month)
        || matches!(name, F::Year | F::Time | F::Timestamp | F::PredictLinear)
        || matches!(name, F::Start | F::End | F::Range | F::Step)
}
