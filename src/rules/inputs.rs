//! What a rule reads, as far as its syntax tells. All who need to know that ask [`RuleInputs`].
//!
//! *Invariants:* in doubt, a selector reads more, and carries fewer labels.
//!
//! *Not here:* following recorded metrics into other groups (`alerting::ruler::trace`).

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::alert::{ALERT_NAME, ALERTS, ALERTS_FOR_STATE};
use crate::file::{GroupSpec, Rule, RuleKind};
use metrolith_model::cold::CollectTree;
use metrolith_model::{METRIC_NAME, MatchOp, Matcher};
use metrolith_promql::ast::{AggregateOp, Ast, At, Binary, BinaryOp, Cardinality, Expr, ExprId};
use metrolith_promql::signature::FunctionName;

#[derive(Debug, Clone)]
pub struct RuleInputs {
    pub query: Arc<Ast>,
    pub selectors: Vec<Selector>,
    /// Metric names that the rule may read although no selector matches them.
    pub implicit: BTreeSet<String>,
    /// How far the ranges and offsets reach into the past.
    pub range_ms: i64,
    /// The earliest time that an `@` names.
    pub pinned_ms: Option<i64>,
}

#[derive(Debug, Clone)]
pub struct Selector {
    pub name: Option<Arc<str>>,
    pub matchers: Vec<Matcher>,
    pub carried: Carried,
}

/// The labels in which a result agrees with all the series of a selector that it depends on, if it has them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Carried {
    Only(BTreeSet<Arc<str>>),
    AllBut(BTreeSet<Arc<str>>),
}

impl RuleInputs {
    pub fn new(group: &GroupSpec, rule: &Rule, query: Arc<Ast>) -> Self {
        Self {
            selectors: selectors(&query),
            implicit: implicit_of(group, rule, &query),
            range_ms: range_ms(&query),
            pinned_ms: pinned_ms(&query),
            query,
        }
    }
}

impl Selector {
    /// Whether it may match a series that the rule of this name writes.
    pub fn reads_results_of(&self, name: &str, is_alert: bool) -> bool {
        let allows = |label: &str, value: &str| self.matchers.iter().all(|m| &*m.name != label || m.matches(value));
        if !self.matchers.iter().any(|matcher| &*matcher.name == METRIC_NAME) {
            return true;
        }
        match is_alert {
            false => allows(METRIC_NAME, name),
            true => (allows(METRIC_NAME, ALERTS) || allows(METRIC_NAME, ALERTS_FOR_STATE)) && allows(ALERT_NAME, name),
        }
    }

    /// The only value of a label that it matches.
    pub fn required(&self, label: &str) -> Option<&str> {
        let matcher = self.matchers.iter().find(|matcher| &*matcher.name == label && matcher.op == MatchOp::Equal);
        matcher.map(|matcher| &*matcher.value)
    }

    /// The selector in PromQL, without modifiers.
    pub fn text(&self) -> String {
        format!("{{{}}}", Vec::from_iter(self.matchers.iter().map(ToString::to_string)).join(","))
    }
}

impl Carried {
    pub fn all_but<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        Self::AllBut(names.into_iter().map(Arc::from).collect_tree())
    }

    /// The labels that `by` and `on` list, or else those that `without` and `ignoring` leave.
    fn listed(names: &[Arc<str>], are_kept: bool) -> Self {
        let names = names.iter().cloned().collect_tree();
        if are_kept { Self::Only(names) } else { Self::AllBut(names) }
    }

    pub fn contains(&self, name: &str) -> bool {
        match self {
            _ if name == METRIC_NAME => false,
            Self::Only(names) => names.contains(name),
            Self::AllBut(names) => !names.contains(name),
        }
    }

    pub fn intersection(&self, other: &Self) -> Self {
        match (self, other) {
            (Self::AllBut(own), Self::AllBut(others)) => Self::AllBut(own.union(others).cloned().collect_tree()),
            (Self::Only(names), rest) | (rest, Self::Only(names)) => {
                Self::Only(names.iter().filter(|name| rest.contains(name)).cloned().collect_tree())
            }
        }
    }
}

