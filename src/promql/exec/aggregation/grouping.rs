//! Evaluates the aggregation nodes of an undivided query.
//!
//! *Terms:* a *node* is an operation of the query plan. A *pipeline* produces the input one series at a time, and a
//! series' *rank* is its position in label order. `notes` are annotations (warnings and infos). Metric names are
//! removed *at once*, by each operator, or *delayed*, at the end of the query; `dropped` marks a series whose name is
//! still to be removed.
//!
//! *Invariants:* an aggregation without a parameter holds one input series at a time, unless their labels may collide.
//!
//! *Not here:* the accumulators (`aggregation::aggregate`), aggregations in pieces (`divided`).

use super::aggregate::{Aggregation, key_labels};
use super::select_k::{SelectK, count_values};
use crate::exec::column::Value;
use crate::exec::error::Error;
use crate::exec::evaluate::Evaluation;
use crate::exec::pipeline::pass::{Pass, Stop};
use crate::exec::work::NameRemoval;
use crate::operator::AggregateOp;
use crate::plan::{NodeId, Op};
use metrolith_model::labels::quote_bytes;

impl Evaluation<'_> {
    /// Evaluates an aggregation node.
    pub(crate) fn aggregate(&mut self, id: NodeId) -> Result<Value, Error> {
        let plan = self.plan;
        let node = plan.node(id);
        let Op::Aggregate { op, input, param, grouping, without } = &node.op else {
            return Err(Error::query("BUG: not an aggregation"));
        };
        let (steps, input_span) = (node.grid.len(), plan.span(*input));
        let mut keys = key_labels(grouping, *without);
        match (op, param) {
            (AggregateOp::CountValues, Some(param)) => {
                let Value::Text(label) = self.take(*param)? else {
                    return Err(Error::query("BUG: the label of count_values is not a string"));
                };
                let label = parse_label_name(&label)?;
                if !without {
                    let mut names = grouping.clone();
                    names.push(label.as_str().into());
                    keys = key_labels(&names, false);
                }
                let input = self.vector(*input)?;
                Ok(Value::Vector(count_values(&input.series, &label, &keys, steps, &mut self.budget)?.into()))
            }
            (op, Some(param)) => {
                let param_span = plan.span(*param);
                let param = &self.scalar(*param)?;
                let instant = node.grid.start == node.grid.end;
                let (op, keys, span) = (*op, &keys, node.span);
                let select = SelectK { op, keys, param, param_span, input_span, span, steps, instant };
                let input = self.vector(*input)?;
                let (selected, has_tie) = select.eval(input.series, &mut self.notes, &mut self.budget)?;
                // Series order broke a tie, and that order may depend on other steps, so steps cannot be cached
                // separately.
                self.entangled |= has_tie;
                Ok(Value::Vector(selected))
            }
            (op, None) => {
                let mut aggregation = Aggregation::new(*op, keys, steps, input_span);
                self.feed(*input, &mut aggregation, Self::feed_pass)?;
                Ok(Value::Vector(aggregation.finish(&mut self.notes).into()))
            }
        }
    }

    /// Lets `feed_pass` add the series of `input` to an empty aggregation, as often as storage asks for a restart.
    pub(crate) fn feed<T>(
        &mut self,
        input: NodeId,
        aggregation: &mut Aggregation,
        feed_pass: impl Fn(&mut Self, &mut Pass<'_>, &mut Aggregation) -> Result<T, Stop>,
    ) -> Result<T, Error> {
        let is_unsorted = self.plan.node(input).op.request().is_some_and(|request| self.counted_requests[request]);
        self.with_pass(input, |this, pass| {
            aggregation.clear();
            if is_unsorted {
                aggregation.ignore_ranks();
            }
            feed_pass(this, pass, aggregation)
        })
    }

    fn feed_pass(&mut self, pass: &mut Pass<'_>, aggregation: &mut Aggregation) -> Result<(), Stop> {
        let removes_at_once = self.removal == NameRemoval::AtOnce;
        if removes_at_once && self.may_collide(pass)? {
            // Label collisions can only be resolved once all series are collected.
            let all_series = pass.collect_at_once(&mut self.context())?;
            for (rank, series) in (0u32..).zip(&all_series) {
                self.budget.check()?;
                aggregation.add_ranked(series, rank, false, &mut self.budget)?;
            }
            return Ok(());
        }
        // Only the group labels survive, so there is no need to strip the name from each series.
        pass.pipeline.delay_removal();
        if pass.is_batched() {
            aggregation.ignore_ranks();
        }
        while pass.next_batch(&mut self.context())? {
            pass.pipeline.run(&mut self.context(), |series, rank, budget| {
                let nameless = removes_at_once && series.dropped;
                series.dropped &= !removes_at_once;
                aggregation.add_ranked(series, rank, nameless, budget).map(drop)
            })?;
        }
        Ok(())
    }
}

/// Validates the label name parameter of `count_values`.
pub(crate) fn parse_label_name(bytes: &[u8]) -> Result<String, Error> {
    match std::str::from_utf8(bytes) {
        Ok(name) if !name.is_empty() => Ok(name.to_owned()),
        _ => Err(Error::query(format!("invalid label name {}", quote_bytes(bytes)))),
    }
}
