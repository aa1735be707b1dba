//! Runs a chain in *rounds*, one for each part of a side or of the operands of a cut, and merges the results.
//!
//! *Invariants:* one part is held at a time. Only the first round's reads and annotations count, so later rounds may
//! leave out the stored series of other parts.
//!
//! *Not here:* what is cut (`plan::division`), choosing the number of parts (`query::pieces::attempts`).

use super::Task;
use super::coordinator::{Coordinator, Tallies};
use super::output::{ChainResult, part_keys};
use super::side::Part;
use crate::exec::column::{Series, Value};
use crate::exec::error::Error;
use crate::plan::NodeId;

/// A task whose sides and operands in parts are still to be evaluated.
pub(super) struct Prepared {
    pub task: Task,
    /// The other operand of a join is empty, so no series needs to be read.
    pub is_needless: bool,
    pub cut_sides: Vec<CutSide>,
    /// Those of the leaf, if the chain is cut.
    pub operands: Vec<(NodeId, Operand)>,
}

pub(super) struct CutSide {
    pub join: NodeId,
    pub estimated_parts: u32,
    pub side: Prepared,
}

pub(super) enum Operand {
    Chain(Box<Prepared>),
    Held(Vec<Series>),
}

/// Where the series of a chain come from.
enum Input<'p> {
    Nothing,
    Storage,
    Operands(&'p mut [(NodeId, Operand)]),
}

impl Coordinator<'_> {
    /// Runs a chain over all series.
    pub(super) fn run(&mut self, prepared: &mut Prepared) -> Result<ChainResult, Error> {
        let mut input = match &mut prepared.operands[..] {
            [] if prepared.is_needless => Input::Nothing,
            [] => Input::Storage,
            operands => Input::Operands(operands),
        };
        self.run_sides(&prepared.task, &mut prepared.cut_sides, &mut input)
    }

    fn parts(&self, estimated: u32) -> impl Iterator<Item = Part> + use<> {
        let factor = self.division.sizes.as_ref().map_or(0, |sizes| sizes.part_factor);
        let count = (estimated * factor).max(1);
        (0..count).map(move |index| Part { index, count })
    }

    /// The series of an inner chain that belong to a part of its consumer.
    fn part_of(&mut self, inner: &mut Prepared, consumer: NodeId, part: Part) -> Result<(Vec<Series>, Tallies), Error> {
        inner.task.part = Some((consumer, part));
        match self.value_of(inner, None)? {
            (Value::Vector(vector), tallies) => Ok((vector.series, tallies)),
            _ => Err(Error::query("BUG: operand is not an instant vector")),
        }
    }

    /// Runs `task` for each combination of parts of `cut_sides`.
    fn run_sides(
        &mut self,
        task: &Task,
        cut_sides: &mut [CutSide],
        input: &mut Input<'_>,
    ) -> Result<ChainResult, Error> {
        let work = self.work(vec![task.clone()]);
        let Some((cut, earlier)) = cut_sides.split_last_mut() else {
            let results = match input {
                // Without series, invalid arguments are still an error.
                Input::Nothing => work.evaluate(Vec::new(), self.cancel, None),
                Input::Storage => self.scheduler.run(&work),
                Input::Operands(operands) => return self.run_cut(task, operands),
            };
            return results?.0.pop().ok_or_else(|| Error::query("BUG: a task has no result"));
        };
        let reducer = work.reducer(task)?;
        let (mut all, start) = (reducer.empty(), self.evaluation.budget.checkpoint());
        for part in self.parts(cut.estimated_parts) {
            self.evaluation.budget.hold(0, all.bytes())?;
            let (side, mut side_tallies) = self.part_of(&mut cut.side, cut.join, part)?;
            let (side, mut task) = (self.index(cut.join, side, part)?, task.clone());
            let limit = self.division.sizes.as_ref().map_or(0, |sizes| sizes.side_bytes.saturating_mul(2)) as usize;
            if part == Part::ALL && side.bytes > limit {
                return Err(Error::TooManyBytes { limit });
            }
            task.sides.insert(cut.join, side);
            let mut result = self.run_sides(&task, earlier, input)?;
            result.tallies.append(&mut side_tallies);
            if part.index > 0 && !result.is_void(&task) {
                // Every round repeats the work below the join.
                let below = self.division.subtree(cut.join);
                result.tallies.retain(|node, _| *node == cut.join || !below.contains(node));
            }
            reducer.merge(&mut all, result);
            self.evaluation.budget.restore(&start)?;
            if all.is_void(&task) {
                break;
            }
        }
        Ok(all)
    }

    /// Runs `task` over the results of its leaf for each part of the `operands`.
    fn run_cut(&mut self, task: &Task, operands: &mut [(NodeId, Operand)]) -> Result<ChainResult, Error> {
        let (division, work) = (self.division, self.work(vec![task.clone()]));
        let chain = &division.chains[&task.root];
        let shares_parts = |consumer| division.key_of(consumer).is_some_and(|key| division.shares_parts(&key, chain));
        let parts: Vec<Part> = match task.part {
            Some((consumer, part)) if shares_parts(consumer) => vec![part],
            _ => self.parts(chain.cut.as_ref().map_or(1, |cut| cut.estimated_parts)).collect(),
        };
        let reducer = work.reducer(task)?;
        let (mut all, start) = (reducer.empty(), self.evaluation.budget.checkpoint());
        for (round, part) in parts.into_iter().enumerate() {
            self.evaluation.budget.hold(0, all.bytes())?;
            let (values, mut tallies) = self.part_of_operands(chain.nodes[0], operands, part)?;
            let mut result = work.evaluate_cut(task, values, self.cancel, self.meter.clone())?;
            if round == 0 {
                result.tallies.append(&mut tallies);
            }
            reducer.merge(&mut all, result);
            self.evaluation.budget.restore(&start)?;
            if all.is_void(task) {
                break;
            }
        }
        Ok(all)
    }

    /// Returns the value of each operand, and leaves nothing charged.
    fn part_of_operands(
        &mut self,
        leaf: NodeId,
        operands: &mut [(NodeId, Operand)],
        part: Part,
    ) -> Result<(Vec<(NodeId, Value)>, Tallies), Error> {
        let (keys, start) = (part_keys(self.division, leaf)?, self.evaluation.budget.checkpoint());
        let (mut values, mut tallies, mut key) = (Vec::new(), Tallies::new(), String::new());
        for (id, operand) in operands {
            let series = match operand {
                Operand::Chain(inner) => {
                    let (series, mut below) = self.part_of(inner, leaf, part)?;
                    tallies.append(&mut below);
                    series
                }
                Operand::Held(all) => {
                    let in_part = all.iter().filter(|series| {
                        keys.write(&mut key, &series.labels, false);
                        part.has(&key)
                    });
                    in_part.cloned().collect()
                }
            };
            self.evaluation.budget.hold(0, series.iter().map(Series::bytes).sum())?;
            values.push((*id, Value::Vector(series.into())));
        }
        self.evaluation.budget.restore(&start)?;
        Ok((values, tallies))
    }
}
