//! Evaluates expressions on both systems, and compares every value.
//!
//! *Not here:* finding the expressions (`expressions`).

use std::collections::{BTreeMap, BTreeSet};

use super::Comparison;
use super::expressions::{Expression, Gap};
use super::report::{Differences, Report};
use super::system::{Points, without_name};
use crate::cli::server::{Refusal, without_passwords};
use crate::cli::units;
use metrolith_model::Labels;
use metrolith_model::hours::ceil_hour;
use metrolith_promql::ast::Ast;

/// The series of one answer.
type Answer = BTreeMap<Labels, Points>;

impl Comparison<'_> {
    pub(super) fn compare_values(&self, expressions: &[Expression], report: &mut Report) -> anyhow::Result<()> {
        let valid = Vec::from_iter(expressions.iter().filter_map(|found| Some((found, found.ast.as_ref().ok()?))));
        let total = valid.len();
        let (mut done, mut equal, mut empty, mut different) = (0, 0, 0, 0);
        let ask = |(expression, ast): &(&Expression, &Ast)| match self.compare_expression(
            ast,
            expression.is_instant,
            self.step_ms,
        ) {
            Err(e) if self.new.needs_whole_hours(&e) => {
                self.compare_expression(ast, expression.is_instant, ceil_hour(self.step_ms))
            }
            answer => answer,
        };
        self.for_each(&valid, ask, |(Expression { source, is_hidden, .. }, ast), answer| {
            done += 1;
            report.progress.update(Some(f64::from(done) / valid.len() as f64), || format!("evaluating {source}"));
            match answer {
                Ok(None) => {
                    empty += 1;
                    report.print(&format!("{source}: without data: {ast}"))?;
                }
                Ok(Some(differences)) if differences.count == 0 => equal += 1,
                Ok(Some(differences)) => {
                    different += 1;
                    report.differ(&format!("{source}: differs: {ast}"), &differences)?;
                }
                Err(e) => match self.old.rejection(&e).filter(|_| *is_hidden) {
                    Some(reason) => report.leave_out(source, &Gap::hidden(&without_passwords(reason)))?,
                    None => report.omit_refused(source, e)?,
                },
            }
            Ok(())
        })?;
        report.has_data |= equal > 0;
        report.print(&format!("{total} expressions: {equal} equal, {empty} without data, {different} different"))
    }

    /// Returns `None` if there is no series to compare.
    fn compare_expression(&self, ast: &Ast, is_instant: bool, step_ms: i64) -> anyhow::Result<Option<Differences>> {
        // Steps are multiples of their length, because query frontends may move them there anyway.
        let floor = |t: i64| t - t.rem_euclid(step_ms);
        let last = floor(self.window.end);
        let first = if is_instant { last } else { last.min(floor(self.window.start) + step_ms) };
        let compare_at = |shift: i64| {
            let steps = [first + shift, last + shift, step_ms];
            let [old, mut new] =
                without_needless_names([self.old.evaluate(ast, steps)?, self.new.evaluate(ast, steps)?]);
            new.retain(|labels, _| {
                old.contains_key(labels) || !(self.args.ignore_extra || self.new.has_own_label(labels))
            });
            anyhow::Ok((!old.is_empty() || !new.is_empty()).then(|| differing_series(&old, &new, self.args.tolerance)))
        };
        let Some(mut differing) = compare_at(0)? else { return Ok(None) };
        // Prometheus 2 sees a sample more if one lies exactly at the start of a range. A millisecond later it does not.
        if self.old.has_closed_ranges && !differing.is_empty() {
            match compare_at(1) {
                Ok(later) => {
                    differing.retain(|labels, _| later.as_ref().is_none_or(|later| later.contains_key(labels)))
                }
                // Rollups cannot answer off the hour, so the difference stands.
                Err(e) if e.is::<Refusal>() => {}
                Err(e) => return Err(e),
            }
        }
        let mut differences = Differences::default();
        differences
            .add(differing.iter().map(|(labels, text)| format!("{labels}: {text}")).collect(), self.args.examples);
        Ok(Some(differences))
    }
}

/// Removes the old system's metric names if Metrolith has none. MetricsQL keeps them in more functions than PromQL.
fn without_needless_names([old, new]: [Answer; 2]) -> [Answer; 2] {
    let are_distinct = || old.keys().map(without_name).collect::<BTreeSet<_>>().len() == old.len();
    if !new.is_empty() && new.keys().all(|labels| labels.metric().is_empty()) && are_distinct() {
        return [old.into_iter().map(|(labels, points)| (without_name(&labels), points)).collect(), new];
    }
    [old, new]
}

fn differing_series(old: &Answer, new: &Answer, tolerance: f64) -> BTreeMap<Labels, String> {
    let extra = new.keys().filter(|labels| !old.contains_key(*labels));
    let described = old.keys().chain(extra).filter_map(|labels| {
        let text = match (old.get(labels), new.get(labels)) {
            (Some(old), Some(new)) => describe_difference(old, new, tolerance)?,
            (_, None) => "missing in Metrolith".to_owned(),
            (None, _) => "only in Metrolith".to_owned(),
        };
        Some((labels.clone(), text))
    });
    described.collect()
}

fn describe_difference(old: &Points, new: &Points, tolerance: f64) -> Option<String> {
    let is_close = |(a, b): (&f64, &f64)| {
        a == b || (a.is_nan() && b.is_nan()) || ((a - b).abs() / a.abs().max(b.abs())) <= tolerance
    };
    let is_equal = |(a, b): (&Vec<f64>, &Vec<f64>)| a.len() == b.len() && a.iter().zip(b).all(is_close);
    let times: BTreeSet<i64> = old.keys().chain(new.keys()).copied().collect();
    let mut differing = times.iter().filter(|t| !old.get(t).zip(new.get(t)).is_some_and(is_equal));
    let first = differing.next()?;
    let [old, new] = [old, new].map(|points| match points.get(first).map(Vec::as_slice) {
        Some([value]) => value.to_string(),
        Some([count, sum, buckets @ ..]) => format!("count {count}, sum {sum} in {} buckets", buckets.len() / 3),
        _ => "no value".to_owned(),
    });
    let (count, total, first) = (1 + differing.count(), times.len(), units::time(*first));
    Some(format!("{count} of {total} steps, first at {first}: {old} in the old system, {new} in Metrolith"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_close_numbers_at_the_same_steps_are_equal() {
        let (inf, nan) = (f64::INFINITY, f64::NAN);
        let differ = |old: &[f64], new: &[f64]| {
            describe_difference(&[(0, old.to_vec())].into(), &[(0, new.to_vec())].into(), 0.01).is_some()
        };
        assert!(!differ(&[100.0, nan, inf, 0.0], &[100.9, nan, inf, -0.0]));
        for (old, new) in [(100.0, 102.0), (inf, 1.0), (inf, -inf), (nan, 0.0), (0.0, 1e-300)] {
            assert!(differ(&[old], &[new]) && differ(&[1.0, new], &[1.0, old]), "{old} {new}");
        }
        assert!(differ(&[1.0], &[1.0, 2.0]));
        assert_eq!(
            describe_difference(&[(0, vec![1.0]), (1000, vec![2.0])].into(), &[(0, vec![1.0])].into(), 0.0).unwrap(),
            "1 of 2 steps, first at 1970-01-01 00:00:01: 2 in the old system, no value in Metrolith"
        );
    }
}
