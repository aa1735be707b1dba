//! What a chain returns from a piece, and how the results of pieces merge.
//!
//! *Invariants:* the merged result does not depend on the order of merging.
//!
//! *Not here:* the accumulators (`aggregation`), the bytes (`codec`).

use std::collections::BTreeMap;

use super::duplicates::{Claims, Loss};
use super::link::{Receiver, Removal};
use super::side::Part;
use super::{Task, Work};
use crate::annotations::Annotations;
use crate::exec::aggregate::{Aggregation, Origin, key_labels};
use crate::exec::aggregation::best::{MAX_HEAP_ORDER_SERIES, Ranked};
use crate::exec::call;
use crate::exec::column::{ScalarColumn, Series, Value, Vector};
use crate::exec::control::Budget;
use crate::exec::error::Error;
use crate::exec::grouping::parse_label_name;
use crate::exec::labels::{KeyLabels, merge_equal};
use crate::exec::profile::{Amount, ExprCost};
use crate::exec::select_k::{SelectK, count_values};
use crate::exec::set::signature_labels;
use crate::exec::sort::sorted_by_labels;
use crate::operator::AggregateOp as A;
use crate::plan::division::{Division, Sink};
use crate::plan::{NodeId, Op, Plan};

/// `topk` collects at least this many series before it drops the worst again.
const PRUNING_INTERVAL: usize = 1024;

/// One result for each task.
pub struct Results(pub(super) Vec<ChainResult>);

pub(super) struct ChainResult {
    /// Set if the sink aggregates.
    pub groups: Option<Aggregation>,
    pub series: Vec<Ranked>,
    /// The length of `series` without pruning.
    pub count: u64,
    /// The name, type and unit of the stored series of a chain with local sides. If these are mixed, matching series
    /// may lie in different pieces.
    pub metrics: Loss,
    pub tallies: BTreeMap<NodeId, Tally>,
}

/// What has happened at one node of the plan.
#[derive(Default)]
pub(super) struct Tally {
    pub notes: Annotations,
    pub cost: ExprCost,
    /// [`SampleCounts::columns`](crate::exec::counts::SampleCounts), if samples are counted.
    pub counts: Vec<u64>,
    pub peak_samples: u64,
    pub loss: Loss,
    /// Whether the loss is that of name removal.
    pub removes_names: bool,
    /// Claims of the node's series.
    pub labels: Claims,
    /// Claims of the pairs that a join has matched.
    pub matches: Claims,
}

impl Tally {
    pub(super) fn claim_bytes(&self) -> usize {
        self.labels.bytes() + self.matches.bytes()
    }

    pub(super) fn merge(&mut self, mut other: Self) {
        self.notes.merge(other.notes);
        self.cost.add(&other.cost);
        self.counts.resize(self.counts.len().max(other.counts.len()), 0);
        self.counts.iter_mut().zip(other.counts).for_each(|(count, more)| *count = count.saturating_add(more));
        self.peak_samples = self.peak_samples.max(other.peak_samples);
        self.loss.merge(other.loss);
        self.removes_names |= other.removes_names;
        self.labels.0.append(&mut other.labels.0);
        self.matches.0.append(&mut other.matches.0);
    }
}

impl Results {
    pub fn bytes(&self) -> usize {
        self.0.iter().map(ChainResult::bytes).sum()
    }

    /// What each leaf has read.
    pub fn reads(&self) -> impl Iterator<Item = Amount> {
        self.0.iter().flat_map(|result| result.tallies.values()).filter_map(|tally| tally.cost.read)
    }
}

impl ChainResult {
    pub(super) fn bytes(&self) -> usize {
        let claims: usize = self.tallies.values().map(Tally::claim_bytes).sum();
        claims
            + self.groups.as_ref().map_or(0, Aggregation::bytes)
            + self.series.iter().map(Ranked::bytes).sum::<usize>()
    }

    pub(super) fn is_void(&self, task: &Task) -> bool {
        self.metrics == Loss::Mixed || (!task.is_traced && self.tallies.values().any(|tally| tally.loss == Loss::Mixed))
    }
}

