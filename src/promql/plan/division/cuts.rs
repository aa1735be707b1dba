//! Finds the operators that need whole operands, but can be evaluated for one *part* of their keys at a time: `or`, joins
//! with `fill`, `histogram_quantile` and `histogram_fraction`.
//!
//! *Terms:* the *key* of a series is the labels by which an operator brings it together with others.
//!
//! *Invariants:* a key has no label that the operator removes or changes. So results of different parts have different
//! labels, like the stored series of different pieces.
//!
//! *Not here:* evaluating the parts (`exec::divided::rounds`).

use std::sync::Arc;

use super::{Chain, Division, MAX_LINKS, MAX_PARTS, MAX_SIDES_IN_PARTS};
use crate::exec::labels::{TYPE_LABEL, UNIT_LABEL, is_reserved};
use crate::operator::BinaryOp;
use crate::plan::{NodeId, Op};
use crate::signature::FunctionName as F;
use metrolith_model::METRIC_NAME;

/// How the leaf of a chain is evaluated in parts.
pub struct Cut {
    /// The vector inputs. An inner one is a chain, which runs for each part. Any other is evaluated once, and held.
    pub operands: Vec<NodeId>,
    pub estimated_parts: u32,
    pub key: Key,
    /// The nested loops over parts: this one, and those of the operands.
    pub(super) loops: usize,
    /// The nested cuts, which are evaluated by recursion.
    depth: usize,
}

/// Some labels, or all but these.
#[derive(PartialEq, Eq)]
pub struct Key {
    pub names: Vec<Arc<str>>,
    pub is_only: bool,
}

impl Key {
    fn all_but(names: &[Arc<str>]) -> Self {
        let reserved = [METRIC_NAME, TYPE_LABEL, UNIT_LABEL].map(Arc::from);
        Self { names: [names, &reserved].concat(), is_only: false }
    }

    /// The key and the vector inputs of an operator; `None` if it cannot be cut.
    fn of(op: &Op) -> Option<(Self, Vec<NodeId>)> {
        match op {
            Op::VectorBinary { lhs, rhs, matching, .. } if op.lookup().is_none() => {
                let names = matching.labels.iter().filter(|name| !is_reserved(name)).cloned().collect();
                let key = if matching.on { Self { names, is_only: true } } else { Self::all_but(&matching.labels) };
                (!key.names.is_empty()).then(|| (key, vec![*lhs, *rhs]))
            }
            Op::Call { function: F::HistogramQuantile | F::HistogramFraction, args } => {
                Some((Self::all_but(&["le".into()]), vec![*args.last()?]))
            }
            _ => None,
        }
    }
}

impl Op {
    pub fn can_be_cut(&self) -> bool {
        Key::of(self).is_some()
    }
}

impl Division {
    /// `None` unless `id` is such an operator, and has an operand that is too large to hold.
    pub(super) fn cut(&self, id: NodeId) -> Option<Cut> {
        self.sizes.as_ref()?;
        let (key, operands) = Key::of(&self.plan.node(id).op)?;
        let mut cut = Cut { operands: Vec::new(), estimated_parts: 0, key, loops: 0, depth: 0 };
        for (operand, chain) in operands.iter().filter_map(|operand| Some((*operand, self.large(*operand)?))) {
            let below = chain.cut.as_ref();
            cut.estimated_parts += below.map_or_else(|| self.parts(operand), |below| below.estimated_parts);
            cut.loops = cut.loops.max(self.cut_sides(chain) + usize::from(!self.shares_parts(&cut.key, chain)));
            cut.depth = cut.depth.max(1 + below.map_or(0, |below| below.depth));
        }
        let is_possible = cut.estimated_parts > 0 && cut.loops <= MAX_SIDES_IN_PARTS && cut.depth <= MAX_LINKS;
        is_possible.then_some(Cut { operands, estimated_parts: cut.estimated_parts.min(MAX_PARTS as u32), ..cut })
    }

    pub(super) fn add_cut(&mut self, id: NodeId, cut: Cut) {
        for operand in &cut.operands {
            self.facts[operand.0 as usize].is_inner = self.large(*operand).is_some();
        }
        self.chains.insert(id, Chain { nodes: vec![id], ..Chain::new(Some(cut)) });
    }

    fn large(&self, operand: NodeId) -> Option<&Chain> {
        self.open(operand).filter(|_| self.parts(operand) > 1)
    }

    /// Whether `chain` computes a part of `key` from the same part of its own operands, as the first `or` does in
    /// `a or b or c`. Other operators have annotations, which would have to be collected from all parts.
    pub(crate) fn shares_parts(&self, key: &Key, chain: &Chain) -> bool {
        let is_or = |id: NodeId| matches!(self.plan.node(id).op, Op::VectorBinary { op: BinaryOp::Or, .. });
        matches!(chain.nodes[..], [only] if is_or(only)) && chain.cut.as_ref().is_some_and(|cut| cut.key == *key)
    }

    /// The key of an operator that is cut.
    pub(crate) fn key_of(&self, id: NodeId) -> Option<Key> {
        Key::of(&self.plan.node(id).op).map(|(key, _)| key)
    }
}
