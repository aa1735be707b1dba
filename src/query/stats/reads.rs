//! Which labels of its series each selector of a query needs.
//!
//! *Invariants:* in doubt, a label is needed. Only `sum`, `min`, `max` and `group` with `by` free any: the other
//! aggregations depend on the number of series.
//!
//! *Not here:* remembering it (`metric_use`).

use std::sync::LazyLock;

use super::reduction::{Reduction, frees_labels};
use metrolith_model::{METRIC_NAME, Matcher};
use metrolith_promql::ast::{AggregateOp, Ast, Expr};

/// A query that names more labels counts as needing all.
pub(super) const MAX_LABELS: usize = 32;
/// What `info` reads without naming it.
static TARGET_INFO: LazyLock<[Matcher; 1]> = LazyLock::new(|| [Matcher::equal(METRIC_NAME, "target_info")]);

pub struct Read<'a> {
    pub matchers: &'a [Matcher],
    /// The needed labels besides those of the matchers; `None` stands for all.
    pub labels: Option<Vec<&'a str>>,
    /// `None` if no recording rule can serve the read.
    pub reduction: Option<Reduction>,
}

impl Read<'_> {
    pub fn name_matchers(&self) -> impl Iterator<Item = &Matcher> {
        self.matchers.iter().filter(|matcher| *matcher.name == *METRIC_NAME)
    }
}

pub fn reads(ast: &Ast) -> Vec<Read<'_>> {
    let (mut found, mut stack) = (Vec::new(), vec![(ast.root, None::<Vec<&str>>, false, false)]);
    // A reduction has a single selector, which is the next one that the walk reaches.
    let mut reduction = None;
    while let Some((id, mut labels, mut is_counted, mut is_in_subquery)) = stack.pop() {
        let mut named = Vec::new();
        match ast.expr(id) {
            Expr::Vector(selector) => {
                let read = Read { matchers: &selector.matchers, labels, reduction: reduction.take() };
                // A count of the series of all metrics, as on dashboards of cardinality, needs none of them.
                let is_census =
                    is_counted && read.name_matchers().all(|matcher| matches!(&*matcher.value, "" | ".+" | ".*"));
                found.extend((!is_census).then_some(read));
                continue;
            }
            Expr::Aggregate(all) => {
                // The steps of a subquery may be closer than those of a rule.
                reduction = Reduction::of(ast, all).filter(|_| !is_in_subquery);
                (labels, is_counted) = (frees_labels(all).then(Vec::new), all.op == AggregateOp::Count);
                named.extend(all.grouping.iter().map(|name| &**name));
            }
            Expr::Binary(binary) => {
                // A comparison tests each series by itself.
                labels = labels.filter(|_| {
                    !binary.op.is_comparison() && binary.matching.as_ref().is_none_or(|matching| matching.on)
                });
                named
                    .extend(binary.matching.iter().flat_map(|m| m.labels.iter().chain(&m.include)).map(|name| &**name));
                is_counted = false;
            }
            Expr::Call(call) if call.function.name == "info" => {
                found.push(Read { matchers: &*TARGET_INFO, labels: None, reduction: None });
                labels = None;
            }
            Expr::Call(call) if call.function.name.starts_with("histogram_") || call.function.name == "scalar" => {
                labels = None
            }
            Expr::Call(call) => {
                named.extend(call.args.iter().filter_map(|arg| match ast.expr(ast.unwrap_parens(*arg)) {
                    Expr::String(text) => std::str::from_utf8(text).ok().filter(|text| !text.is_empty()),
                    _ => None,
                }))
            }
            Expr::Subquery(_) => is_in_subquery = true,
            _ => {}
        }
        let labels = labels.map(|labels| [labels, named].concat()).filter(|labels| labels.len() <= MAX_LABELS);
        stack.extend(ast.children(id).into_iter().map(|child| (child, labels.clone(), is_counted, is_in_subquery)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_promql::{ParseOptions, parse};

    #[test]
    fn only_a_direct_aggregation_of_one_metric_is_a_reduction() {
        for (query, expected) in [
            ("n + min((m)) + n", "- min -"),
            ("max(sum by (a) (rate(m[5m] offset 1d)))", "sum"),
            ("sum(m + 1) + sum(timestamp(m)) + avg(m) + sum without (a) (m)", "- - - -"),
            ("sum(absent_over_time(m[5m])) + sum(rate(m[5m:])) + max_over_time(sum(m)[1h:1s])", "- - -"),
            ("sum({__name__=~'m|n'}) + sum({a='b'})", "- -"),
        ] {
            let ast = parse(query, ParseOptions::default()).unwrap();
            let found = reads(&ast).into_iter().map(|read| read.reduction.map_or("-".into(), |found| found.operator));
            assert_eq!(Vec::from_iter(found).join(" "), expected, "{query}");
        }
    }

    #[test]
    fn only_what_cannot_change_a_result_is_unneeded() {
        for (query, expected) in [
            ("rate(m[5m])", "*"),
            ("sum by (a) (rate(m[5m])) / sum(n)", " a"),
            ("avg by (a) (m)", "*"),
            ("sum without (a) (m)", "*"),
            ("sum(m / n)", "* *"),
            ("sum(m > 1)", "*"),
            ("sum by (a) (m * on (b) group_left (c) n)", "abc abc"),
            ("sum(topk(3, m))", "*"),
            ("histogram_quantile(0.9, sum by (le) (m))", "le"),
            ("max(histogram_quantile(0.9, m))", "*"),
            (r#"sum by (a) (label_join(m, "a", "", "b"))"#, "aab"),
            (r#"count({__name__=~".+"}) + m"#, "*"),
        ] {
            let ast = parse(query, ParseOptions::default()).unwrap();
            let found = reads(&ast).into_iter().map(|read| read.labels.map_or("*".into(), |labels| labels.concat()));
            assert_eq!(Vec::from_iter(found).join(" "), expected, "{query}");
        }
    }
}
