//! Runs a pipeline over all its input, which is in memory or arrives from storage in batches.
//!
//! *Terms:* a *pass* is one attempt to read the input from its first series to its last.
//!
//! *Flow:* some choices depend on all series: whether their metric names differ, and whether storage can use hourly
//! summaries. A pass assumes the usual case. If a batch refutes that, the pass is undone and another begins.
//!
//! *Invariants:* values, annotations and the counts of series and samples do not depend on the division into batches.
//! One batch is in memory at a time.
//!
//! *Not here:* computing series (`pipeline::stream`), the size of batches (`query::storage::scan`).

#[cfg(test)]
mod tests;

use std::collections::HashSet;

use super::stream::{Context, Pipeline, in_label_order, stored_input};
use crate::batches::{NextBatch, SeriesBatches};
use crate::exec::column::Series;
use crate::exec::error::Error;
use crate::exec::evaluate::Evaluation;
use crate::exec::sort::sorted_by_labels;
use crate::plan::NodeId;
use metrolith_model::Labels;

/// Memory per entry of a set of hashes, which is less than half full after growing.
const HASH_BYTES: usize = 3 * size_of::<u64>();

/// Why a pass ended early.
pub(crate) enum Stop {
    Restart,
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(e: Error) -> Self {
        Self::Failed(e)
    }
}

/// A storage request that is answered in batches, and what passes have learned about it.
pub(crate) struct BatchedRequest<'a> {
    batches: Box<dyn SeriesBatches + 'a>,
    /// The series read since the last rewind.
    pub(crate) series: u64,
    /// The metric name of the first series.
    metric: Option<Box<str>>,
    mixes_names: bool,
}

impl<'a> BatchedRequest<'a> {
    pub(crate) fn new(batches: Box<dyn SeriesBatches + 'a>) -> Self {
        Self { batches, series: 0, metric: None, mixes_names: false }
    }

    fn rewind(&mut self) {
        self.batches.rewind();
        (self.series, self.metric) = (0, None);
    }
}

pub(crate) struct Pass<'a> {
    /// Holds the current batch.
    pub(crate) pipeline: Pipeline,
    /// `None` if the pipeline holds the whole input, which is then the only batch.
    request: Option<BatchedRequest<'a>>,
    has_begun: bool,
    /// Whether the consumer was told that the names do not differ.
    assumes_one_name: bool,
}

impl<'a> Evaluation<'a> {
    /// Calls `consume` with passes over the pipeline that ends at node `id`, until one needs no restart.
    pub(crate) fn with_pass<T>(
        &mut self,
        id: NodeId,
        mut consume: impl FnMut(&mut Self, &mut Pass<'a>) -> Result<T, Stop>,
    ) -> Result<T, Error> {
        let (pipeline, reader) = self.pipeline(id)?;
        let number = reader.and_then(|node| self.plan.node(node).op.request());
        let request = number.and_then(|number| self.batched.remove(&number));
        let start = request.is_some().then(|| {
            let costs = self.recorder.as_ref().map(|recorder| recorder.costs());
            (pipeline.without_input(), self.notes.clone(), self.budget.checkpoint(), self.entangled, costs)
        });
        let mut pass = Pass { pipeline, request, has_begun: false, assumes_one_name: false };
        let value = loop {
            pass.request.iter_mut().for_each(BatchedRequest::rewind);
            match (consume(self, &mut pass), &start) {
                (Ok(value), _) => break value,
                (Err(Stop::Failed(e)), _) => return Err(e),
                (Err(Stop::Restart), None) => return Err(Error::query("BUG: a pass without batches restarted")),
                (Err(Stop::Restart), Some((pipeline, notes, budget, entangled, costs))) => {
                    (pass.pipeline, pass.assumes_one_name) = (pipeline.without_input(), false);
                    (self.notes, self.entangled) = (notes.clone(), *entangled);
                    self.budget.restore(budget)?;
                    self.recorder.iter().zip(costs).for_each(|(recorder, costs)| recorder.restore_amounts(costs));
                }
            }
        };
        if let (Some(node), Some(number), Some(request)) = (reader, number, pass.request) {
            self.recorder.iter().for_each(|recorder| recorder.record_fetched(node, request.series));
            // Other nodes may read the same request.
            self.batched.insert(number, request);
        }
        Ok(value)
    }

    /// Whether name removal may give two series the same labels. Also sets `entangled` if the pipeline drops the names
    /// of different metrics: even if no series collide now, they might in a query over another time range.
    pub(crate) fn may_collide(&mut self, pass: &mut Pass<'_>) -> Result<bool, Stop> {
        let drops_mixed_names = pass.pipeline.drops_names() && pass.mixes_names();
        self.entangled |= drops_mixed_names;
        Ok(drops_mixed_names && pass.may_collide(&mut self.context())?)
    }
}

impl Pass<'_> {
    /// If so, ranks tell the label order only within a batch.
    pub(crate) fn is_batched(&self) -> bool {
        self.request.is_some()
    }

