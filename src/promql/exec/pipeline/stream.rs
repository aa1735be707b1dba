//! Pipelines: stream series from a leaf through per-sample stages to a consumer.
//!
//! *Terms:*
//! - *leaf*: the first operation of a pipeline. It turns each input series into a column with one value per step.
//! - *stage*: an operation that then transforms each value independently, such as `abs` or `* 2`.
//! - *helper*: an additional thread that computes series for the query.
//!
//! *Invariants:* series are consumed in the order that storage reads most cheaply, each with its rank in label order.
//! That order, and therefore sums, errors and statistics, does not depend on the number of threads.
//!
//! *Not here:* the per-series computation (`pipeline::work`), operators over several series (`aggregation::aggregate`,
//! `operators::join`, `calls::call`).

use std::collections::HashSet;
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::Arc;

use foldhash::fast::FixedState;

use super::helpers::Helpers;
use super::parallel::{self, Seen, Take};
use super::stage::Stage;
use super::work::{InputSeries, Leaf, NameRemoval, ReadAmount, SeriesOptions, Worker};
use crate::annotations::Annotations;
use crate::exec::column::{ScalarColumn, Series};
use crate::exec::control::{Budget, CancelToken};
use crate::exec::error::Error;
use crate::exec::estimate::Estimator;
use crate::exec::labels::{TYPE_LABEL, UNIT_LABEL, has_equal, merge_equal};
use crate::exec::profile::PipelineProbe;
use crate::plan::NodeId;
use crate::source::SelectedSeries;
use metrolith_model::{Labels, METRIC_NAME, TimeRange, prefetch};

/// A series and its rank: its position in label order if it is stored, or in the input vector if it is computed.
pub type RankedSeries = (u32, InputSeries);

/// Ranks stored series and sorts them into read order.
pub fn in_reading_order(series: Vec<SelectedSeries>) -> Vec<(u32, SelectedSeries)> {
    sort_by_place(series, |series| series)
}

/// Converts stored series into pipeline input, in read order.
pub fn stored_input(series: Vec<SelectedSeries>) -> Vec<RankedSeries> {
    sort_by_place(series, InputSeries::Stored)
}

/// Ranks series and sorts them by `place`, their position in storage. Those with equal positions stay in label order.
fn sort_by_place<T>(series: Vec<SelectedSeries>, convert: impl Fn(SelectedSeries) -> T) -> Vec<(u32, T)> {
    if series.is_sorted_by_key(|s| s.place) {
        return (0u32..).zip(series.into_iter().map(convert)).collect();
    }
    // Sorting integers is several times as fast as moving the series around.
    let mut order: Vec<u64> = (0..).zip(&series).map(|(rank, s)| u64::from(s.place) << 32 | rank).collect();
    order.sort_unstable();
    let mut series: Vec<Option<SelectedSeries>> = series.into_iter().map(Some).collect();
    let mut sorted = Vec::with_capacity(series.len());
    let ranks = order.into_iter().map(|key| key as u32);
    sorted.extend(ranks.filter_map(|rank| Some((rank, convert(series[rank as usize].take()?)))));
    sorted
}

/// Converts the output of another plan node into pipeline input, preserving its order.
pub fn computed_input(series: Vec<Series>) -> Vec<RankedSeries> {
    (0u32..).zip(series.into_iter().map(InputSeries::Made)).collect()
}

/// Restores label order from the ranks.
pub fn in_label_order(series: Vec<Series>, ranks: &[u32]) -> Vec<Series> {
    if ranks.is_sorted() {
        return series;
    }
    let mut ranked: Vec<(u32, Series)> = ranks.iter().copied().zip(series).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, s)| s).collect()
}

/// The query state that a running pipeline needs.
pub struct Context<'a> {
    pub notes: &'a mut Annotations,
    pub budget: &'a mut Budget,
    pub cancel: &'a CancelToken,
    pub helpers: &'a Helpers,
    /// Maximum bytes of columns in memory at once.
    pub max_bytes: usize,
}

impl Context<'_> {
    /// Records the samples read for one series and checks them against the limits, leaving nothing charged.
    pub fn count_read(&mut self, read: ReadAmount) -> Result<(), Error> {
        self.budget.samples_read += read.samples as u64;
        self.budget.hold(read.samples, read.bytes)?;
        self.budget.release(read.samples, read.bytes);
        Ok(())
    }
}

/// Number of series between attempts to borrow helpers.
const HELPER_RETRY_SERIES: usize = 64;

/// A leaf, its input series and the stages that follow it.
pub struct Pipeline {
    series: std::vec::IntoIter<RankedSeries>,
    worker: Worker,
}

