//! Arranges the rules of a group in as few steps as their dependencies allow.
//!
//! All rules of a step are evaluated before any of their results is written.
//!
//! *Invariants:* each rule reads what it would read if the rules ran one by one. Of two rules, the one further down is
//! - in a later step if it may read the other's results,
//! - in no earlier step if the other may read its results, or if both may write the same series.
//!
//! *Not here:* steps of consecutive rules, which all releases understand (`schedule`).

use std::ops::Range;

use crate::alert::{ALERTS, ALERTS_FOR_STATE};
use crate::compiled::CompiledRule;
use crate::inputs::Selector;
use crate::schedule::steps;
use metrolith_model::Matcher;

/// The step of each rule.
pub fn layers(rules: &[CompiledRule]) -> Vec<u32> {
    let (nodes, mut layers) = (Vec::from_iter(rules.iter().map(Node::new)), vec![0; rules.len()]);
    for Range { mut start, end } in steps(rules) {
        for at in start + 1..=end {
            // `steps` does not know of implicit inputs.
            if at == end || nodes[start..at].iter().any(|earlier| nodes[at].reads(earlier)) {
                while !place(&nodes[..at], start, &mut layers) {}
                start = at;
            }
        }
    }
    layers
}

/// Places the rules from `start` on, none of which reads an earlier one among them. Returns whether that is final.
fn place(nodes: &[Node<'_>], start: usize, layers: &mut [u32]) -> bool {
    let mut is_final = true;
    for (at, node) in nodes.iter().enumerate().skip(start) {
        let bounds = nodes[..at].iter().zip(&*layers).filter_map(|(earlier, layer)| Some(layer + node.gap(earlier)?));
        let own = bounds.fold(layers[at], u32::max);
        layers[at] = own;
        // Only within a step can a series pass from one rule to another without a stale marker.
        for (earlier, layer) in nodes[start..at].iter().zip(&mut layers[start..at]) {
            if *layer < own && node.shares_series(earlier) {
                (*layer, is_final) = (own, false);
            }
        }
    }
    is_final
}

struct Node<'a> {
    rule: &'a CompiledRule,
    /// The metric names that the rule writes.
    outputs: Vec<&'a str>,
}

impl<'a> Node<'a> {
    fn new(rule: &'a CompiledRule) -> Self {
        let outputs = if rule.alert.is_some() { vec![ALERTS, ALERTS_FOR_STATE] } else { vec![&*rule.name] };
        Self { rule, outputs }
    }

    /// By how many steps this rule must follow an earlier one; `None` if it may also precede it.
    fn gap(&self, earlier: &Self) -> Option<u32> {
        if self.reads(earlier) { Some(1) } else { (earlier.reads(self) || self.shares_series(earlier)).then_some(0) }
    }

    fn reads(&self, other: &Self) -> bool {
        let inputs = &self.rule.inputs;
        let selects = |selector: &Selector| {
            selector.reads_results_of(&other.rule.name, other.rule.alert.is_some())
                && !selector.matchers.iter().any(|matcher| other.contradicts(matcher))
        };
        inputs.selectors.iter().any(selects) || other.outputs.iter().any(|name| inputs.implicit.contains(*name))
    }

    /// Whether the rule's own labels keep all its series from matching.
    fn contradicts(&self, matcher: &Matcher) -> bool {
        // An alert's labels are templates, and a query across tenants replaces reserved labels.
        let is_literal = self.rule.alert.is_none() && !matcher.name.ends_with("__");
        is_literal && self.rule.labels.get(&*matcher.name).is_some_and(|value| !matcher.matches(value))
    }

