//! For how long after a gap in the samples a query's result cannot be trusted.
//!
//! Missing samples make a rate, a sum or a count too low, and an age too high. The direction of each comparison then
//! tells whether results can vanish or appear. `up == 0` can only lose results, so it pages at once, whereas `absent(up)`
//! and `1 - rate(idle[5m]) > 0.9` must wait.
//!
//! *Invariants:* only the syntax is read. Factors are taken to be positive.
//!
//! *Not here:* finding gaps, and holding alerts (`alerting::ruler::grace`).

use std::collections::BTreeMap;

use crate::model::Matcher;
use crate::promql::ast::{AggregateOp, Ast, Binary, BinaryOp, Expr, ExprId};

/// A range that a gap fills by less than one part in this many is good enough.
const NEGLIGIBLE_PARTS: i64 = 4;
/// No doubt lasts longer.
pub(crate) const MAX_DOUBT_MS: i64 = 3_600_000;

/// When the samples of a selector come again after a gap.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cadence {
    pub interval_ms: i64,
    /// From a sample's time until it is stored.
    pub delay_ms: i64,
}

/// Where the samples of selectors come from.
pub(crate) trait Sources {
    fn cadence(&self, matchers: &[Matcher]) -> Cadence;

    /// The doubt of the recording rules that produce a metric, if any.
    fn recorded(&mut self, metric: &str) -> Doubt;
}

/// For how long after the gap each error is possible.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Doubt {
    pub missing_ms: i64,
    pub spurious_ms: i64,
    too_low_ms: i64,
    too_high_ms: i64,
}

impl Doubt {
    pub(crate) fn of(query: &Ast, gap_ms: i64, sources: &mut dyn Sources) -> Self {
        let mut doubts = vec![Self::default(); query.nodes.len()];
        let nodes = query.post_order(query.root);
        let cadences = BTreeMap::from_iter(
            nodes.iter().filter_map(|id| Some((*id, sources.cadence(&query.selector(*id)?.matchers)))),
        );
        let intervals_ms = |id, count: i64| cadences.get(&id).map_or(0, |c| count * c.interval_ms + c.delay_ms);
        let first_samples_ms = nodes.iter().map(|id| intervals_ms(*id, 1)).max().unwrap_or(0);
        for id in nodes {
            let (children, of) = (query.children(id), |id: ExprId| doubts[id.0 as usize]);
            let inputs = children.iter().map(|child| of(*child)).fold(Self::default(), Self::or);
            doubts[id.0 as usize] = match query.expr(id) {
                Expr::Vector(selector) => {
                    selector.name.as_ref().map_or(inputs, |name| sources.recorded(name)).missing(intervals_ms(id, 1))
                }
                Expr::Matrix(_) => inputs.missing(intervals_ms(id, 2)),
                Expr::Unary { negative: true, .. } => inputs.negated(),
                Expr::Binary(binary) => Self::of_binary(binary, of(binary.lhs), of(binary.rhs)),
                Expr::Aggregate(aggregate) => match aggregate.op {
                    AggregateOp::Sum | AggregateOp::Count | AggregateOp::Max => {
                        inputs.low(inputs.missing_ms).high(inputs.spurious_ms)
                    }
                    AggregateOp::Min => inputs.high(inputs.missing_ms),
                    _ => inputs,
                },
                Expr::Call(call) => {
                    let ranges = children.iter().map(|child| range_ms(query, *child));
                    let spoilt = ranges.filter(|range_ms| range_ms / NEGLIGIBLE_PARTS <= gap_ms + inputs.missing_ms);
                    let refill_ms = spoilt.max().unwrap_or(0).max(inputs.missing_ms);
                    inputs.through(call.function.name, refill_ms, first_samples_ms)
                }
                _ => inputs,
            };
        }
        doubts[query.root.0 as usize]
    }

    fn through(self, function: &str, refill_ms: i64, first_samples_ms: i64) -> Self {
        match function {
            "absent" | "absent_over_time" => self.inverted(),
            "rate" | "increase" | "changes" | "resets" | "count_over_time" | "sum_over_time" | "max_over_time" => {
                self.low(refill_ms)
            }
            "min_over_time" => self.high(refill_ms),
            "delta" => self.low(refill_ms).high(refill_ms),
            // The times that samples hold are as old as the gap.
            "time" => self.high(first_samples_ms),
            // As in `… or vector(0)`.
            "vector" => self.low(first_samples_ms),
            "histogram_quantile" | "histogram_fraction" | "histogram_avg" => self.unbiased(),
            _ => self,
        }
    }

