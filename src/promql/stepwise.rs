//! Determines whether a query's steps are independent, so that they can be cached and combined across time ranges.
//!
//! *Terms:* the *reserved* labels are `__name__`, `__type__` and `__unit__`. Name removal drops all three.
//!
//! *Invariants:* the analysis is conservative. In an accepted query, a step has the same series, bit-identical values
//! and the same annotations regardless of the other steps, provided that:
//! - name removal is not delayed;
//! - the read order of series depends only on their labels;
//! - the query has at least two steps;
//! - evaluation finds no dependency between steps, such as a tie in `topk` (`exec::result::QueryStats::entangled`).
//!
//! *Not here:* the cache (`query::results_cache`).

use crate::ast::{Aggregate, Ast, At, Binary, Call, DurationOp, Expr, ExprId};
use crate::exec::binary::changes_meaning;
use crate::exec::labels::is_reserved;
use crate::operator::AggregateOp;
use crate::plan::PlanOptions;
use crate::signature::FunctionName;
use crate::value_type::ValueType;
use metrolith_model::{METRIC_NAME, MatchOp};

/// The reason why a query's steps cannot be cached independently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StepDependency {
    /// The query uses `@`, `start()`, `end()`, `range()` or `step()`, or sorts inside a subquery.
    Range,
    /// Names are dropped from series of several metrics, and collisions are checked across the entire range.
    Names,
    /// The result depends on series order, which depends on the series present in the range.
    Order,
    /// A parameter can vary by step and is validated across all steps.
    Parameter,
    /// A subquery's range is shorter than the outer step, so some inner steps are evaluated but used by no outer step.
    Gaps,
    /// The result depends on histogram reset hints. The first histogram in the range has no hint, so the start matters.
    Hints,
    /// The query reads no series, so it is cheaper to evaluate than to cache.
    Constant,
}

/// How many distinct metric names a vector may contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MetricNameCount {
    None,
    One,
    Many,
}

/// Statically inferred properties of a vector.
#[derive(Debug, Clone, Copy)]
struct VectorProperties {
    names: MetricNameCount,
    /// The relative order of two series does not depend on any other series.
    ordered: bool,
    /// The vector's native histograms may carry reset hints.
    hints: bool,
}

impl VectorProperties {
    const PLAIN: Self = Self { names: MetricNameCount::None, ordered: true, hints: false };

    /// The properties after an operation that drops the metric name.
    fn nameless(self) -> Result<Self, StepDependency> {
        if self.names == MetricNameCount::Many {
            Err(StepDependency::Names)
        } else {
            Ok(Self { names: MetricNameCount::None, ..self })
        }
    }

    /// The properties after regrouping, which loses the order and yields `names`.
    fn grouped(self, names: MetricNameCount) -> Self {
        Self { names, ordered: false, ..self }
    }
}

/// The timing with which an expression is evaluated.
#[derive(Debug, Clone, Copy)]
struct StepContext {
    /// Interval between the expression's steps, in milliseconds.
    step: i64,
    /// How far the expression's evaluation time can lie after the timestamp of the query's step, in milliseconds.
    ahead: i64,
    in_subquery: bool,
}

/// Returns the query's *reach*: how far after a step its newest input sample can lie, in milliseconds. Fails if the
/// steps cannot be cached independently. `step` is the interval between steps. Call `fold_durations` on the AST first.
pub fn reach(ast: &Ast, step: i64, options: PlanOptions) -> Result<i64, StepDependency> {
    let uses_range = |e: &Expr| matches!(e, Expr::Duration(d) if matches!(d.op, DurationOp::Step | DurationOp::Range));
    if ast.nodes.iter().any(|node| uses_range(&node.expr)) {
        return Err(StepDependency::Range);
    }
    let (contexts, reach) = contexts(ast, step, options)?;
    // Operands precede their consumers.
    let mut properties: Vec<VectorProperties> = Vec::with_capacity(ast.nodes.len());
    for (at, context) in contexts.iter().enumerate() {
        properties.push(match context {
            Some(context) => PropertyInference { ast, properties: &properties }.analyse(ExprId(at as u32), *context)?,
            None => VectorProperties::PLAIN,
        });
    }
    reach.ok_or(StepDependency::Constant)
}

