//! Evaluates tasks over the series of one piece.
//!
//! *Invariants:* series may come in any order, and in batches. One is computed at a time, so a piece holds only what it
//! has selected, its local sides and its result.
//!
//! *Not here:* selecting the series (`query::pieces`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::duplicates::{Loss, write_reserved};
use super::link::{Link, LinkInputs, Passage, Receiver, Removal, VOID};
use super::output::{ChainResult, Collector, Results, Tally, part_keys, signature_keys};
use super::side::{Part, PartFilter, SideIndex};
use super::{Task, Work};
use crate::batches::{NextBatch, SelectKind, Selected};
use crate::exec::column::{Series, Value};
use crate::exec::control::{Budget, CancelToken, Meter};
use crate::exec::error::Error;
use crate::exec::evaluate::Evaluation;
use crate::exec::labels::{KeyLabels, TYPE_LABEL, UNIT_LABEL};
use crate::exec::pipeline::pass::Stop;
use crate::exec::profile::Amount;
use crate::exec::stream::stored_input;
use crate::operator::AggregateOp as A;
use crate::plan::division::Supply;
use crate::plan::{NodeId, Op, SelectorOutput};
use crate::source::{SelectRequest, SelectedSeries};
use metrolith_model::{Labels, METRIC_NAME, Matcher};

/// A selection that a piece needs.
#[derive(Clone)]
pub struct Read<'a> {
    pub request: &'a SelectRequest,
    /// Series that fail one of these matchers may be left out.
    pub narrowing: &'a [Matcher],
    pub kind: SelectKind,
    /// If set, other labels may be left out, even if series then look the same.
    pub labels: Option<Vec<&'a str>>,
    /// Series that fail this filter may be left out.
    pub part: Option<PartFilter>,
}

impl<'a> Read<'a> {
    pub fn whole(request: &'a SelectRequest, kind: SelectKind) -> Self {
        Self { request, narrowing: &[], kind, labels: None, part: None }
    }
}

impl Work<'_> {
    /// The indexes of the plan's requests that are read.
    pub fn requests(&self) -> impl Iterator<Item = usize> {
        let leaves = self.tasks.iter().flat_map(|task| self.division.leaves(task.root));
        leaves.filter_map(|leaf| self.division.plan.node(leaf).op.request())
    }

    pub fn reads(&self) -> Vec<Read<'_>> {
        self.reads_of_leaves().0
    }

    /// Also returns the index of each leaf's read. Leaves with equal selectors share one, so they see the same writes.
    fn reads_of_leaves(&self) -> (Vec<Read<'_>>, Vec<usize>) {
        let (plan, mut reads, mut indexes, mut known) = (&self.division.plan, Vec::new(), Vec::new(), HashMap::new());
        let (hours, estimated) = (self.engine.hours_requests(plan), self.engine.estimate_requests(plan));
        for task in &self.tasks {
            let mut labels = self.division.needed_labels(task.root).filter(|_| !task.is_traced);
            let is_unlabelled = labels.as_ref().is_some_and(Vec::is_empty) && self.is_plain_count(task.root);
            labels
                .iter_mut()
                .filter(|_| !is_unlabelled)
                .for_each(|all| all.extend([METRIC_NAME, TYPE_LABEL, UNIT_LABEL]));
            for number in self.division.leaves(task.root).into_iter().filter_map(|leaf| plan.node(leaf).op.request()) {
                let kind = hours.get(number).copied().flatten().map_or(SelectKind::Unsorted, SelectKind::Hours);
                let kind = estimated.get(&number).copied().map_or(kind, SelectKind::Estimated);
                let at = *known.entry((number, &task.narrowing)).or_insert(reads.len());
                if at == reads.len() {
                    reads.push(Read {
                        request: &plan.requests[number],
                        narrowing: &task.narrowing,
                        kind,
                        labels: Some(Vec::new()),
                        part: self.part_filter(task),
                    });
                }
                reads[at].labels = reads[at].labels.take().zip(labels.as_ref()).map(|(mut all, more)| {
                    all.extend(more);
                    all.sort_unstable();
                    all.dedup();
                    all
                });
                indexes.push(at);
            }
        }
        (reads, indexes)
    }

    /// The first round reads all series, and so has the annotations, errors and counts of them all.
    fn part_filter(&self, task: &Task) -> Option<PartFilter> {
        let (consumer, part) = task.part.filter(|(_, part)| part.index > 0)?;
        // The sink of the task needs the same keys, and reports their error.
        let keys = part_keys(self.division, consumer).ok()?;
        let is_safe = self.tasks.len() == 1 && self.division.keeps_labels(&self.division.chains[&task.root]);
        is_safe.then_some(PartFilter { keys, part })
    }

    /// Whether the chain neither removes a metric's name, nor can mention it in an annotation.
    fn is_plain_count(&self, root: NodeId) -> bool {
        let (Op::Absent { input, .. } | Op::Aggregate { op: A::Count | A::Group, input, .. }) =
            self.division.plan.node(root).op
        else {
            return false;
        };
        matches!(self.division.plan.node(input).op, Op::Select { pick: SelectorOutput::Value, .. })
    }

    /// `selected` holds the answers to [`Work::reads`]. Missing ones count as empty.
    pub fn evaluate(
        &self,
        mut selected: Vec<Selected<'_>>,
        cancel: &CancelToken,
        meter: Option<Arc<dyn Meter>>,
    ) -> Result<Results, Error> {
        let mut evaluation = self.engine.begin_without_series(&self.division.plan, cancel, meter);
        let (reads, indexes) = self.reads_of_leaves();
        selected.resize_with(reads.len(), Selected::default);
        let (mut selected, mut results) = (Selections { all: selected, indexes: indexes.into_iter() }, Vec::new());
        for task in &self.tasks {
            results.push(TaskRun::new(self, task, &mut evaluation).evaluate(&mut selected)?);
        }
        Ok(Results(results))
    }

    /// Evaluates the leaf of a cut chain over a part of its `operands`, and passes the results through the chain.
    pub(super) fn evaluate_cut(
        &self,
        task: &Task,
        operands: Vec<(NodeId, Value)>,
        cancel: &CancelToken,
        meter: Option<Arc<dyn Meter>>,
    ) -> Result<ChainResult, Error> {
        let mut evaluation = self.engine.begin_without_series(&self.division.plan, cancel, meter);
        let leaf = self.division.chains[&task.root].nodes[0];
        task.arguments.iter().for_each(|(id, value)| evaluation.lend(*id, value.clone()));
        operands.into_iter().try_for_each(|(id, value)| evaluation.store(id, value))?;
        evaluation.eval_and_store(leaf)?;
        let notes = std::mem::take(&mut evaluation.notes);
        let mut nothing = Selections { all: vec![Selected::default()], indexes: vec![0].into_iter() };
        let mut result = TaskRun::new(self, task, &mut evaluation).evaluate(&mut nothing)?;
        result.tallies.entry(leaf).or_default().notes.merge(notes);
        Ok(result)
    }
}