fn selectors(query: &Ast) -> Vec<Selector> {
    let mut carried = vec![Carried::all_but([]); query.nodes.len()];
    let mut found = Vec::new();
    for id in query.post_order(query.root).into_iter().rev() {
        let own = carried[id.0 as usize].clone();
        for child in query.children(id) {
            carried[child.0 as usize] = own.intersection(&carried_from(query, id, child));
        }
        if let Expr::Vector(selector) = query.expr(id) {
            found.push(Selector { name: selector.name.clone(), matchers: selector.matchers.clone(), carried: own });
        }
    }
    found
}

/// The labels that an expression takes over from one of its operands.
fn carried_from(query: &Ast, parent: ExprId, child: ExprId) -> Carried {
    let none = Carried::listed(&[], true);
    match query.expr(parent) {
        Expr::Aggregate(aggregate) if aggregate.op == AggregateOp::CountValues => none,
        Expr::Aggregate(aggregate) => Carried::listed(&aggregate.grouping, !aggregate.without),
        Expr::Binary(binary) => carried_by_match(binary, child),
        Expr::Call(call) => match call.function.name {
            "scalar" | "absent" | "absent_over_time" | "info" | "histogram_quantiles" => none,
            "label_replace" | "label_join" => match call.args.get(1).map(|id| query.expr(query.unwrap_parens(*id))) {
                Some(Expr::String(target)) => Carried::all_but([&*String::from_utf8_lossy(target)]),
                _ => none,
            },
            _ => Carried::all_but([]),
        },
        _ => Carried::all_but([]),
    }
}

fn carried_by_match(binary: &Binary, side: ExprId) -> Carried {
    let Some(matching) = &binary.matching else { return Carried::all_but([]) };
    let labelling_side = if matching.cardinality == Cardinality::OneToMany { binary.rhs } else { binary.lhs };
    let has_fill = matching.fill_left.or(matching.fill_right).is_some();
    let not_included = Carried::listed(&matching.include, false);
    if side == labelling_side && binary.op != BinaryOp::Or && !has_fill {
        return not_included;
    }
    not_included.intersection(&Carried::listed(&matching.labels, matching.on))
}

/// The metric names that `info` and the queries of templates may read. A template builds its queries as it runs, so any
/// of its words may be one.
fn implicit<'a>(query: &Ast, templates: impl IntoIterator<Item = &'a String>) -> BTreeSet<String> {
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

fn range_ms(query: &Ast) -> i64 {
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

fn pinned_ms(query: &Ast) -> Option<i64> {
    let modifiers = query.nodes.iter().filter_map(|node| match &node.expr {
        Expr::Vector(selector) => selector.shift.at,
        Expr::Subquery(subquery) => subquery.shift.at,
        _ => None,
    });
    modifiers.filter_map(|at| if let At::Time(ms) = at { Some(ms) } else { None }).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_promql::{ParseOptions, parse};

    #[test]
    fn a_label_is_carried_only_if_no_other_value_of_it_can_change_a_result() {
        for (query, expected) in [
            ("rate(x[1m]) > 1", "abc"),
            ("sum by (a, b) (x) / 2", "ab"),
            ("topk without (a) (1, x)", "bc"),
            ("x * on (a) group_left (b) y", "ac"),
            ("y * on (a) group_left (b) x", "a"),
            ("y * on (a) group_right x", "abc"),
            ("y unless ignoring (c) x", "ab"),
            ("x or on (a) y", "a"),
            (r#"label_replace(x, "b", "1", "", "")"#, "ac"),
            ("y > scalar(x)", ""),
            ("absent(x)", ""),
        ] {
            let found = selectors(&parse(query, ParseOptions::default()).unwrap());
            let x = found.iter().find(|selector| selector.name.as_deref() == Some("x")).unwrap();
            let carried = ["a", "b", "c", METRIC_NAME].into_iter().filter(|name| x.carried.contains(name));
            assert_eq!(String::from_iter(carried), expected, "{query}");
        }
    }
}