impl Pipeline {
    /// Creates a pipeline. `series` must be all stored or all computed; `stages` are ordered from the leaf outwards.
    pub fn new(
        (leaf, series): (Leaf, Vec<RankedSeries>),
        node: NodeId,
        stages: Vec<Stage>,
        options: SeriesOptions,
    ) -> Self {
        Self { series: series.into_iter(), worker: Worker::new((leaf, node), stages, options) }
    }

    /// Measures the leaf and the stages, if `probe` is set.
    pub(crate) fn with_probe(mut self, probe: Option<PipelineProbe>) -> Self {
        self.worker.probe = probe;
        self
    }

    /// Stands in for expired samples, if `estimator` is set.
    pub(crate) fn with_estimator(mut self, estimator: Option<Estimator>) -> Self {
        if let (Leaf::Range(function), Some(_)) = (&mut self.worker.leaf, &estimator) {
            function.expect_cut_hours();
        }
        self.worker.estimator = estimator.map(Arc::new);
        self
    }

    /// Gives no value to the windows over a subquery that reach back to `until`, if that is set.
    pub(crate) fn withholding_until(mut self, until: Option<i64>) -> Self {
        self.worker.unknown.extend(until.map(|until| TimeRange::new(i64::MIN, until)));
        self
    }

    /// A pipeline with the same leaf and stages.
    pub(super) fn without_input(&self) -> Self {
        Self { series: Vec::new().into_iter(), worker: self.worker.fork() }
    }

    pub(crate) fn into_worker(self) -> Worker {
        self.worker
    }

    pub(crate) fn set_input(&mut self, series: Vec<RankedSeries>) {
        self.series = series.into_iter();
    }

    pub(super) fn labels_by_rank(&self) -> Vec<Labels> {
        let mut by_rank = vec![Labels::empty(); self.series.len()];
        self.series.as_slice().iter().for_each(|(rank, input)| by_rank[*rank as usize] = input.labels().clone());
        by_rank
    }

    /// Delays the removal of metric names until the end of the query. Operations then only mark the series, by
    /// setting `Series::dropped`.
    pub fn delay_removal(&mut self) {
        self.worker.rules.removal = NameRemoval::Delayed;
    }

    /// Whether the leaf or any stage drops metric names.
    pub fn drops_names(&self) -> bool {
        self.worker.stages.iter().any(Stage::drops_name) || self.worker.leaf.drops_names()
    }

    /// Whether the input series have different metric names, or any has a type or unit label. Only then can name
    /// removal give two of them the same labels.
    pub fn mixes_names(&self) -> bool {
        let mut labels = self.series.as_slice().iter().map(|(_, input)| input.labels());
        let Some(first) = labels.next() else { return false };
        let name = leading_name(first);
        let is_plainly_same = |l: &Labels| name.is_some() && leading_name(l) == name;
        has_metadata(first) || labels.any(|l| !is_plainly_same(l) && (l.metric() != first.metric() || has_metadata(l)))
    }

    /// The metric name of the first series.
    pub fn metric(&self) -> Option<&str> {
        self.series.as_slice().first().map(|(_, input)| input.labels().metric())
    }

    /// Whether two input series may have equal labels after name removal. Compares only hashes. Returns `true` for any
    /// type or unit label, because some functions remove these labels with the name and others keep them.
    pub fn may_collide(&self) -> bool {
        self.may_collide_with(&mut HashSet::with_capacity_and_hasher(self.series.len(), FixedState::default()))
    }

    /// Like [`Pipeline::may_collide`], given the hashes of earlier series, to which it adds.
    pub(super) fn may_collide_with(&self, seen: &mut HashSet<u64, FixedState>) -> bool {
        let hash = |labels: &Labels| {
            let mut hasher = FixedState::default().build_hasher();
            labels.iter().filter(|(name, _)| *name != METRIC_NAME).for_each(|pair| pair.hash(&mut hasher));
            hasher.finish()
        };
        let mut labels = self.series.as_slice().iter().map(|(_, input)| input.labels());
        labels.any(|l| has_metadata(l) || !seen.insert(hash(l)))
    }

    /// Computes all series and passes each non-empty one to `take` with its rank. Buffers that `take` leaves in the
    /// series are reused.
    pub fn run(
        &mut self,
        context: &mut Context<'_>,
        mut take: impl FnMut(&mut Series, u32, &mut Budget) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // The query thread computes this many series alone, to estimate the cost of the rest.
        let initial_series = context.helpers.cut.first;
        let (mut out, mut stats) = (Series::default(), Seen::default());
        loop {
            // Counting samples per step requires a single thread. Otherwise try periodically to borrow helpers:
            // `share` returns `None` if none is free or too little work remains.
            if context.budget.counts.is_none()
                && stats.series >= initial_series
                && (stats.series - initial_series).is_multiple_of(HELPER_RETRY_SERIES)
                && let Some(steps) = self.worker.leaf.steps()
                && let Some(share) = stats.share(steps, self.series.as_slice(), context)
            {
                let series = std::mem::take(&mut self.series);
                return parallel::run(series, &mut self.worker, share, context, &mut take);
            }
            let Some(next) = self.series.next() else { return Ok(()) };
            prefetch_later(self.series.as_slice());
            // Compute this series on the query thread.
            let read = one(&mut self.worker, next, &mut out, context, &mut take)?;
            stats.add(read, &out);
        }
    }