struct Selections<'s> {
    all: Vec<Selected<'s>>,
    /// Those of the remaining leaves.
    indexes: std::vec::IntoIter<usize>,
}

struct TaskRun<'r, 'a> {
    work: &'r Work<'r>,
    task: &'r Task,
    evaluation: &'r mut Evaluation<'a>,
    sides: BTreeMap<NodeId, Arc<SideIndex>>,
    metrics: Loss,
    tallies: BTreeMap<NodeId, Tally>,
}

impl<'r, 'a> TaskRun<'r, 'a> {
    fn new(work: &'r Work<'r>, task: &'r Task, evaluation: &'r mut Evaluation<'a>) -> Self {
        Self { work, task, evaluation, sides: task.sides.clone(), metrics: Loss::NoSeries, tallies: BTreeMap::new() }
    }

    fn evaluate(mut self, selected: &mut Selections<'_>) -> Result<ChainResult, Error> {
        let (work, task) = (self.work, self.task);
        for (join, side) in
            work.division.chains[&task.root].sides.iter().filter(|(_, side)| side.supply == Supply::Local)
        {
            let new_side = || {
                let (keys, index) = (signature_keys(&work.division.plan, *join)?, SideIndex::new(Part::ALL));
                Ok(LocalSide { keys, index, signature: String::new(), no_labels: Labels::empty() })
            };
            let side = self.fill(side.root, selected, new_side)?;
            self.sides.insert(*join, Arc::new(side.index));
        }
        let mut result = self.fill(task.root, selected, || Collector::new(work, task))?.result;
        self.tallies.into_iter().for_each(|(node, tally)| result.tallies.entry(node).or_default().merge(tally));
        Ok(ChainResult { metrics: self.metrics, ..result })
    }

    /// Runs the chain at `root` into a new sink, as often as storage asks for a restart.
    fn fill<R: Receiver>(
        &mut self,
        root: NodeId,
        Selections { all, indexes }: &mut Selections<'_>,
        new_sink: impl Fn() -> Result<R, Error>,
    ) -> Result<R, Error> {
        let at = indexes.next().ok_or_else(|| Error::query("BUG: a leaf has no read"))?;
        let selected = &mut all[at];
        let mut series = match indexes.as_slice().contains(&at) {
            true => selected.set.series.iter().map(SelectedSeries::fork).collect(),
            false => std::mem::take(&mut selected.set.series),
        };
        let (start, recorder) = (self.evaluation.budget.checkpoint(), self.evaluation.recorder.clone());
        let costs = recorder.as_ref().map(|recorder| recorder.costs());
        loop {
            let mut sink = new_sink()?;
            selected.batches.iter_mut().for_each(|batches| batches.rewind());
            match self.pass(root, std::mem::take(&mut series), selected, &mut sink) {
                Ok(()) => return Ok(sink),
                Err(Stop::Failed(e)) => return Err(e),
                Err(Stop::Restart) => self.evaluation.budget.restore(&start)?,
            }
            recorder.iter().zip(&costs).for_each(|(recorder, costs)| recorder.restore_amounts(costs));
        }
    }

