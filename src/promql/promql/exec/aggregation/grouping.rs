//! Evaluates aggregation nodes: feeds them local series and merges remote partial results.
//!
//! *Terms:* a *node* is an operation of the query plan. A *pipeline* produces the input one series at a time, and a
//! series' *rank* is its position in label order. `notes` are annotations (warnings and infos). Metric names are
//! removed *at once*, by each operator, or *delayed*, at the end of the query; `dropped` marks a series whose name is
//! still to be removed.
//!
//! *Invariants:* the result and annotations do not depend on which cluster node computed which partition, as long as
//! each sum fits the two floats of a row. Where that cannot be guaranteed, evaluation fails with `NotMergeable`:
//! - series of different metrics lose their names, and so could collide;
//! - the same annotation would point to two different places in the query text;
//! - native histograms are aggregated.
//!
//! *Not here:* the accumulators (`aggregation::aggregate`), which aggregations can be distributed (`plan::fragment`).

use super::aggregate::{Aggregation, SeriesPosition, key_labels};
use super::partial::{End, Partial};
use super::select_k::{SelectK, count_values};
use crate::model::labels::quote_bytes;
use crate::promql::annotations::Annotations;
use crate::promql::exec::column::Value;
use crate::promql::exec::error::Error;
use crate::promql::exec::evaluate::Evaluation;
use crate::promql::exec::pipeline::pass::{Pass, Stop};
use crate::promql::exec::pipeline::stream::Partitions;
use crate::promql::exec::work::NameRemoval;
use crate::promql::operator::AggregateOp;
use crate::promql::plan::{Fragment, NodeId, Op};

/// Reasons why partial results cannot be merged.
const MIXED_METRIC_NAMES: &str = "series of different metrics lose their names";
const AMBIGUOUS_ANNOTATIONS: &str = "an annotation has two positions, or there are too many annotations";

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
                match self.partials.remove(&id) {
                    Some(remote) => aggregation = self.merge(*input, aggregation.mergeable(), remote)?,
                    None => drop(self.feed(*input, &mut aggregation)?),
                }
                Ok(Value::Vector(aggregation.finish(&mut self.notes).into()))
            }
        }
    }

    /// Feeds the series of `input` to an aggregation. If the aggregation is mergeable and `input` drops metric names
    /// without delay, all series must have the same name, which is returned.
    fn feed(&mut self, input: NodeId, aggregation: &mut Aggregation) -> Result<Option<Box<str>>, Error> {
        let is_unsorted = self.plan.node(input).op.request().is_some_and(|request| self.counted_requests[request]);
        self.with_pass(input, |this, pass| {
            aggregation.clear();
            if is_unsorted {
                aggregation.ignore_ranks();
            }
            this.feed_pass(pass, aggregation)
        })
    }

    fn feed_pass(&mut self, pass: &mut Pass<'_>, aggregation: &mut Aggregation) -> Result<Option<Box<str>>, Stop> {
        let removes_at_once = self.removal == NameRemoval::AtOnce;
        let needs_one_name = removes_at_once && aggregation.is_mergeable() && pass.pipeline.drops_names();
        if needs_one_name {
            if pass.mixes_names() {
                return Err(Error::NotMergeable(MIXED_METRIC_NAMES).into());
            }
        } else if removes_at_once && self.may_collide(pass)? {
            // Label collisions can only be resolved once all series are collected.
            let all_series = pass.collect_at_once(&mut self.context())?;
            for (rank, series) in (0u32..).zip(&all_series) {
                self.budget.check()?;
                aggregation.push(series, SeriesPosition { rank, partition: 0 }, false, &mut self.budget)?;
            }
            return Ok(None);
        }
        // Only the group labels survive, so there is no need to strip the name from each series.
        pass.pipeline.delay_removal();
        if pass.is_batched() {
            aggregation.ignore_ranks();
        }
        let mut metric = None;
        while pass.next_batch(&mut self.context())? {
            if needs_one_name && metric.is_none() {
                metric = pass.pipeline.metric().map(Box::from);
            }
            // Only rows name a partition.
            let partitions = if aggregation.is_mergeable() { pass.pipeline.partitions() } else { Partitions::Same(0) };
            self.budget.hold(0, partitions.heap_bytes())?;
            pass.pipeline.run(&mut self.context(), |series, rank, budget| {
                let nameless = removes_at_once && series.dropped;
                series.dropped &= !removes_at_once;
                let partition = partitions.of(rank);
                aggregation.push(series, SeriesPosition { rank, partition }, nameless, budget)
            })?;
            self.budget.release(0, partitions.heap_bytes());
        }
        Ok(metric)
    }

    /// Aggregates the local series and merges in the remote partial results.
    fn merge(&mut self, input: NodeId, mut local: Aggregation, remote: Vec<Partial>) -> Result<Aggregation, Error> {
        let earlier_notes = std::mem::take(&mut self.notes);
        let metric = self.feed(input, &mut local)?;
        let mut merged = End { metric, notes: std::mem::replace(&mut self.notes, earlier_notes), ..End::default() };
        for Partial { rows, end } in remote {
            merged.append(end)?;
            for row in rows {
                local.absorb(row, &mut self.budget)?;
            }
        }
        self.budget.samples_read += merged.samples_read;
        self.notes.merge(merged.notes);
        // `is_whole` is false if annotations were dropped because there were too many.
        if self.notes.is_whole() { Ok(local) } else { Err(Error::NotMergeable(AMBIGUOUS_ANNOTATIONS)) }
    }

    /// Evaluates a fragment over the local series.
    pub(crate) fn partial(&mut self, fragment: &Fragment) -> Result<Partial, Error> {
        let plan = self.plan;
        let Op::Aggregate { op, input, param: None, grouping, without } = &plan.node(fragment.node).op else {
            return Err(Error::query("BUG: a fragment is not a mergeable aggregation"));
        };
        for id in (fragment.begin.0..fragment.node.0).map(NodeId) {
            if !plan.node(id).streamed {
                self.eval_and_store(id)?;
            }
        }
        // Discard annotations of scalar operands: the requesting cluster node evaluates those too.
        self.notes = Annotations::default();
        let read_before = self.budget.samples_read;
        let (steps, keys) = (plan.node(fragment.node).grid.len(), key_labels(grouping, *without));
        let mut aggregation = Aggregation::new(*op, keys, steps, plan.span(*input)).mergeable();
        let metric = self.feed(*input, &mut aggregation)?;
        let notes = std::mem::take(&mut self.notes);
        let samples_read = self.budget.samples_read - read_before;
        let end = End { metric, samples_read, series_read: 0, notes };
        Ok(Partial { rows: aggregation.into_rows(), end })
    }
}

impl Partial {
    /// Adds the result of other partitions.
    #[doc(hidden)]
    pub fn append(&mut self, mut other: Self) -> Result<(), Error> {
        self.rows.append(&mut other.rows);
        self.end.append(other.end)
    }
}

impl End {
    fn append(&mut self, other: Self) -> Result<(), Error> {
        if other.metric.is_some() && self.metric.is_some() && other.metric != self.metric {
            return Err(Error::NotMergeable(MIXED_METRIC_NAMES));
        }
        if !other.notes.is_whole() || !self.notes.agrees(&other.notes) {
            return Err(Error::NotMergeable(AMBIGUOUS_ANNOTATIONS));
        }
        self.metric = self.metric.take().or(other.metric);
        self.notes.merge(other.notes);
        self.samples_read += other.samples_read;
        self.series_read += other.series_read;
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