impl Work<'_> {
    /// The results of a piece without series.
    pub fn no_results(&self) -> Result<Results, Error> {
        self.tasks.iter().map(|task| Ok(self.reducer(task)?.empty())).collect::<Result<_, _>>().map(Results)
    }

    pub fn merge(&self, results: &mut Results, other: Results) -> Result<(), Error> {
        for ((task, result), other) in self.tasks.iter().zip(&mut results.0).zip(other.0) {
            self.reducer(task)?.merge(result, other);
        }
        Ok(())
    }

    /// Whether the coordinator will discard these results, whatever is merged into them.
    pub fn is_void(&self, results: &Results) -> bool {
        self.tasks.iter().zip(&results.0).all(|(task, result)| result.is_void(task))
    }

    pub(super) fn reducer<'r>(&'r self, task: &'r Task) -> Result<Reducer<'r>, Error> {
        let (plan, root, sink) = (&self.division.plan, task.root, self.division.chains[&task.root].sink);
        let (keys, is_absent) = (KeyLabels::only(&[]), false);
        let mut reducer = Reducer { plan, root, op: None, keys, param: None, value_label: None, is_absent };
        match (sink, &plan.node(root).op) {
            (Sink::Series, _) => {}
            (Sink::Signatures(join), _) => (reducer.op, reducer.keys) = (Some(A::Group), signature_keys(plan, join)?),
            (Sink::Reduction, Op::Aggregate { op, param, grouping, without, .. }) => {
                let mut names = grouping.clone();
                match param.map(|param| task.arguments.get(&param)) {
                    None => {}
                    Some(Some(Value::Text(label))) if *op == A::CountValues => {
                        let label = reducer.value_label.insert(parse_label_name(label)?);
                        names.extend((!without).then(|| label.as_str().into()));
                    }
                    Some(Some(Value::Scalar(param))) if *op != A::CountValues => reducer.param = Some(param),
                    Some(_) => return Err(Error::query("BUG: an aggregation lacks its parameter")),
                }
                (reducer.op, reducer.keys) = (Some(*op), key_labels(&names, *without));
            }
            (Sink::Reduction, _) => (reducer.op, reducer.is_absent) = (Some(A::Group), true),
        }
        Ok(reducer)
    }
}

pub(super) fn signature_keys(plan: &Plan, join: NodeId) -> Result<KeyLabels, Error> {
    let lookup = plan.node(join).op.lookup().ok_or_else(|| Error::query("BUG: a side has no join"))?;
    Ok(signature_labels(lookup.matching))
}

/// The labels that decide to which part of a join or a cut a series belongs.
pub(super) fn part_keys(division: &Division, consumer: NodeId) -> Result<KeyLabels, Error> {
    match division.key_of(consumer) {
        Some(key) => Ok(key_labels(&key.names, !key.is_only)),
        None => signature_keys(&division.plan, consumer),
    }
}

/// The operation of a sink.
pub(super) struct Reducer<'a> {
    plan: &'a Plan,
    root: NodeId,
    /// `None` if all series are kept.
    op: Option<A>,
    keys: KeyLabels,
    param: Option<&'a ScalarColumn>,
    /// The label of `count_values`.
    value_label: Option<String>,
    is_absent: bool,
}

impl Reducer<'_> {
    pub(super) fn empty(&self) -> ChainResult {
        let node = self.plan.node(self.root);
        let span = if let Op::Aggregate { input, .. } = node.op { self.plan.span(input) } else { node.span };
        let op = match self.op {
            Some(A::Topk | A::Bottomk | A::Limitk | A::LimitRatio) => None,
            Some(A::CountValues) => Some(A::Count),
            op => op,
        };
        let groups = op.map(|op| Aggregation::new(op, self.keys.clone(), node.grid.len(), span));
        ChainResult { groups, series: Vec::new(), count: 0, metrics: Loss::NoSeries, tallies: BTreeMap::new() }
    }

    /// The aggregation, if it has a number as its parameter.
    fn selection(&self) -> Option<SelectK<'_>> {
        let node = self.plan.node(self.root);
        let Op::Aggregate { op, input, param, .. } = node.op else { return None };
        let (param_span, input_span) = (self.plan.span(param?), self.plan.span(input));
        let (span, steps, instant) = (node.span, node.grid.len(), node.grid.start == node.grid.end);
        Some(SelectK { op, keys: &self.keys, param: self.param?, param_span, input_span, span, steps, instant })
    }

    pub(super) fn merge(&self, result: &mut ChainResult, mut other: ChainResult) {
        result.groups.iter_mut().zip(other.groups).for_each(|(groups, other)| groups.merge(other));
        result.series.append(&mut other.series);
        result.count = result.count.saturating_add(other.count);
        result.metrics.merge(other.metrics);
        other.tallies.into_iter().for_each(|(node, tally)| result.tallies.entry(node).or_default().merge(tally));
        self.prune(result);
    }

    fn prune(&self, result: &mut ChainResult) {
        if let Some(selection) = self.selection().filter(|_| result.count > MAX_HEAP_ORDER_SERIES) {
            selection.retain_candidates(&mut result.series, &mut result.tallies.entry(self.root).or_default().notes);
        }
    }

    /// Takes the value of the root from the result of all pieces. Also returns whether the order of series broke a tie.
    pub(super) fn finish(
        &self,
        result: &mut ChainResult,
        task: &Task,
        budget: &mut Budget,
    ) -> Result<(Value, bool), Error> {
        let (node, notes) = (self.plan.node(self.root), &mut result.tallies.entry(self.root).or_default().notes);
        let mut ranked = std::mem::take(&mut result.series);
        if ranked.iter().any(|ranked| ranked.origin.is_some()) {
            ranked = sorted_by_labels(ranked, Ranked::stored_labels, budget)?;
            let branches = ranked.chunk_by_mut(|a, b| a.stored_labels() == b.stored_labels());
            branches.for_each(|branches| branches.sort_by(|a, b| a.origin.cmp(&b.origin)));
        }
        let mut series = Vec::from_iter(ranked.into_iter().map(|ranked| ranked.series));
        if task.is_traced {
            series = merge_equal(series, budget)?;
        }
        // For `quantile`, this only checks the parameter.
        let (vector, has_tie) = match self.selection() {
            Some(selection) => selection.eval_candidates(series, result.count, notes, budget)?,
            None => (Vector::from(series), false),
        };
        let vector = match (result.groups.take(), self.param) {
            (Some(groups), Some(quantile)) => groups.finish_quantiles(quantile, notes).into(),
            (Some(groups), None) => groups.finish(notes).into(),
            (None, _) => vector,
        };
        let value = match &node.op {
            Op::Absent { labels, .. } => call::absent(&vector.series, labels, node.grid.len()),
            Op::RangeCall { range, .. } if self.is_absent => {
                call::absent(&vector.series, &range.absent, node.grid.len())
            }
            _ => Value::Vector(vector),
        };
        Ok((value, has_tie))
    }
}

