//! Evaluates what lies outside the chains of a plan, and has a scheduler evaluate the chains.
//!
//! *Flow:*
//! 1. A small query sends all chains with constant arguments at once, which mostly is its only round trip.
//! 2. Nodes follow their inputs, and the smaller operand of a join comes first, so that it can narrow the other.
//! 3. A chain whose side or operand does not fit runs once for each part of it (`rounds`).
//!
//! *Invariants:* annotations are merged in plan order, whatever the order of evaluation.
//!
//! *Not here:* the work of a piece (`piece`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::duplicates::{Conflict, Loss};
use super::link::VOID;
use super::output::{ChainResult, Tally};
use super::rounds::{CutSide, Operand, Prepared};
use super::side::{Part, SideIndex, common_matchers};
use super::{Scheduler, Task, Work};
use crate::annotations::Annotations;
use crate::ast::Cardinality;
use crate::exec::column::{Series, Value};
use crate::exec::control::{CancelToken, Meter};
use crate::exec::error::Error;
use crate::exec::estimate::overlaps;
use crate::exec::evaluate::Evaluation;
use crate::exec::result::QueryResult;
use crate::exec::{Engine, Times};
use crate::plan::division::{Chain, Division, Lookup, Sink, Supply};
use crate::plan::{NodeId, Op};

pub(super) type Tallies = BTreeMap<NodeId, Tally>;

pub(super) struct Coordinator<'a> {
    engine: &'a Engine,
    pub division: &'a Division,
    pub scheduler: &'a mut dyn Scheduler,
    pub cancel: &'a CancelToken,
    pub meter: Option<Arc<dyn Meter>>,
    pub evaluation: Evaluation<'a>,
    is_done: Vec<bool>,
    tallies: Tallies,
}

impl Engine {
    /// Like [`Engine::evaluate`]. `division` comes from [`Engine::divide`].
    pub fn evaluate_divided(
        &self,
        division: &Division,
        scheduler: &mut dyn Scheduler,
        times: Times,
        cancel: &CancelToken,
        meter: Option<Arc<dyn Meter>>,
    ) -> Result<QueryResult, Error> {
        let plan = &division.plan;
        let (evaluation, is_done) =
            (self.begin_without_series(plan, cancel, meter.clone()), vec![false; plan.nodes.len()]);
        let tallies = Tallies::new();
        let mut coordinator =
            Coordinator { engine: self, division, scheduler, cancel, meter, evaluation, is_done, tallies };
        if division.sizes.is_none() {
            coordinator.evaluate_independent_chains()?;
        }
        coordinator.evaluate(plan.root)?;
        let Coordinator { mut evaluation, tallies, .. } = coordinator;
        // As in an undivided query, a request counts its series once.
        let mut series_read = vec![0; plan.requests.len()];
        for (node, tally) in tallies {
            let budget = &mut evaluation.budget;
            if let Some((request, read)) = plan.node(node).op.request().zip(tally.cost.read) {
                series_read[request] = read.series.max(series_read[request]);
                budget.samples_read = budget.samples_read.saturating_add(read.samples);
            }
            budget.peak_samples = budget.peak_samples.max(tally.peak_samples as usize);
            budget.counts.iter_mut().for_each(|counts| counts.add_columns(&tally.counts));
            evaluation.notes.merge(tally.notes);
        }
        let value = evaluation.take(plan.root)?;
        self.finish(evaluation, value, times, series_read.into_iter().fold(0, u64::saturating_add))
    }
}

