//! What the query of a rule reads, as far as its syntax tells.

use std::collections::BTreeSet;

use super::file::{GroupSpec, Rule, RuleKind};
use crate::model::MatchOp;
use crate::model::cold::CollectTree;
use crate::promql::ast::{Ast, Expr};
use crate::promql::signature::FunctionName;

/// The metric names that `info` and the queries of templates may read. A template builds its queries as it runs, so any
/// of its words may be one.
pub(super) fn implicit<'a>(query: &Ast, templates: impl IntoIterator<Item = &'a String>) -> BTreeSet<String> {
    let is_info = |expr: &Expr| matches!(expr, Expr::Call(call) if call.function.id == FunctionName::Info);
    let info = query.nodes.iter().any(|node| is_info(&node.expr)).then_some("target_info");
    let querying = templates.into_iter().filter(|text| text.contains("{{") && text.contains("query"));
    let words = querying.flat_map(|text| text.split(|c: char| !c.is_alphanumeric() && !"_:.".contains(c)));
    words.chain(info).map(str::to_owned).collect_tree()
}

/// The metric names that a rule may read although no selector of its `query` matches them.
pub fn implicit_of(group: &GroupSpec, rule: &Rule, query: &Ast) -> BTreeSet<String> {
    let RuleKind::Alert(alert) = &rule.kind else { return implicit(query, []) };
    let inherited = group.labels.iter().filter(|(name, _)| !rule.labels.contains_key(*name)).map(|(_, text)| text);
    implicit(query, inherited.chain(rule.labels.values()).chain(alert.annotations.values()))
}

/// For each selector, the only job that it reads, or `None` if it may read several.
pub fn jobs(query: &Ast) -> impl Iterator<Item = Option<&str>> {
    query.post_order(query.root).into_iter().filter_map(|id| query.selector(id)).map(|selector| {
        let job = selector.matchers.iter().find(|matcher| &*matcher.name == "job" && matcher.op == MatchOp::Equal);
        job.map(|matcher| &*matcher.value)
    })
}

/// How far the ranges and offsets reach into the past.
pub fn lookback_ms(query: &Ast) -> i64 {
    let mut reaches = vec![0_i64; query.nodes.len()];
    for id in query.post_order(query.root) {
        let inner_ms = query.children(id).iter().map(|child| reaches[child.0 as usize]).max().unwrap_or(0);
        reaches[id.0 as usize] = inner_ms.saturating_add(match query.expr(id) {
            Expr::Vector(selector) => selector.shift.offset_ms,
            Expr::Matrix(matrix) => matrix.range_ms,
            Expr::Subquery(subquery) => subquery.range_ms.saturating_add(subquery.shift.offset_ms),
            _ => 0,
        });
    }
    reaches[query.root.0 as usize]
}