/// Whether a value depends on the query's first or last step. If not, each slice of the steps has a correct result of
/// its own, although a tie may be broken in another way than over the whole range.
pub fn uses_range(ast: &Ast) -> bool {
    let is_edge = |at: &Option<At>| matches!(at, Some(At::Start | At::End));
    ast.nodes.iter().any(|node| match &node.expr {
        Expr::Duration(duration) => duration.op == DurationOp::Range,
        Expr::Vector(selector) => is_edge(&selector.shift.at),
        Expr::Subquery(subquery) => is_edge(&subquery.shift.at),
        Expr::Call(call) => matches!(call.function.id, FunctionName::Start | FunctionName::End | FunctionName::Range),
        _ => false,
    })
}

/// Returns each expression's context (`None` if it is neither the root nor an operand), and the reach if the query has
/// a selector.
fn contexts(
    ast: &Ast,
    step: i64,
    options: PlanOptions,
) -> Result<(Vec<Option<StepContext>>, Option<i64>), StepDependency> {
    let mut contexts: Vec<Option<StepContext>> = vec![None; ast.nodes.len()];
    let mut reach = None;
    contexts[ast.root.0 as usize] = Some(StepContext { step, ahead: 0, in_subquery: false });
    for at in (0..ast.nodes.len()).rev() {
        let Some(context) = contexts[at] else { continue };
        let mut child_context = context;
        match ast.expr(ExprId(at as u32)) {
            Expr::Vector(vs) => {
                if vs.shift.at.is_some() {
                    return Err(StepDependency::Range);
                }
                let after = if vs.smoothed { options.lookback } else { 0 };
                let ahead = add_future_offset(context.ahead, vs.shift.offset_ms).saturating_add(after);
                reach = reach.max(Some(ahead));
            }
            Expr::Subquery(sub) => {
                if sub.shift.at.is_some() {
                    return Err(StepDependency::Range);
                }
                if context.step > sub.range_ms {
                    return Err(StepDependency::Gaps);
                }
                let ahead = add_future_offset(context.ahead, sub.shift.offset_ms);
                let step = if sub.step_ms > 0 { sub.step_ms } else { options.subquery_step };
                child_context = StepContext { step, ahead, in_subquery: true };
            }
            _ => {}
        }
        for child in ast.children(ExprId(at as u32)) {
            contexts[child.0 as usize] = Some(child_context);
        }
    }
    Ok((contexts, reach))
}

/// Accumulates negative (future) offsets. Positive offsets do not cancel them.
fn add_future_offset(ahead: i64, offset: i64) -> i64 {
    ahead.saturating_add(offset.saturating_neg().max(0))
}

/// Infers an expression's properties from those of its operands.
struct PropertyInference<'a> {
    ast: &'a Ast,
    properties: &'a [VectorProperties],
}

