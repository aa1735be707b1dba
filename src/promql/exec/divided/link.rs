//! Passes one series through the links of a chain.
//!
//! *Invariants:* a link computes with the code of the undivided operator.
//!
//! *Not here:* reading the leaf (`piece`), joins (`probe`), sinks (`output`).

use std::collections::BTreeMap;
use std::iter::once;
use std::sync::Arc;

use super::duplicates::{Loss, push_overwritten, write_reserved};
use super::output::Tally;
use super::probe::Probe;
use super::side::SideIndex;
use crate::exec::calls::relabel::Relabeling;
use crate::exec::column::{Series, Value, Vector};
use crate::exec::control::Budget;
use crate::exec::counts::SampleCounts;
use crate::exec::error::Error;
use crate::exec::evaluate::Evaluation;
use crate::exec::labels::{KeyLabels, drop_name, drop_reserved, is_reserved};
use crate::exec::profile::Recorder;
use crate::exec::stage::Stage;
use crate::exec::work::{InputSeries, NameRemoval, Worker};
use crate::plan::division::{Chain, Division};
use crate::plan::{NodeId, Op};

/// Ends a piece whose result is void.
pub(super) const VOID: Error = Error::NotMergeable("series of different pieces may have the same labels");

/// The labels that an operation removes. Most series are filtered or aggregated, so removal is *pending* until an
/// operation needs the labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Removal {
    Nothing,
    Name,
    /// Name, type and unit.
    Reserved,
}

impl Removal {
    pub(super) fn apply(&mut self, series: &mut Series) {
        match std::mem::replace(self, Self::Nothing) {
            Self::Nothing => {}
            Self::Name => series.labels = drop_name(&series.labels),
            Self::Reserved => series.labels = drop_reserved(&series.labels),
        }
    }

    /// Returns whether a key must leave out the reserved labels, and applies any other removal.
    pub(super) fn is_nameless(&mut self, series: &mut Series) -> bool {
        if *self == Self::Name {
            self.apply(series);
        }
        *self == Self::Reserved
    }

    pub(super) fn write_key(&mut self, out: &mut String, keys: &KeyLabels, series: &mut Series) {
        let is_nameless = self.is_nameless(series);
        keys.write(out, &series.labels, is_nameless);
    }
}

enum Action<'a> {
    /// A pipeline has computed the series.
    Leaf,
    Stage(Stage),
    Subquery(Box<Worker>),
    Repeat(usize),
    Relabel(Box<Relabeling>),
    Join(Box<Probe<'a>>),
}

/// The steps for which a series of a traced chain claims its labels.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Claimed {
    /// The link cannot make two series equal.
    Never,
    OwnSteps,
    /// Later operations would notice that series which take turns have not been merged.
    Exclusively,
    /// Range functions reject equal labels at any steps.
    AllSteps,
}

pub(super) struct Link<'a> {
    pub node: NodeId,
    pub tally: Tally,
    pub counts: Option<Box<SampleCounts>>,
    action: Action<'a>,
    removal: Removal,
    claimed: Claimed,
}

/// What the links of a chain share.
pub(super) struct Passage<'p> {
    pub is_traced: bool,
    pub removal: NameRemoval,
    pub recorder: Option<Arc<Recorder>>,
    pub buffer: String,
    pub sink: &'p mut dyn Receiver,
}

pub(super) trait Receiver {
    /// Announces the stored series from which the next series stem.
    fn begin(&mut self, _stored: &Series) {}

    fn push(&mut self, series: &mut Series, pending: Removal, budget: &mut Budget) -> Result<(), Error>;
}

/// What it takes to build the links of a chain.
pub(super) struct LinkInputs<'i> {
    pub division: &'i Division,
    pub chain: &'i Chain,
    pub sides: &'i BTreeMap<NodeId, Arc<SideIndex>>,
    pub is_traced: bool,
    pub leaf_drops_names: bool,
}