/// The sink of a running chain.
pub(super) struct Collector<'a> {
    pub result: ChainResult,
    reducer: Reducer<'a>,
    part: Option<(KeyLabels, Part)>,
    /// Of the next series; `None` if the order does not matter.
    origin: Option<Origin>,
    /// Whether the sink, like an undivided `sum`, removes the name of a series that is marked for that.
    applies_marks: bool,
    next_pruning: usize,
    signature: String,
}

impl<'a> Collector<'a> {
    pub(super) fn new(work: &'a Work<'_>, task: &'a Task) -> Result<Self, Error> {
        let (division, reducer) = (work.division, work.reducer(task)?);
        let is_plain = matches!(division.plan.node(task.root).op, Op::Aggregate { param: None, .. });
        let part = task.part.filter(|(_, part)| *part != Part::ALL);
        Ok(Self {
            result: reducer.empty(),
            part: part.map(|(consumer, part)| part_keys(division, consumer).map(|keys| (keys, part))).transpose()?,
            origin: division
                .is_ordered(&division.chains[&task.root])
                .then(|| Origin { labels: Default::default(), branch: 0 }),
            applies_marks: is_plain && !work.engine.options().delayed_name_removal,
            next_pruning: if reducer.param.is_some() { MAX_HEAP_ORDER_SERIES as usize } else { usize::MAX },
            signature: String::new(),
            reducer,
        })
    }

    fn add(&mut self, series: &mut Series, mut pending: Removal, budget: &mut Budget) -> Result<(), Error> {
        self.origin.iter_mut().for_each(|origin| origin.branch += 1);
        if let Some(groups) = &mut self.result.groups {
            let is_marked = self.applies_marks && std::mem::take(&mut series.dropped);
            let is_nameless = pending.is_nameless(series) || is_marked;
            return groups.add(series, self.origin.as_ref(), is_nameless, budget);
        }
        pending.apply(series);
        budget.count_absent(&series.column)?;
        let series = Series {
            labels: series.labels.clone(),
            dropped: series.dropped,
            column: std::mem::take(&mut series.column),
        };
        let ranked = Ranked { origin: self.origin.clone(), series };
        budget.hold(ranked.series.column.samples(), ranked.bytes())?;
        self.result.series.push(ranked);
        self.result.count += 1;
        if self.result.series.len() > self.next_pruning {
            let size =
                |all: &[Ranked]| all.iter().fold((0, 0), |(n, b), r| (n + r.series.column.samples(), b + r.bytes()));
            let before = size(&self.result.series);
            self.reducer.prune(&mut self.result);
            let after = size(&self.result.series);
            budget.release(before.0 - after.0, before.1 - after.1);
            self.next_pruning = PRUNING_INTERVAL + 2 * self.result.series.len();
        }
        Ok(())
    }
}

impl Receiver for Collector<'_> {
    fn begin(&mut self, stored: &Series) {
        self.origin.iter_mut().for_each(|origin| *origin = Origin { labels: stored.labels.clone(), branch: 0 });
    }

    fn push(&mut self, series: &mut Series, mut pending: Removal, budget: &mut Budget) -> Result<(), Error> {
        if let Some((keys, part)) = &self.part {
            pending.write_key(&mut self.signature, keys, series);
            if !part.has(&self.signature) {
                return Ok(());
            }
        }
        let Some(label) = &self.reducer.value_label else { return self.add(series, pending, budget) };
        pending.apply(series);
        let (steps, input) = (series.column.values.len(), std::slice::from_ref(&*series));
        let by_value = budget.briefly(|budget| count_values(input, label, &self.reducer.keys, steps, budget))?;
        by_value.into_iter().try_for_each(|mut series| self.add(&mut series, Removal::Nothing, budget))
    }
}