    /// [`Pipeline::mixes_names`] for the whole input. The pass restarts if the answer turns out wrong.
    pub(crate) fn mixes_names(&mut self) -> bool {
        let Some(request) = &self.request else { return self.pipeline.mixes_names() };
        self.assumes_one_name = !request.mixes_names;
        request.mixes_names
    }

    /// Puts the next batch into the pipeline; `false` at the end.
    pub(crate) fn next_batch(&mut self, context: &mut Context<'_>) -> Result<bool, Stop> {
        let Some(request) = &mut self.request else { return Ok(!std::mem::replace(&mut self.has_begun, true)) };
        self.pipeline.set_input(Vec::new());
        context.cancel.check()?;
        let set = match request.batches.next().map_err(Error::Storage)? {
            NextBatch::Series(set) => set,
            NextBatch::End => return Ok(false),
            NextBatch::Restart => {
                // Read in another way, the selection may leave out other empty series.
                request.mixes_names = false;
                return Err(Stop::Restart);
            }
        };
        set.warnings.into_iter().for_each(|warning| context.notes.storage_warning(warning));
        request.series += set.series.len() as u64;
        self.pipeline.set_input(stored_input(set.series));
        if self.assumes_one_name
            && let Some(metric) = self.pipeline.metric()
            && (**request.metric.get_or_insert_with(|| metric.into()) != *metric || self.pipeline.mixes_names())
        {
            request.mixes_names = true;
            return Err(Stop::Restart);
        }
        Ok(true)
    }

    /// [`Pipeline::may_collide`] for the whole input. Batches are read once more for this, but not decoded.
    fn may_collide(&mut self, context: &mut Context<'_>) -> Result<bool, Stop> {
        if !self.is_batched() {
            return Ok(self.pipeline.may_collide());
        }
        let (mut seen, mut may_collide) = (HashSet::default(), false);
        while !may_collide && self.next_batch(context)? {
            let before = seen.len();
            may_collide = self.pipeline.may_collide_with(&mut seen);
            context.budget.hold(0, HASH_BYTES * (seen.len() - before))?;
        }
        context.budget.release(0, HASH_BYTES * seen.len());
        self.request.iter_mut().for_each(BatchedRequest::rewind);
        Ok(may_collide)
    }

    /// Collects all non-empty series in the label order of their input, and charges them to the budget.
    pub(crate) fn collect(&mut self, context: &mut Context<'_>) -> Result<Vec<Series>, Stop> {
        if !self.is_batched() {
            let (all, ranks) = self.pipeline.collect(context)?;
            return Ok(in_label_order(all, &ranks));
        }
        // The computed series may have lost their names, so the stored labels are kept for sorting.
        let (mut all, mut key_bytes) = (Vec::<(Labels, Series)>::new(), 0);
        while self.next_batch(context)? {
            let labels = self.pipeline.labels_by_rank();
            let (series, mut ranks) = self.pipeline.collect(context)?;
            let series = in_label_order(series, &ranks);
            ranks.sort_unstable();
            let keys = ranks.iter().map(|rank| &labels[*rank as usize]);
            let bytes: usize = keys.clone().map(|key| size_of::<Labels>() + key.heap_bytes()).sum();
            context.budget.hold(0, bytes)?;
            key_bytes += bytes;
            all.extend(keys.cloned().zip(series));
        }
        let all = sorted_by_labels(all, |(key, _)| key, context.budget)?;
        context.budget.release(0, key_bytes);
        Ok(all.into_iter().map(|(_, series)| series).collect())
    }

    /// [`Pipeline::collect_at_once`] for the whole input.
    pub(crate) fn collect_at_once(&mut self, context: &mut Context<'_>) -> Result<Vec<Series>, Stop> {
        let stages = self.pipeline.take_stages();
        let all = self.collect(context)?;
        Ok(self.pipeline.apply_at_once(&stages, all, context)?)
    }
}