    /// Reads `batch`, and then the batches of `selected`.
    fn pass(
        &mut self,
        root: NodeId,
        mut batch: Vec<SelectedSeries>,
        selected: &mut Selected<'_>,
        sink: &mut dyn Receiver,
    ) -> Result<(), Stop> {
        let Self { work: Work { division, .. }, task, evaluation, sides, metrics, .. } = self;
        let (chain, is_traced, has_local_sides) =
            (&division.chains[&root], task.is_traced, division.leaves(task.root).len() > 1);
        task.arguments.iter().for_each(|(id, value)| evaluation.lend(*id, value.clone()));
        let (mut pipeline, reader) = evaluation.pipeline(chain.nodes[0])?;
        // The links remove the names, so that they see the stored labels.
        pipeline.delay_removal();
        let leaf_drops_names = pipeline.drops_names();
        let mut links = evaluation.links(&LinkInputs { division, chain, sides, is_traced, leaf_drops_names })?;
        let (removal, recorder) = (evaluation.removal, evaluation.recorder.clone());
        let mut passage = Passage { is_traced, removal, recorder, buffer: String::new(), sink };
        (evaluation.notes, evaluation.budget.samples_read) = Default::default();
        selected.set.warnings.iter().for_each(|warning| evaluation.notes.storage_warning(warning.as_str()));
        let mut series_read = 0;
        while reader.is_some() || chain.cut.is_some() {
            series_read += batch.len() as u64;
            if reader.is_some() {
                pipeline.set_input(stored_input(batch));
            }
            let mark = passage.recorder.as_ref().map(|recorder| recorder.start());
            let outcome = pipeline.run(&mut evaluation.context(), |series, _, budget| {
                if has_local_sides {
                    write_reserved(&mut passage.buffer, &series.labels);
                    metrics.add(&passage.buffer);
                }
                passage.sink.begin(series);
                if *metrics == Loss::Mixed {
                    Err(VOID)
                } else {
                    passage.pass(&mut links, series, Removal::Nothing, budget)
                }
            });
            passage.recorder.iter().zip(mark).for_each(|(recorder, mark)| recorder.record_time(root, mark));
            match outcome {
                // The tallies tell the coordinator why.
                Err(Error::NotMergeable(_))
                    if *metrics == Loss::Mixed || links.iter().any(|link| link.tally.loss == Loss::Mixed) =>
                {
                    break;
                }
                outcome => outcome?,
            }
            batch = match selected.batches.as_mut().map(|batches| batches.next()).transpose().map_err(Error::Storage)? {
                Some(NextBatch::Series(set)) => {
                    set.warnings.into_iter().for_each(|warning| evaluation.notes.storage_warning(warning));
                    set.series
                }
                Some(NextBatch::Restart) => return Err(Stop::Restart),
                Some(NextBatch::End) | None => break,
            };
        }
        self.record(root, links, series_read);
        Ok(())
    }

    /// Keeps the tallies of the chain that has just run.
    fn record(&mut self, root: NodeId, mut links: Vec<Link<'_>>, series_read: u64) {
        let (chain, Self { evaluation, tallies, .. }) = (&self.work.division.chains[&root], self);
        // The pipeline has counted in the budget, which gets the leaf's zeros for the next chain.
        std::mem::swap(&mut links[0].counts, &mut evaluation.budget.counts);
        for mut link in links {
            link.tally.counts = link.counts.map_or_else(Vec::new, |counts| counts.columns());
            tallies.insert(link.node, link.tally);
        }
        if let Some(costs) = evaluation.recorder.as_ref().map(|recorder| recorder.costs()) {
            chain
                .nodes
                .iter()
                .chain([&root])
                .for_each(|id| tallies.entry(*id).or_default().cost = costs[id.0 as usize]);
        }
        let leaf = tallies.entry(chain.nodes[0]).or_default();
        (leaf.notes, leaf.peak_samples) =
            (std::mem::take(&mut evaluation.notes), evaluation.budget.peak_samples as u64);
        leaf.cost.read =
            chain.cut.is_none().then_some(Amount { series: series_read, samples: evaluation.budget.samples_read });
    }
}

/// The sink of a local side.
struct LocalSide {
    keys: KeyLabels,
    index: SideIndex,
    signature: String,
    no_labels: Labels,
}

impl Receiver for LocalSide {
    fn push(&mut self, series: &mut Series, mut pending: Removal, budget: &mut Budget) -> Result<(), Error> {
        pending.write_key(&mut self.signature, &self.keys, series);
        let kept =
            Series { labels: self.no_labels.clone(), dropped: false, column: std::mem::take(&mut series.column) };
        budget.hold(kept.column.samples(), self.index.add(&self.signature, kept))
    }
}