impl<'a> Coordinator<'a> {
    pub(super) fn work(&self, tasks: Vec<Task>) -> Work<'a> {
        Work { engine: self.engine, division: self.division, tasks }
    }

    fn evaluate_independent_chains(&mut self) -> Result<(), Error> {
        let (division, mut all) = (self.division, Vec::new());
        let is_constant = |id: &NodeId| division.chains.range(division.subtree(*id)).next().is_none();
        for root in division.chains.keys() {
            let arguments = division.arguments(*root);
            if !self.is_done[root.0 as usize] && arguments.iter().all(is_constant) {
                // A reused aggregation in an argument is evaluated on its own.
                arguments.into_iter().try_for_each(|id| self.evaluate(id))?;
                all.push(*root);
            }
        }
        all.retain(|root| !self.is_done[root.0 as usize]);
        let all = all.into_iter().map(|root| self.prepare(root)).collect::<Result<Vec<_>, _>>()?;
        let work = self.work(all.iter().map(|prepared| prepared.task.clone()).collect());
        let results = self.scheduler.run(&work)?;
        all.into_iter().zip(results.0).try_for_each(|(prepared, result)| self.store_chain(prepared, Some(result)))
    }

    fn evaluate(&mut self, root: NodeId) -> Result<(), Error> {
        let (division, mut stack) = (self.division, vec![(root, false)]);
        while let Some((id, has_inputs)) = stack.pop() {
            let node = division.plan.node(id);
            if self.is_done[id.0 as usize] {
                continue;
            }
            if !has_inputs {
                stack.push((id, true));
                let inputs = stack.len();
                node.op.inputs(|input, _| stack.push((input, false)));
                stack[inputs..].sort_by_key(|(input, _)| std::cmp::Reverse((division.rank(*input), *input)));
                continue;
            }
            self.is_done[id.0 as usize] = true;
            if division.is_inner(id) {
                continue;
            }
            if division.chains.contains_key(&id) {
                let prepared = self.prepare(id)?;
                self.store_chain(prepared, None)?;
            } else if !node.streamed {
                self.evaluation.eval_and_store(id)?;
                let mut notes = std::mem::take(&mut self.evaluation.notes);
                if let Op::Same(original) = node.op {
                    let distance = i64::from(node.span.start) - i64::from(division.plan.span(original).start);
                    let earlier = self.tallies.range(division.subtree(original));
                    earlier.for_each(|(_, tally)| notes.merge(tally.notes.moved(distance)));
                }
                self.note(id, notes);
            }
        }
        Ok(())
    }

    fn note(&mut self, id: NodeId, notes: Annotations) {
        if !notes.is_empty() {
            self.tallies.entry(id).or_default().notes.merge(notes);
        }
    }

    /// Consumes the arguments and the sent sides of a chain.
    fn prepare(&mut self, root: NodeId) -> Result<Prepared, Error> {
        let (division, chain) = (self.division, &self.division.chains[&root]);
        let (is_traced, (narrowing, arguments, sides)) = (expects_mixed_loss(division, chain), Default::default());
        let task = Task { root, is_traced, narrowing, arguments, sides, part: None };
        let mut prepared = Prepared { task, is_needless: false, cut_sides: Vec::new(), operands: Vec::new() };
        if division.sizes.is_some() && chain.cut.is_none() {
            self.narrow(chain, &mut prepared);
        }
        // Inner chains come first, because the values that this one consumes may narrow them.
        for (&join, side) in &chain.sides {
            if let Supply::InParts(estimated_parts) = side.supply {
                prepared.cut_sides.push(CutSide { join, estimated_parts, side: self.prepare(side.root)? });
            }
        }
        let operands = chain.cut.as_ref().map_or(&[][..], |cut| &cut.operands);
        for &id in operands.iter().filter(|id| division.is_inner(**id)) {
            prepared.operands.push((id, Operand::Chain(Box::new(self.prepare(id)?))));
        }
        for id in division.arguments(root) {
            match operands.contains(&id) {
                true => prepared.operands.push((id, Operand::Held(self.evaluation.vector(id)?.series))),
                false => drop(prepared.task.arguments.insert(id, self.evaluation.take(id)?)),
            }
        }
        for (&join, side) in chain.sides.iter().filter(|(_, side)| side.supply == Supply::Sent) {
            let series = self.evaluation.vector(side.root)?.series;
            self.evaluation.budget.release(0, series.iter().map(Series::bytes).sum());
            prepared.task.sides.insert(join, self.index(join, series, Part::ALL)?);
        }
        Ok(prepared)
    }

    fn narrow(&self, chain: &Chain, prepared: &mut Prepared) {
        for narrowing in self.division.narrowings(chain) {
            if let Some(Value::Vector(other)) = self.evaluation.peek(narrowing.by) {
                prepared.is_needless |= other.series.is_empty();
                prepared.task.narrowing.extend(common_matchers(&other.series, |name| narrowing.applies_to(name)));
            }
        }
    }

    fn lookup(&self, join: NodeId) -> Result<Lookup<'a>, Error> {
        self.division.plan.node(join).op.lookup().ok_or_else(|| Error::query("BUG: a side has no join"))
    }

    /// Builds a side, and charges it.
    pub(super) fn index(&mut self, id: NodeId, mut series: Vec<Series>, part: Part) -> Result<Arc<SideIndex>, Error> {
        let (plan, lookup) = (&self.division.plan, self.lookup(id)?);
        let estimated = if lookup.op.is_set() { 0 } else { self.evaluation.estimates.steps(plan, lookup.one) };
        if overlaps::separate_one(lookup.matching, (&mut series, estimated), &self.evaluation.budget)? {
            self.tallies.entry(id).or_default().notes.warning(plan.span(id), overlaps::WARNING);
            self.evaluation.entangled = true;
        }
        let index = SideIndex::of(series, &lookup, part, &self.evaluation.budget)?;
        self.evaluation.budget.hold(0, index.bytes)?;
        Ok(Arc::new(index))
    }

    fn store_chain(&mut self, mut prepared: Prepared, result: Option<ChainResult>) -> Result<(), Error> {
        let (root, (value, tallies)) = (prepared.task.root, self.value_of(&mut prepared, result)?);
        if let Some(recorder) = &self.evaluation.recorder {
            tallies.iter().for_each(|(node, tally)| recorder.add(*node, &tally.cost));
            // Signatures stand for more series.
            if !matches!(self.division.chains[&root].sink, Sink::Signatures(_)) {
                recorder.record_value(root, recorder.start(), 0, &value);
            }
        }
        tallies.into_iter().for_each(|(node, tally)| self.tallies.entry(node).or_default().merge(tally));
        self.is_done[root.0 as usize] = true;
        self.evaluation.store(root, value)
    }

    /// Evaluates a chain, unless there is a `result` that is not void. Leaves nothing charged.
    pub(super) fn value_of(
        &mut self,
        prepared: &mut Prepared,
        result: Option<ChainResult>,
    ) -> Result<(Value, Tallies), Error> {
        let mut result = result.map_or_else(|| self.run(prepared), Ok)?;
        if result.is_void(&prepared.task) && result.metrics != Loss::Mixed {
            drop(result);
            prepared.task.is_traced = true;
            result = self.run(prepared)?;
        }
        if result.is_void(&prepared.task) {
            return Err(VOID);
        }
        result.tallies.iter_mut().try_for_each(|(node, tally)| self.check_duplicates(*node, tally))?;
        let work = self.work(Vec::new());
        let (value, has_tie) = self.evaluation.budget.briefly(|budget| {
            budget.hold(0, result.bytes())?;
            work.reducer(&prepared.task)?.finish(&mut result, &prepared.task, budget)
        })?;
        self.evaluation.entangled |= has_tie;
        Ok((value, result.tallies))
    }

    /// Consumes the loss and the claims of a node.
    fn check_duplicates(&mut self, id: NodeId, tally: &mut Tally) -> Result<(), Error> {
        // Over another range, series of different metrics might collide.
        self.evaluation.entangled |= std::mem::take(&mut tally.loss) == Loss::Mixed && tally.removes_names;
        let [matches, labels] = [&mut tally.matches, &mut tally.labels].map(|all| std::mem::take(all).into_conflict());
        match (matches, labels) {
            (None, None) => Ok(()),
            // These engines resolve some duplicates.
            _ if self.engine.keeps_order() => Err(VOID),
            (None, Some(Conflict::Labels)) => Err(VOID),
            (None, Some(Conflict::Step)) => Err(Error::same_labels()),
            (Some(_), _) => Err(self.evaluation.join(id, &self.lookup(id)?).multiple_matches()),
        }
    }
}

/// Whether a chain is traced from the start. A one-to-one join `on` labels must be, because it loses all others.
fn expects_mixed_loss(division: &Division, chain: &Chain) -> bool {
    chain.nodes.iter().any(|id| {
        let op = &division.plan.node(*id).op;
        let is_one_to_one = |join: Lookup<'_>| {
            join.matching.on && !join.op.is_set() && join.matching.cardinality == Cardinality::OneToOne
        };
        op.lookup().is_some_and(is_one_to_one)
            || division.relabeling(*id).is_some_and(|names| names[1..].contains(&names[0]))
            || (matches!(op, Op::RangeCall { .. }) && division.metric(chain).is_none())
    })
}