    /// Collects all non-empty series and charges them to the budget, for queries in which each operation removes names
    /// itself ([`NameRemoval::AtOnce`]). Applies each stage to all series before the next, to merge or reject colliding
    /// series after every stage that removes names.
    pub fn collect_at_once(&mut self, context: &mut Context<'_>) -> Result<Vec<Series>, Error> {
        let stages = self.take_stages();
        let (all, ranks) = self.collect(context)?;
        self.apply_at_once(&stages, in_label_order(all, &ranks), context)
    }

    pub(super) fn take_stages(&mut self) -> Arc<[Stage]> {
        std::mem::replace(&mut self.worker.stages, Arc::new([]))
    }

    /// Collects all non-empty series with their ranks, and charges them to the budget.
    pub(super) fn collect(&mut self, context: &mut Context<'_>) -> Result<(Vec<Series>, Vec<u32>), Error> {
        let (mut all, mut ranks) = (Vec::new(), Vec::new());
        self.run(context, |series, rank, budget| {
            budget.count_absent(&series.column)?;
            budget.hold(series.column.samples(), series.bytes())?;
            all.push(std::mem::take(series));
            ranks.push(rank);
            Ok(())
        })?;
        Ok((all, ranks))
    }

    /// Applies `stages` to the output of the leaf, as [`Pipeline::collect_at_once`] describes.
    pub(super) fn apply_at_once(
        &self,
        stages: &[Stage],
        mut all: Vec<Series>,
        context: &mut Context<'_>,
    ) -> Result<Vec<Series>, Error> {
        if self.worker.leaf.drops_names() {
            // Range functions reject duplicate labels even if the series have no step in common.
            if self.worker.leaf.is_range_call() && has_equal(&all, context.budget)? {
                return Err(Error::same_labels());
            }
            all = merge_equal(all, context.budget)?;
        }
        for (position, stage) in stages.iter().enumerate() {
            for series in &mut all {
                context.cancel.check()?;
                self.worker.apply_at(position, stage, series, context.notes);
            }
            all.retain(|s| !s.column.is_empty());
            if stage.drops_name() {
                all = merge_equal(all, context.budget)?;
            }
        }
        Ok(all)
    }
}

/// Series are read in another order than they were selected in, so the processor does not predict their addresses. A
/// cursor must arrive before the address of its samples is known.
fn prefetch_later(remaining: &[RankedSeries]) {
    if let Some((_, InputSeries::Stored(series))) = remaining.get(3) {
        prefetch(&*series.cursor);
        prefetch(series.labels.canonical());
    }
    if let Some((_, InputSeries::Stored(series))) = remaining.get(1) {
        series.cursor.prefetch();
    }
}

/// Computes one series in `out` and hands it to `take` if it has a sample.
pub fn one(
    worker: &mut Worker,
    (rank, input): RankedSeries,
    out: &mut Series,
    context: &mut Context<'_>,
    take: &mut Take<'_>,
) -> Result<ReadAmount, Error> {
    context.cancel.check()?;
    if let Some(steps) = worker.leaf.steps() {
        context.budget.check_fits(8 * steps + worker.leaf.inner_bytes())?;
    }
    let (read, outcome) = worker.column(input, out, context.notes);
    context.count_read(read)?;
    outcome?;
    if let Some(counts) = &mut context.budget.counts {
        worker.count(out, counts);
    }
    if worker.stage(out, context.notes) {
        take(out, rank, context.budget)?;
    }
    Ok(read)
}

/// The metric name, if it is the first label and no other label starts with an underscore. This is the usual case, and
/// takes one pass.
#[inline]
fn leading_name(labels: &Labels) -> Option<&str> {
    let mut pairs = labels.iter();
    let (_, metric) = pairs.next().filter(|(name, _)| *name == METRIC_NAME)?;
    pairs.next().is_none_or(|(name, _)| !name.starts_with('_')).then_some(metric)
}

fn has_metadata(labels: &Labels) -> bool {
    labels.has(TYPE_LABEL) || labels.has(UNIT_LABEL)
}

/// Expands each scalar argument of a function to one value per step.
pub fn per_step(params: Vec<ScalarColumn>, steps: usize) -> Vec<Vec<f64>> {
    params.into_iter().map(|p| p.to_vec(steps)).collect()
}
