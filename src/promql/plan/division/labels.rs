//! Follows labels through a plan: which ones a chain needs, and which reach a join as they are stored.
//!
//! *Invariants:* a label is left out, or narrowed, only if no result can depend on that.
//!
//! *Not here:* leaving labels out (`head::select`), the matchers that narrow a selector (`exec::divided::side`).

use super::{Chain, Division, Lookup, Sink};
use crate::ast::{Cardinality, Matching};
use crate::exec::info::TARGET_LABELS;
use crate::operator::{AggregateOp as A, BinaryOp};
use crate::plan::{NodeId, Op};
use crate::signature::FunctionName as F;
use metrolith_model::TENANT_LABEL;

/// Keeps the search for joins linear in the size of the plan.
const MAX_DISTANCE: usize = 64;

/// An operand of a join or of `info`, without whose label values a stored series cannot affect the result.
pub(crate) struct Narrowing<'p> {
    pub by: NodeId,
    conditions: Vec<Condition<'p>>,
}

/// A list of names, and whether a label must be on it, or must not.
type Condition<'p> = (Vec<&'p str>, bool);

impl Narrowing<'_> {
    /// Whether the join matches on this label, and sees its stored value.
    pub(crate) fn applies_to(&self, name: &str) -> bool {
        // Name removal and reads across tenants change these.
        let is_stable = !name.starts_with("__") && !name.ends_with(TENANT_LABEL);
        is_stable && self.conditions.iter().all(|(names, is_required)| names.contains(&name) == *is_required)
    }
}

fn texts(names: &[std::sync::Arc<str>]) -> Vec<&str> {
    names.iter().map(|name| &**name).collect()
}

impl Division {
    /// The target of a label function, then its sources.
    pub(crate) fn relabeling(&self, id: NodeId) -> Option<Vec<&str>> {
        let (target, sources) = match &self.plan.node(id).op {
            Op::Call { function: F::LabelReplace, args } => (&args[1], &args[3..4]),
            Op::Call { function: F::LabelJoin, args } => (&args[1], &args[3..]),
            _ => return None,
        };
        // Evaluation rejects a name that is no text.
        let text = |arg: &NodeId| match &self.plan.node(*arg).op {
            Op::String(bytes) => std::str::from_utf8(bytes).unwrap_or_default(),
            _ => "",
        };
        Some([target].into_iter().chain(sources).map(text).collect())
    }

    /// The labels that the chain at `root` reads, apart from the metric's name, type and unit; `None` if it needs all.
    pub(crate) fn needed_labels(&self, root: NodeId) -> Option<Vec<&str>> {
        let chain = Some(&self.chains[&root]).filter(|chain| !self.is_ordered(chain))?;
        let of_join = |id: NodeId| {
            let Matching { on, labels, include, .. } = self.plan.node(id).op.lookup()?.matching;
            on.then(|| [texts(labels), texts(include)].concat())
        };
        let mut needed = match (chain.sink, &self.plan.node(root).op) {
            (Sink::Signatures(join), _) => of_join(join)?,
            (Sink::Series, _) | (_, Op::Aggregate { without: true, .. } | Op::Aggregate { op: A::LimitRatio, .. }) => {
                return None;
            }
            (_, Op::Aggregate { grouping, .. }) => texts(grouping),
            _ => Vec::new(),
        };
        for join in chain.sides.keys() {
            needed.extend(of_join(*join)?);
        }
        needed.extend(chain.nodes.iter().filter_map(|id| self.relabeling(*id)).flatten());
        Some(needed)
    }

    /// The nodes that can narrow the leaf of `chain`, if they are evaluated first.
    pub(crate) fn narrowings(&self, chain: &Chain) -> Vec<Narrowing<'_>> {
        let (mut at, mut conditions, mut found) = (chain.nodes[0], Vec::new(), Vec::new());
        for _ in 0..MAX_DISTANCE {
            let is_absent = matches!(self.plan.node(at).op, Op::RangeCall { function: F::AbsentOverTime, .. });
            let Some(id) = self.facts[at.0 as usize].consumer.filter(|_| !is_absent) else { break };
            let op = &self.plan.node(id).op;
            if let Some(lookup) = op.lookup() {
                let (is_many, matched) = (at == lookup.many, matched_labels(&lookup));
                if !(is_many && lookup.op == BinaryOp::Unless) {
                    let conditions = conditions.iter().cloned().chain([matched.clone()]).collect();
                    self.add_bounds(if is_many { lookup.one } else { lookup.many }, conditions, &mut found);
                }
                // Without its match, a series would survive `unless`.
                if !is_many && lookup.op == BinaryOp::Unless {
                    break;
                }
                conditions.push((texts(&lookup.matching.include), false));
                let keeps_only_matched = !is_many || lookup.matching.cardinality == Cardinality::OneToOne;
                conditions.extend(keeps_only_matched.then_some(matched));
            } else if let Op::Info { input, info, .. } = op
                && at == *info
            {
                self.add_bounds(*input, vec![(TARGET_LABELS.to_vec(), true)], &mut found);
                break;
            } else if let Some((_, kept)) = self.kept_labels(id).filter(|(input, _)| *input == at) {
                conditions.push(kept);
            } else {
                break;
            }
            at = id;
        }
        found
    }

    /// Adds `by`, and the operands of the joins below it that have all its label values. In `x * owner / y`, the product
    /// is no value of its own, but `owner` is.
    fn add_bounds<'p>(&'p self, mut by: NodeId, mut conditions: Vec<Condition<'p>>, found: &mut Vec<Narrowing<'p>>) {
        found.push(Narrowing { by, conditions: conditions.clone() });
        while found.len() < MAX_DISTANCE && self.is_inner(by) {
            if let Some(lookup) = self.plan.node(by).op.lookup() {
                conditions.push((texts(&lookup.matching.include), false));
                let of_matched = [&conditions[..], &[matched_labels(&lookup)]].concat();
                if lookup.op != BinaryOp::Unless {
                    found.push(Narrowing { by: lookup.one, conditions: of_matched.clone() });
                }
                if lookup.matching.cardinality == Cardinality::OneToOne {
                    conditions = of_matched;
                }
                by = lookup.many;
            } else if let Some((input, kept)) = self.kept_labels(by) {
                conditions.push(kept);
                by = input;
            } else {
                return;
            }
        }
    }

    /// The vector input of a node, if each result stems only from series that have the same values of certain labels.
    fn kept_labels(&self, id: NodeId) -> Option<(NodeId, Condition<'_>)> {
        match &self.plan.node(id).op {
            Op::Aggregate { param: None, input, grouping, without, .. } => Some((*input, (texts(grouping), !without))),
            Op::Call { function: F::HistogramQuantile | F::HistogramFraction, args } => {
                Some((*args.last()?, (vec!["le"], false)))
            }
            op => {
                let target = self.relabeling(id).map(|names| names[0]);
                Some((op.series_input()?, (Vec::from_iter(target), false)))
            }
        }
    }
}

fn matched_labels<'p>(lookup: &Lookup<'p>) -> Condition<'p> {
    (texts(&lookup.matching.labels), lookup.matching.on)
}