impl PropertyInference<'_> {
    fn get(&self, id: ExprId) -> VectorProperties {
        self.properties[id.0 as usize]
    }

    fn analyse(&self, id: ExprId, context: StepContext) -> Result<VectorProperties, StepDependency> {
        match self.ast.expr(id) {
            Expr::Number { .. } | Expr::String(_) | Expr::Duration(_) => Ok(VectorProperties::PLAIN),
            Expr::Vector(vs) => {
                let pins_name = |m: &metrolith_model::Matcher| {
                    *m.name == *METRIC_NAME && m.op == MatchOp::Equal && !m.value.is_empty()
                };
                let names =
                    if vs.matchers.iter().any(pins_name) { MetricNameCount::One } else { MetricNameCount::Many };
                Ok(VectorProperties { names, ordered: true, hints: true })
            }
            Expr::Matrix(ms) => Ok(self.get(ms.vector)),
            Expr::Subquery(sub) => Ok(self.get(sub.expr)),
            Expr::Paren(inner) | Expr::Unary { negative: false, expr: inner } => Ok(self.get(*inner)),
            Expr::Unary { expr, .. } => self.get(*expr).nameless(),
            Expr::Binary(binary) => self.binary(binary),
            Expr::Aggregate(aggregate) => self.aggregate(aggregate),
            Expr::Call(call) => self.call(call, context),
        }
    }

    fn binary(&self, b: &Binary) -> Result<VectorProperties, StepDependency> {
        let is_vector = |id: ExprId| self.ast.value_type(id) == ValueType::Vector;
        let (l, r) = (self.get(b.lhs), self.get(b.rhs));
        let drops_name = changes_meaning(b.op) || b.return_bool;
        match (is_vector(b.lhs), is_vector(b.rhs)) {
            (false, false) => Ok(VectorProperties::PLAIN),
            (true, false) if drops_name => l.nameless(),
            (true, false) => Ok(l),
            (false, true) if drops_name => r.nameless(),
            (false, true) => Ok(r),
            (true, true) => {
                let includes_reserved =
                    b.matching.as_ref().is_some_and(|m| m.include.iter().any(|name| is_reserved(name)));
                let nameless = l.names == MetricNameCount::None && r.names == MetricNameCount::None;
                let names = if (drops_name || nameless) && !includes_reserved {
                    MetricNameCount::None
                } else {
                    MetricNameCount::Many
                };
                Ok(VectorProperties { hints: l.hints || r.hints, ..l }.grouped(names))
            }
        }
    }

    fn aggregate(&self, a: &Aggregate) -> Result<VectorProperties, StepDependency> {
        use AggregateOp as A;
        let input = self.get(a.expr);
        let validates_param = matches!(a.op, A::Topk | A::Bottomk | A::Limitk | A::LimitRatio | A::Quantile);
        if validates_param && !a.param.is_some_and(|param| self.is_literal(param)) {
            return Err(StepDependency::Parameter);
        }
        let keeps_name = !a.without && a.grouping.iter().any(|name| is_reserved(name));
        let output_names = if keeps_name { MetricNameCount::Many } else { MetricNameCount::None };
        match a.op {
            A::Limitk | A::Stddev | A::Stdvar if !input.ordered => Err(StepDependency::Order),
            A::Topk | A::Bottomk | A::Limitk | A::LimitRatio => Ok(input.grouped(input.names)),
            A::CountValues => Ok(input.grouped(MetricNameCount::Many)),
            _ => Ok(input.grouped(output_names)),
        }
    }

    fn is_literal(&self, id: ExprId) -> bool {
        match self.ast.expr(self.ast.unwrap_parens(id)) {
            Expr::Number { .. } => true,
            Expr::Unary { expr, .. } => matches!(self.ast.expr(self.ast.unwrap_parens(*expr)), Expr::Number { .. }),
            _ => false,
        }
    }

    fn call(&self, call: &Call, context: StepContext) -> Result<VectorProperties, StepDependency> {
        use FunctionName as F;
        let is_series = |id: &ExprId| matches!(self.ast.value_type(*id), ValueType::Vector | ValueType::Matrix);
        let Some(arg) = call.args.iter().copied().find(is_series) else {
            return match call.function.id {
                F::Start | F::End | F::Range | F::Step => Err(StepDependency::Range),
                _ => Ok(VectorProperties::PLAIN),
            };
        };
        let input = self.get(arg);
        match call.function.id {
            F::Info => Err(StepDependency::Names),
            F::Scalar | F::Absent | F::AbsentOverTime => Ok(VectorProperties::PLAIN),
            F::LastOverTime | F::FirstOverTime => Ok(input),
            F::Rate | F::Increase | F::Delta | F::Irate | F::Idelta => {
                VectorProperties { hints: false, ..input }.nameless()
            }
            // In a subquery, sorting warns if there are several inner steps, and their number depends on the range.
            F::Sort | F::SortDesc | F::SortByLabel | F::SortByLabelDesc if context.in_subquery => {
                Err(StepDependency::Range)
            }
            F::Sort | F::SortDesc | F::SortByLabel | F::SortByLabelDesc => Ok(input.grouped(input.names)),
            F::LabelReplace | F::LabelJoin => {
                let target = call.args.get(1).map(|id| self.ast.expr(self.ast.unwrap_parens(*id)));
                let reserved = |text: &[u8]| std::str::from_utf8(text).is_ok_and(is_reserved);
                let renames = !matches!(target, Some(Expr::String(text)) if !reserved(text));
                Ok(input.grouped(if renames { MetricNameCount::Many } else { input.names }))
            }
            F::HistogramQuantile | F::HistogramQuantiles | F::HistogramFraction => {
                Ok(VectorProperties { hints: false, ..input }.grouped(MetricNameCount::None))
            }
            F::HistogramCount | F::HistogramSum | F::HistogramAvg => {
                let is_selector = matches!(self.ast.expr(self.ast.unwrap_parens(arg)), Expr::Vector(_));
                if input.hints && !is_selector { Err(StepDependency::Hints) } else { input.nameless() }
            }
            _ => input.nameless(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ParseOptions, fold_durations, parse};
    use metrolith_model::StepGrid;

    fn analyse(query: &str) -> Result<i64, StepDependency> {
        let mut ast = parse(query, ParseOptions::all()).unwrap();
        fold_durations(&mut ast, &StepGrid { start: 0, end: 600_000, step: 60_000 }).unwrap();
        reach(&ast, 60_000, PlanOptions { lookback: 300_000, subquery_step: 60_000, share: true })
    }

    #[test]
    fn typical_queries_have_independent_steps() {
        for query in [
            "m",
            "m offset 5m",
            "{job=\"a\"} > 1",
            "sum by (job) (rate(m[5m]))",
            "sum(rate(m[5m])) / ignoring(a) sum({job=~\".+\"})",
            "sum(m / on (a) group_left () n)",
            "histogram_quantile(0.9, sum by (le) (rate(m_bucket[5m])))",
            "topk(5, sum by (pod) (rate(m[5m])))",
            "topk((-5), m)",
            "limitk(5, m)",
            "stdvar by (a) (rate(m[5m]))",
            "max_over_time(sum(m)[1h:5m])",
            "label_replace(sum by (a) (m), \"b\", \"$1\", \"a\", \"(.*)\")",
            "absent(m) or vector(0)",
            "sort(m)",
            "histogram_avg(h)",
            "histogram_avg(sum(rate(h[5m])))",
            "time() - timestamp(m)",
        ] {
            assert_eq!(analyse(query), Ok(0), "{query}");
        }
    }

    #[test]
    fn queries_with_dependent_steps_report_the_reason() {
        use StepDependency as E;
        for (query, reason) in [
            ("m @ 5", E::Range),
            ("sum(rate(m[5m] @ end()))", E::Range),
            ("max_over_time(m[1h:5m] @ start())", E::Range),
            ("m * step()", E::Range),
            ("rate(m[step()])", E::Range),
            ("m offset (range() / 2)", E::Range),
            ("max_over_time(sort(m)[1h:5m])", E::Range),
            ("rate({job=\"a\"}[5m])", E::Names),
            ("rate({__name__=~\"a|b\"}[5m])", E::Names),
            ("-{job=\"a\"}", E::Names),
            ("-(a or b)", E::Names),
            ("abs(label_replace(m, \"__name__\", \"x\", \"\", \"\"))", E::Names),
            ("abs(sum by (__name__) (m))", E::Names),
            ("info(m)", E::Names),
            ("limitk(5, sum by (a) (m))", E::Order),
            ("stddev(a or b)", E::Order),
            ("topk(scalar(n), m)", E::Parameter),
            ("quantile(time(), m)", E::Parameter),
            ("max_over_time(m[59s:5s])", E::Gaps),
            ("max_over_time(max_over_time(m[1m:5s])[1h:5m])", E::Gaps),
            ("max_over_time(max_over_time(m[59s:5s])[1h:])", E::Gaps),
            ("histogram_sum(sum_over_time(h[5m]))", E::Hints),
            ("histogram_count(h + h)", E::Hints),
            ("time() + 1", E::Constant),
            ("vector(time())", E::Constant),
        ] {
            assert_eq!(analyse(query), Err(reason), "{query}");
        }
    }

    #[test]
    fn negative_offsets_and_smoothing_add_up_in_the_reach() {
        assert_eq!(analyse("m offset -5m"), Ok(300_000));
        assert_eq!(analyse("rate(m[5m] offset -1m) + n offset -2m"), Ok(120_000));
        assert_eq!(analyse("max_over_time((m offset -1m)[1h:1m] offset -2m)"), Ok(180_000));
        assert_eq!(analyse("max_over_time((m offset -1m)[1h:1m] offset 2m)"), Ok(60_000));
        assert_eq!(analyse("rate(m[5m] smoothed)"), Ok(300_000));
        assert_eq!(analyse("m smoothed offset -1m"), Ok(360_000));
        assert_eq!(analyse(&format!("m{}", " offset -106751d")), Ok(106_751 * 86_400_000));
    }

    #[test]
    fn a_long_sum_does_not_overflow_the_stack() {
        assert_eq!(analyse(&vec!["m"; 50_000].join(" + ")), Ok(0));
    }
}
