//! Evaluates fragments, and merges their partial results into a query.
//!
//! *Invariants:* the result and annotations do not depend on which cluster node computed which partition, as long as
//! each sum fits the two floats of a row. Where that cannot be guaranteed, evaluation fails with `NotMergeable`:
//! - series of different metrics lose their names, and so could collide;
//! - the same annotation would point to two different places in the query text;
//! - native histograms are aggregated.
//!
//! *Not here:* which aggregations are fragments (`fragment`).

use std::sync::Arc;

use super::fragment::Fragment;
use super::partial::{End, Partial, Partials};
use super::rows::SeriesPosition;
use crate::promql::annotations::Annotations;
use crate::promql::batches::Selected;
use crate::promql::exec::aggregate::{Aggregation, key_labels};
use crate::promql::exec::column::Value;
use crate::promql::exec::control::{CancelToken, Meter};
use crate::promql::exec::error::Error;
use crate::promql::exec::evaluate::Evaluation;
use crate::promql::exec::pipeline::pass::{Pass, Stop};
use crate::promql::exec::result::QueryResult;
use crate::promql::exec::work::NameRemoval;
use crate::promql::exec::{Engine, Times};
use crate::promql::plan::{NodeId, Op, Plan};
use crate::promql::source::SeriesSet;

/// Reasons why partial results cannot be merged.
const MIXED_METRIC_NAMES: &str = "series of different metrics lose their names";
const AMBIGUOUS_ANNOTATIONS: &str = "an annotation has two positions, or there are too many annotations";

impl Engine {
    /// Like [`Engine::evaluate`], but also merges remote partial results, which cover series that were not fetched.
    pub fn evaluate_with(
        &self,
        plan: &Plan,
        (fetched, partials): (Vec<SeriesSet>, Partials),
        times: Times,
        cancel: &CancelToken,
        meter: Option<Arc<dyn Meter>>,
    ) -> Result<QueryResult, Error> {
        let (fetched, mut partials) = (fetched.into_iter().map(Selected::from).collect(), partials);
        let remote_series_read = partials.values().flatten().map(|p| p.end.series_read).sum::<u64>();
        let (mut evaluation, series_read) = self.begin(plan, fetched, cancel, meter);
        let value = evaluation.run_with(|this, id| match partials.remove(&id) {
            Some(remote) => this.merge(id, remote),
            None => this.eval_and_store(id),
        })?;
        self.finish(evaluation, value, times, series_read + remote_series_read)
    }

    /// Evaluates fragments of a plan over the local series, for another cluster node to merge. Fails with
    /// [`Error::NotMergeable`] if the result would depend on series held elsewhere.
    pub fn partials(
        &self,
        plan: &Plan,
        fragments: &[Fragment],
        fetched: Vec<SeriesSet>,
        cancel: &CancelToken,
        meter: Option<Arc<dyn Meter>>,
    ) -> Result<Vec<Partial>, Error> {
        self.partials_of_selected(plan, fragments, fetched.into_iter().map(Selected::from).collect(), cancel, meter)
    }

    /// Like [`Engine::partials`], for the result of [`Engine::select`].
    #[doc(hidden)]
    pub fn partials_of_selected(
        &self,
        plan: &Plan,
        fragments: &[Fragment],
        fetched: Vec<Selected<'_>>,
        cancel: &CancelToken,
        meter: Option<Arc<dyn Meter>>,
    ) -> Result<Vec<Partial>, Error> {
        if fetched.iter().any(|selected| !selected.set.warnings.is_empty()) {
            return Err(Error::NotMergeable("storage returned warnings"));
        }
        let (mut evaluation, series_read) = self.begin(plan, fetched, cancel, meter);
        let mut partials = fragments.iter().map(|f| evaluation.partial(f)).collect::<Result<Vec<_>, _>>()?;
        if let Some(first) = partials.first_mut() {
            // The merging node adds up the counts of all partial results, so only one of them carries the count.
            first.end.series_read = series_read + evaluation.batched_series();
        }
        Ok(partials)
    }
}

impl Evaluation<'_> {
    /// Aggregates the local series. If they lose their name without delay, all must have the same, which is returned.
    fn mergeable_aggregation(&mut self, id: NodeId) -> Result<(Aggregation, Option<Box<str>>), Error> {
        let (plan, node) = (self.plan, self.plan.node(id));
        let Op::Aggregate { op, input, param: None, grouping, without } = &node.op else {
            return Err(Error::query("BUG: a fragment is not a mergeable aggregation"));
        };
        let keys = key_labels(grouping, *without);
        let mut aggregation = Aggregation::new(*op, keys, node.grid.len(), plan.span(*input)).mergeable();
        let metric = self.feed(*input, &mut aggregation, Self::feed_partitions)?;
        Ok((aggregation, metric))
    }

    fn feed_partitions(
        &mut self,
        pass: &mut Pass<'_>,
        aggregation: &mut Aggregation,
    ) -> Result<Option<Box<str>>, Stop> {
        let removes_at_once = self.removal == NameRemoval::AtOnce;
        let needs_one_name = removes_at_once && pass.pipeline.drops_names();
        if needs_one_name && pass.mixes_names() {
            return Err(Error::NotMergeable(MIXED_METRIC_NAMES).into());
        }
        pass.pipeline.delay_removal();
        if pass.is_batched() {
            aggregation.ignore_ranks();
        }
        let mut metric = None;
        while pass.next_batch(&mut self.context())? {
            if needs_one_name && metric.is_none() {
                metric = pass.pipeline.metric().map(Box::from);
            }
            let partitions = pass.pipeline.partitions();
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

    /// Aggregates the local series, merges in the remote partial results, and stores the value.
    fn merge(&mut self, id: NodeId, remote: Vec<Partial>) -> Result<(), Error> {
        let earlier_notes = std::mem::take(&mut self.notes);
        let (mut local, metric) = self.mergeable_aggregation(id)?;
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
        if !self.notes.is_whole() {
            return Err(Error::NotMergeable(AMBIGUOUS_ANNOTATIONS));
        }
        let series = local.finish(&mut self.notes);
        self.store(id, Value::Vector(series.into()))
    }

    /// Evaluates a fragment over the local series.
    fn partial(&mut self, fragment: &Fragment) -> Result<Partial, Error> {
        let plan = self.plan;
        for id in (fragment.begin.0..fragment.node.0).map(NodeId) {
            if !plan.node(id).streamed {
                self.eval_and_store(id)?;
            }
        }
        // Discard annotations of scalar operands: the requesting cluster node evaluates those too.
        self.notes = Annotations::default();
        let read_before = self.budget.samples_read;
        let (aggregation, metric) = self.mergeable_aggregation(fragment.node)?;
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