    fn of_binary(binary: &Binary, lhs: Self, rhs: Self) -> Self {
        let difference = lhs.or(rhs.negated());
        let Self { too_low_ms: low_ms, too_high_ms: high_ms, .. } = difference;
        let (missing_ms, spurious_ms) = match binary.op {
            BinaryOp::Gt | BinaryOp::Ge => (low_ms, high_ms),
            BinaryOp::Lt | BinaryOp::Le => (high_ms, low_ms),
            BinaryOp::Eq | BinaryOp::Ne => (low_ms.max(high_ms), low_ms.max(high_ms)),
            // Both sides of a ratio lack the same part.
            BinaryOp::Div if lhs.too_low_ms == rhs.too_low_ms && lhs.too_high_ms == rhs.too_high_ms => {
                return difference.unbiased();
            }
            BinaryOp::Sub | BinaryOp::Div => return difference,
            BinaryOp::And => return lhs.or(rhs.unbiased()),
            BinaryOp::Unless => return lhs.or(rhs.inverted()),
            _ => return lhs.or(rhs),
        };
        match binary.return_bool {
            true => difference.unbiased().low(missing_ms).high(spurious_ms),
            false => lhs.or(rhs.unbiased()).or(Self { missing_ms, spurious_ms, ..Self::default() }),
        }
    }

    /// Of results that are read up to `ms` after they were computed.
    pub(crate) fn delayed(mut self, ms: i64) -> Self {
        let all = [&mut self.missing_ms, &mut self.spurious_ms, &mut self.too_low_ms, &mut self.too_high_ms];
        all.into_iter().filter(|time| **time > 0).for_each(|time| *time = time.saturating_add(ms).min(MAX_DOUBT_MS));
        self
    }

    fn missing(self, ms: i64) -> Self {
        Self { missing_ms: self.missing_ms.max(ms), ..self }
    }

    pub(crate) fn or(self, other: Self) -> Self {
        let (missing_ms, spurious_ms) =
            (self.missing_ms.max(other.missing_ms), self.spurious_ms.max(other.spurious_ms));
        Self { missing_ms, spurious_ms, ..self.low(other.too_low_ms).high(other.too_high_ms) }
    }

    fn low(self, ms: i64) -> Self {
        Self { too_low_ms: self.too_low_ms.max(ms), ..self }
    }

    fn high(self, ms: i64) -> Self {
        Self { too_high_ms: self.too_high_ms.max(ms), ..self }
    }

    fn unbiased(self) -> Self {
        Self { too_low_ms: 0, too_high_ms: 0, ..self }
    }

    fn negated(self) -> Self {
        Self { too_low_ms: self.too_high_ms, too_high_ms: self.too_low_ms, ..self }
    }

    /// Of an expression that has a result where this one has none.
    fn inverted(self) -> Self {
        Self { missing_ms: self.spurious_ms, spurious_ms: self.missing_ms, ..Self::default() }
    }
}

fn range_ms(query: &Ast, id: ExprId) -> i64 {
    match query.expr(query.unwrap_parens(id)) {
        Expr::Matrix(matrix) => matrix.range_ms,
        Expr::Subquery(subquery) => subquery.range_ms,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::promql::{ParseOptions, parse};

    struct Scraped;

    impl Sources for Scraped {
        fn cadence(&self, _: &[Matcher]) -> Cadence {
            Cadence { interval_ms: 15_000, delay_ms: 0 }
        }

        fn recorded(&mut self, _: &str) -> Doubt {
            Doubt::default()
        }
    }

    #[test]
    fn the_direction_of_a_comparison_decides_what_is_doubted() {
        for (query, seconds) in [
            ("vector(1) == 1", [0, 0]),
            ("up == 0 or free < 10", [15, 0]),
            ("absent(up)", [0, 15]),
            ("count(up) < 3", [15, 15]),
            ("wanted unless running", [15, 15]),
            ("time() - last_success > 60", [15, 15]),
            ("rate(errors[5m]) > 1", [300, 0]),
            ("rate(errors[6h]) > 1", [30, 0]),
            ("sum(rate(errors[5m])) / sum(rate(requests[5m])) > 0.1", [30, 0]),
            ("1 - avg(rate(idle[5m])) > 0.9", [30, 300]),
            ("changes(beat[10m]) == 0", [600, 600]),
        ] {
            let ast = parse(query, ParseOptions::default()).unwrap();
            let doubt = Doubt::of(&ast, 240_000, &mut Scraped);
            assert_eq!([doubt.missing_ms / 1000, doubt.spurious_ms / 1000], seconds, "{query}");
        }
    }
}