    fn shares_series(&self, other: &Self) -> bool {
        if self.rule.alert.is_some() && other.rule.alert.is_some() {
            return self.rule.name == other.rule.name;
        }
        self.outputs.iter().any(|name| other.outputs.contains(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::{FileOptions, read_group};
    use metrolith_env::{Rng, SeededRng};
    use metrolith_promql::ParseOptions;

    /// Rules are separated by `;`. Each is `name = query`, and more fields after `&`. A capital begins an alert's name.
    fn compile(rules: &str) -> Vec<CompiledRule> {
        let rules = Vec::from_iter(rules.split("; ").map(|rule| {
            let (name, rest) = rule.split_once(" = ").unwrap();
            let (expr, fields) = rest.split_once(" & ").unwrap_or((rest, "labels: {}"));
            let kind = if name.starts_with(char::is_uppercase) { "alert" } else { "record" };
            format!("{{{kind}: {name}, expr: '{expr}', {fields}}}")
        }));
        let options = FileOptions { parse: ParseOptions::all(), ..FileOptions::default() };
        let group = read_group(&format!("{{name: g, rules: [{}]}}", rules.join(", ")), options).unwrap();
        CompiledRule::compile_group(&group, options.parse).unwrap()
    }

    #[test]
    fn a_hundred_pairs_take_two_steps() {
        let pairs = Vec::from_iter((0..100).map(|n| format!("r{n} = m{n}; High = r{n} > 5")));
        assert_eq!(layers(&compile(&pairs.join("; "))), [0, 1].repeat(100));
    }

    #[test]
    fn a_rule_moves_ahead_only_if_no_rule_can_tell() {
        for (rules, expected) in [
            ("a = x; b = a; c = x; d = c[5m]", [0, 1, 0, 1]),
            ("a = x; b = a + c; c = x; d = c", [0, 1, 1, 2]),
            (r#"a = x; b = {job="j"}; c = x; D = x"#, [0, 1, 1, 1]),
            (r#"a = x; b = {__name__=~"a|d"}; c = x; d = x"#, [0, 1, 0, 1]),
            (r#"A = x; b = ALERTS{alertname!="C"}; C = x; D = x"#, [0, 1, 0, 1]),
            ("a = x; B = a; B = x; c = ALERTS_FOR_STATE", [0, 1, 1, 2]),
            ("a = x; b = a; c = x; c = a", [0, 1, 1, 1]),
            (r#"a = x & labels: {s: p}; B = a{s="p"}; a = x & labels: {s: q}; B = a{s="q"}"#, [0, 1, 0, 1]),
            ("a = x; target_info = a; c = x; d = info(x)", [0, 1, 0, 2]),
            (r#"a = x; b = a; C = x & annotations: {s: '{{ query "sum(b)" }}'}; D = x"#, [0, 1, 2, 0]),
        ] {
            assert_eq!(layers(&compile(rules)), expected, "{rules}");
        }
    }

    /// Each rule is the name that it writes and two that it reads. Returns the rules whose samples each of them finds.
    fn inputs_seen(rules: &[[usize; 3]], layers: &[u32]) -> (Vec<[Option<usize>; 2]>, [Option<usize>; 9]) {
        let (mut seen, mut stored) = (vec![[None; 2]; rules.len()], [None; 9]);
        for step in 0..rules.len() as u32 {
            let before = stored;
            for (at, [name, left, right]) in rules.iter().enumerate().filter(|(at, _)| layers[*at] == step) {
                seen[at] = [before[*left], before[*right]];
                stored[*name].get_or_insert(at);
            }
        }
        (seen, stored)
    }

    #[test]
    fn random_groups_read_and_store_the_same_as_one_by_one() {
        let rng = SeededRng::new(1);
        for _ in 0..300 {
            let rules = [(); 8].map(|()| [(); 3].map(|()| rng.below(9) as usize));
            let text = rules.map(|[name, left, right]| format!("m{name} = m{left} + m{right}")).join("; ");
            let compiled = compile(&text);
            let found = layers(&compiled);
            assert_eq!(inputs_seen(&rules, &found), inputs_seen(&rules, &Vec::from_iter(0..8)), "{text}");
            let last = *found.iter().max().unwrap();
            assert!((last as usize) < steps(&compiled).len() && (0..last).all(|step| found.contains(&step)), "{text}");
        }
    }
}