impl<'a> Evaluation<'a> {
    /// Consumes the arguments of the links. The first one stands for the leaf.
    pub(super) fn links(&mut self, inputs: &LinkInputs<'_>) -> Result<Vec<Link<'a>>, Error> {
        let (plan, nodes, mut links) = (self.plan, &inputs.chain.nodes, Vec::new());
        let is_range_call = |id: &NodeId| matches!(plan.node(*id).op, Op::RangeCall { .. });
        let mut removed = Removal::Nothing;
        for (at, &node) in nodes.iter().enumerate() {
            let action = if at == 0 { Action::Leaf } else { self.action(node, nodes[at - 1], inputs)? };
            let mut removal = match &action {
                Action::Leaf if inputs.leaf_drops_names => Removal::Reserved,
                Action::Stage(stage) if stage.keeps_metadata() => Removal::Name,
                Action::Stage(stage) if stage.drops_name() => Removal::Reserved,
                Action::Subquery(worker) if worker.leaf.drops_names() => Removal::Reserved,
                _ => Removal::Nothing,
            };
            let (is_at_once, join) = (self.removal == NameRemoval::AtOnce, plan.node(node).op.lookup());
            if is_at_once && removal <= removed {
                removal = Removal::Nothing;
            }
            let sets_name = matches!(&action, Action::Relabel(function) if is_reserved(function.target()))
                || join.iter().flat_map(|join| &join.matching.include).any(|name| is_reserved(name));
            removed = if sets_name { Removal::Nothing } else { removed.max(removal) };
            let loses_labels = (is_at_once && removal != Removal::Nothing)
                || matches!(action, Action::Relabel(_))
                || join.is_some_and(|join| !join.op.is_set());
            let needs_merging = inputs.division.is_ordered(inputs.chain) || nodes[at + 1..].iter().any(is_range_call);
            let claimed = match () {
                () if !(inputs.is_traced && loses_labels) => Claimed::Never,
                () if is_range_call(&node) => Claimed::AllSteps,
                () if needs_merging && plan.node(node).grid.len() > 1 => Claimed::Exclusively,
                () => Claimed::OwnSteps,
            };
            let counts = self.budget.counts.as_ref().filter(|_| at == 0 || is_range_call(&node)).cloned();
            links.push(Link { node, tally: Tally::default(), counts, action, removal, claimed });
        }
        Ok(links)
    }

    fn action(&mut self, id: NodeId, input: NodeId, inputs: &LinkInputs<'_>) -> Result<Action<'a>, Error> {
        let node = self.plan.node(id);
        if let Some(lookup) = node.op.lookup() {
            let side = inputs.sides.get(&id).ok_or_else(|| Error::query("BUG: a join has no side"))?;
            return Ok(Action::Join(Box::new(Probe::new(self.join(id, &lookup), Arc::clone(side), inputs.is_traced))));
        }
        Ok(match &node.op {
            Op::Repeat(_) => Action::Repeat(node.grid.len()),
            Op::RangeCall { .. } => {
                self.lend(input, Value::Vector(Vector::default()));
                let mut pipeline = self.pipeline(id)?.0.with_probe(None);
                pipeline.delay_removal();
                Action::Subquery(Box::new(pipeline.into_worker()))
            }
            Op::Call { function, args } if node.op.streams().is_none() => {
                let texts = args[1..].iter().map(|arg| self.take(*arg)).collect::<Result<Vec<_>, _>>()?;
                Action::Relabel(Box::new(Relabeling::new(*function, &texts)?))
            }
            _ => Action::Stage(self.stage(id)?),
        })
    }
}

impl Passage<'_> {
    pub(super) fn pass(
        &mut self,
        links: &mut [Link<'_>],
        series: &mut Series,
        mut pending: Removal,
        budget: &mut Budget,
    ) -> Result<(), Error> {
        let Some((link, rest)) = links.split_first_mut() else { return self.sink.push(series, pending, budget) };
        // The pipeline measures the leaf.
        let mark = self.recorder.as_ref().filter(|_| !matches!(link.action, Action::Leaf)).map(|r| r.start());
        let claimed_bytes = link.tally.claim_bytes();
        let mut others = link.apply(series, &mut pending, &mut self.buffer)?;
        if let Some((recorder, mark)) = self.recorder.as_ref().zip(mark) {
            once(&*series).chain(&others).for_each(|series| recorder.record_series(link.node, mark, 0, series));
        }
        for series in once(series).chain(&mut others).filter(|series| !series.column.is_empty()) {
            if link.removal != Removal::Nothing && self.removal == NameRemoval::Delayed {
                series.dropped = true;
            } else if link.removal != Removal::Nothing {
                write_reserved(&mut self.buffer, &series.labels);
                link.tally.loss.add(&self.buffer);
                link.tally.removes_names = true;
                pending = pending.max(link.removal);
            }
            link.claim(series, &mut pending);
            self.pass(rest, series, pending, budget)?;
        }
        match self.is_traced {
            true => budget.hold(0, link.tally.claim_bytes() - claimed_bytes),
            false if link.tally.loss == Loss::Mixed => Err(VOID),
            false => Ok(()),
        }
    }
}

impl Link<'_> {
    /// Changes `series`. Only a join can return further ones.
    fn apply(&mut self, series: &mut Series, pending: &mut Removal, lost: &mut String) -> Result<Vec<Series>, Error> {
        match &mut self.action {
            Action::Leaf => series.dropped = false,
            Action::Stage(stage) => stage.apply(series, &mut self.tally.notes),
            Action::Repeat(steps) => series.column.repeat(*steps),
            Action::Join(probe) => return probe.apply(series, pending, &mut self.tally),
            Action::Subquery(worker) => {
                pending.apply(series);
                let dropped = series.dropped;
                let input =
                    Series { labels: series.labels.clone(), dropped, column: std::mem::take(&mut series.column) };
                worker.column(InputSeries::Made(input), series, &mut self.tally.notes).1?;
                self.counts.iter_mut().for_each(|counts| worker.count(series, counts));
                series.dropped = dropped;
            }
            Action::Relabel(function) => {
                pending.apply(series);
                let before = series.labels.clone();
                function.apply(series)?;
                lost.clear();
                push_overwritten(lost, function.target(), &before, &series.labels);
                self.tally.loss.add(lost);
            }
        }
        Ok(Vec::new())
    }

    fn claim(&mut self, series: &mut Series, pending: &mut Removal) {
        if self.claimed == Claimed::Never {
            return;
        }
        pending.apply(series);
        let (column, is_all) = (&series.column, self.claimed == Claimed::AllSteps);
        let steps = (0..column.values.len()).filter(|step| is_all || column.has(*step));
        self.tally.labels.add(series.labels.canonical(), steps, self.claimed == Claimed::Exclusively);
    }
}
