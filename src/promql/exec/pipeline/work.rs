//! Computes one series of a pipeline: the leaf, then each stage.
//!
//! *Terms:*
//! - *column*: the samples of one series at all steps.
//! - *leaf*: the selector or range function that produces a column; each *stage* then transforms it sample by sample.
//! - *totals*: histograms reduced to count and sum, for queries that read no buckets.
//! - *notes*: the query's annotations (warnings and infos).
//!
//! *Invariants:* the result depends only on the series and on scalar arguments, not on the thread or on earlier series.
//!
//! *Not here:* series order (`pipeline::stream`), threading (`pipeline::parallel`).

use std::sync::Arc;

use super::reader::{RangeSamples, SeriesHours, read_all, totals_only};
use super::select::select;
use super::stage::Stage;
use crate::annotations::Annotations;
use crate::exec::column::Series;
use crate::exec::counts::SampleCounts;
use crate::exec::error::Error;
use crate::exec::estimate::{self, Estimator};
use crate::exec::labels::{TYPE_LABEL, drop_name, drop_reserved};
use crate::exec::profile::PipelineProbe;
use crate::exec::range::RangeFunction;
use crate::exec::range_histogram;
use crate::functions::histogram_range::{Findings, MonotonicCounter};
use crate::functions::window::Windows;
use crate::plan::{NodeId, SelectorOutput};
use crate::position::Span;
use crate::signature::FunctionName;
use crate::source::{SampleCursor, SelectedSeries};
use metrolith_model::histogram::runs::HistogramRuns;
use metrolith_model::labels::Quoted;
use metrolith_model::{Columns, Labels, StepGrid, TimeRange};

/// An input series of a pipeline.
pub enum InputSeries {
    /// Selected from storage.
    Stored(SelectedSeries),
    /// Computed by another plan node.
    Made(Series),
}

impl InputSeries {
    pub fn labels(&self) -> &Labels {
        match self {
            Self::Stored(series) => &series.labels,
            Self::Made(series) => &series.labels,
        }
    }

    /// The batch that the series is decoded with; 0 if it is decoded individually.
    pub fn batch(&self) -> u32 {
        match self {
            Self::Stored(series) => series.batch,
            Self::Made(_) => 0,
        }
    }
}

/// The start of a pipeline, which turns each input series into a column.
#[derive(Clone)]
pub enum Leaf {
    /// An instant vector selector.
    Select {
        /// Steps and lookback.
        windows: Windows,
        /// The value to yield at each step.
        pick: SelectorOutput,
        span: Span,
    },
    /// A range function over stored series.
    Range(Box<RangeFunction>),
    /// A range function over a subquery.
    Subquery {
        /// The subquery's steps.
        grid: StepGrid,
        function: Box<RangeFunction>,
    },
    /// The input is already in columns and passes through.
    Ready,
}

impl Leaf {
    /// Whether the leaf drops metric names.
    pub fn drops_names(&self) -> bool {
        use FunctionName as F;
        match self {
            Self::Range(function) | Self::Subquery { function, .. } => {
                !matches!(function.function, F::LastOverTime | F::FirstOverTime | F::AbsentOverTime)
            }
            Self::Select { pick, .. } => matches!(pick, SelectorOutput::Timestamp | SelectorOutput::StartTimestamp),
            Self::Ready => false,
        }
    }

    /// Whether the leaf is a range function.
    pub fn is_range_call(&self) -> bool {
        matches!(self, Self::Range(_) | Self::Subquery { .. })
    }

    /// Size of the copy of a subquery series' samples that is held while the function runs.
    pub fn inner_bytes(&self) -> usize {
        if let Self::Subquery { grid, .. } = self { grid.len() * size_of::<(i64, f64)>() } else { 0 }
    }

    /// Length of the columns that the leaf allocates; `None` if it allocates none.
    pub fn steps(&self) -> Option<usize> {
        match self {
            Self::Select { windows, .. } => Some(windows.grid.len()),
            Self::Range(function) | Self::Subquery { function, .. } => Some(function.windows.grid.len()),
            Self::Ready => None,
        }
    }
}

/// When metric names are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameRemoval {
    /// By each operation.
    AtOnce,
    /// At the end of the query.
    Delayed,
}

/// The engine options that affect per-series computation.
#[derive(Debug, Clone, Copy)]
pub struct SeriesOptions {
    pub removal: NameRemoval,
    /// Start timestamps are used to detect counter resets.
    pub with_starts: bool,
    /// `__type__` distinguishes counters from gauges.
    pub type_labels: bool,
}

/// The amount of data read for one series.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadAmount {
    pub samples: usize,
    /// Size after decoding.
    pub bytes: usize,
}

/// Computes series one at a time, reusing its buffers.
pub struct Worker {
    pub leaf: Leaf,
    /// The leaf's plan node.
    node: NodeId,
    /// Ordered from the leaf outwards.
    pub stages: Arc<[Stage]>,
    /// The engine options that apply to every series.
    pub rules: SeriesOptions,
    /// Set if the query is profiled.
    pub(super) probe: Option<PipelineProbe>,
    /// Set if some steps of the leaf need expired samples.
    pub(super) estimator: Option<Arc<Estimator>>,
    /// The times that rollups cannot stand in for: of the most recent stored series, or of all series of a subquery.
    pub(super) unknown: Vec<TimeRange>,
    columns: Columns,
    scratch: Columns,
    samples: RangeSamples,
    hours: SeriesHours,
    /// Has the most recent series instead of the other buffers, if that is a histogram counter without resets.
    runs: HistogramRuns,
    /// The metric last annotated as not being a counter, to avoid formatting the same text for every series.
    last_metric: String,
}

impl Worker {
    /// Creates a worker; `stages` are ordered from the leaf outwards.
    pub fn new((leaf, node): (Leaf, NodeId), stages: Vec<Stage>, options: SeriesOptions) -> Self {
        Self {
            leaf,
            node,
            stages: stages.into(),
            rules: options,
            probe: None,
            estimator: None,
            unknown: Vec::new(),
            columns: Columns::default(),
            scratch: Columns::default(),
            samples: RangeSamples::default(),
            hours: SeriesHours::default(),
            runs: HistogramRuns::default(),
            last_metric: String::new(),
        }
    }

    /// Creates a worker for the same pipeline, with its own buffers.
    pub fn fork(&self) -> Self {
        Self {
            leaf: self.leaf.clone(),
            node: self.node,
            stages: Arc::clone(&self.stages),
            rules: self.rules,
            probe: self.probe.clone(),
            estimator: self.estimator.clone(),
            unknown: self.unknown.clone(),
            columns: Columns::default(),
            scratch: Columns::default(),
            samples: RangeSamples::default(),
            hours: SeriesHours::default(),
            runs: HistogramRuns::default(),
            last_metric: String::new(),
        }
    }

    /// Computes the column of a series into `out`. Reports the amount read even on failure.
    pub fn column(
        &mut self,
        input: InputSeries,
        out: &mut Series,
        notes: &mut Annotations,
    ) -> (ReadAmount, Result<(), Error>) {
        let mut read = ReadAmount::default();
        // The node of a `Ready` leaf was measured when it was evaluated.
        let mark =
            self.probe.as_ref().filter(|_| !matches!(self.leaf, Leaf::Ready)).map(|probe| probe.recorder.start());
        let outcome = self.try_column(input, out, notes, &mut read);
        if let Some((probe, mark)) = self.probe.as_ref().zip(mark) {
            probe.recorder.record_series(self.node, mark, read.samples as u64, out);
        }
        (read, outcome)
    }

    fn try_column(
        &mut self,
        input: InputSeries,
        out: &mut Series,
        notes: &mut Annotations,
        read: &mut ReadAmount,
    ) -> Result<(), Error> {
        match input {
            InputSeries::Stored(mut series) => {
                // The histograms of the last series leave their memory to those of this one.
                self.samples.clear();
                self.read_samples(series.cursor.as_mut())?;
                self.hours.read(series.cursor.as_mut(), &self.columns)?;
                if let Some(estimator) = &self.estimator {
                    self.unknown = estimator.estimate(&mut self.columns, &mut self.hours)?;
                }
                let run_bytes = if self.runs.is_empty() { 0 } else { self.runs.heap_bytes() };
                let bytes = self.columns.heap_bytes() + run_bytes + size_of_val(&*self.hours.all);
                *read = ReadAmount { samples: self.columns.len() + self.runs.len() + self.hours.all.len(), bytes };
                (out.labels, out.dropped) = (series.labels, false);
            }
            InputSeries::Made(series) => {
                let Leaf::Subquery { grid, .. } = &self.leaf else {
                    *out = series;
                    return Ok(());
                };
                self.samples.take_steps(&series.column, *grid);
                (out.labels, out.dropped) = (series.labels, series.dropped);
            }
        }
        self.eval_leaf(out, notes)
    }

    /// Fills `runs` if the leaf can use them, and otherwise `columns`.
    fn read_samples(&mut self, cursor: &mut dyn SampleCursor) -> Result<(), Error> {
        if !self.runs.is_empty() {
            self.runs.clear();
        }
        let is_rate = matches!(&self.leaf, Leaf::Range(function) if function.is_counter_rate());
        if is_rate && self.estimator.is_none() && cursor.has_runs() {
            cursor.read_runs(&mut self.runs).map_err(Error::Storage)?;
        }
        read_all(cursor, &mut self.columns, &mut self.scratch)?;
        let counter = MonotonicCounter { runs: &self.runs, with_starts: self.rules.with_starts, totals: false };
        if !self.runs.is_empty() && !counter.is_valid() {
            std::mem::take(&mut self.runs).append_to(&mut self.columns);
        }
        Ok(())
    }

    /// Computes the column of `out` from the samples that were read last.
    fn eval_leaf(&mut self, out: &mut Series, notes: &mut Annotations) -> Result<(), Error> {
        match &mut self.leaf {
            Leaf::Ready => {}
            Leaf::Select { windows, pick, span } => {
                if *pick == SelectorOutput::Totals {
                    totals_only(&mut self.columns);
                }
                let mut found = Findings::default();
                select(&self.columns, windows, *pick, &mut out.column, &mut found);
                // Reading the labels would be a cache miss for every series.
                if !found.is_empty() {
                    range_histogram::note(found, out.labels.metric(), *span, notes);
                }
            }
            Leaf::Range(function) if !self.runs.is_empty() => {
                let counter = monotonic(&self.runs, function, self.rules);
                function.eval_monotonic(&out.labels, counter, &mut out.column, notes)?;
            }
            Leaf::Range(function) => {
                if function.needs_only_totals(&self.columns) {
                    totals_only(&mut self.columns);
                }
                self.samples.take(&mut self.columns, self.rules.with_starts);
                if function.function == FunctionName::AvgOverTime {
                    self.hours.check_sums()?;
                }
                match self.hours.is_used {
                    true => {
                        function.eval_rollup(&out.labels, &self.hours.all, &self.samples, &mut out.column, notes)?
                    }
                    false => function.eval(&out.labels, &self.samples, &mut out.column, notes)?,
                }
                estimate::withhold(&self.unknown, function, &mut out.column, (notes, estimate::NO_SPREAD));
                annotate_non_counter(function, out, &mut self.last_metric, self.rules.type_labels, notes);
            }
            Leaf::Subquery { function, .. } => {
                function.eval(&out.labels, &self.samples, &mut out.column, notes)?;
                estimate::withhold(&self.unknown, function, &mut out.column, (notes, estimate::SMOOTHED_SUBQUERY));
                annotate_non_counter(function, out, &mut self.last_metric, self.rules.type_labels, notes);
            }
        }
        if self.leaf.drops_names() {
            remove_name(out, self.rules.removal, false);
        }
        Ok(())
    }

    /// Counts the samples used for the most recent series. Call it before applying the stages.
    pub fn count(&self, series: &Series, counts: &mut SampleCounts) {
        match &self.leaf {
            Leaf::Ready => {}
            Leaf::Select { windows, .. } => counts.selected(self.node, windows.grid, &series.column),
            Leaf::Range(function) if !self.runs.is_empty() => {
                counts.monotonic(self.node, &function.windows, monotonic(&self.runs, function, self.rules))
            }
            Leaf::Range(function) if self.hours.is_used => {
                counts.summarised(self.node, &function.windows, &self.samples, &self.hours.all)
            }
            Leaf::Range(function) => counts.windowed(self.node, &function.windows, &self.samples, true),
            Leaf::Subquery { function, .. } => counts.windowed(self.node, &function.windows, &self.samples, false),
        }
    }

    /// Applies all stages; returns `false` if no samples remain.
    pub fn stage(&self, series: &mut Series, notes: &mut Annotations) -> bool {
        if series.column.is_empty() {
            return false;
        }
        self.stages.iter().enumerate().for_each(|(position, stage)| self.apply_at(position, stage, series, notes));
        self.stages.is_empty() || !series.column.is_empty()
    }

    /// Like [`Worker::apply`], and measures the stage if the query is profiled. `position` counts from the leaf.
    pub(super) fn apply_at(&self, position: usize, stage: &Stage, series: &mut Series, notes: &mut Annotations) {
        let measured = self.probe.as_ref().and_then(|probe| Some((probe, probe.stages[position]?)));
        let Some((probe, node)) = measured else { return self.apply(stage, series, notes) };
        let mark = probe.recorder.start();
        self.apply(stage, series, notes);
        probe.recorder.record_series(node, mark, 0, series);
    }

    /// Applies one stage, including its name removal.
    pub fn apply(&self, stage: &Stage, series: &mut Series, notes: &mut Annotations) {
        stage.apply(series, notes);
        if stage.drops_name() {
            remove_name(series, self.rules.removal, stage.keeps_metadata());
        }
    }
}

fn monotonic<'a>(runs: &'a HistogramRuns, function: &RangeFunction, options: SeriesOptions) -> MonotonicCounter<'a> {
    MonotonicCounter { runs, with_starts: options.with_starts, totals: function.totals }
}

/// Removes the metric name, or marks it for removal. `keep_metadata` keeps the `__type__` and `__unit__` labels.
fn remove_name(series: &mut Series, removal: NameRemoval, keep_metadata: bool) {
    match removal {
        NameRemoval::Delayed => series.dropped = true,
        NameRemoval::AtOnce if keep_metadata => series.labels = drop_name(&series.labels),
        NameRemoval::AtOnce => series.labels = drop_reserved(&series.labels),
    }
}

/// Adds an info annotation if `rate` or `increase` is applied to a metric that does not look like a counter.
fn annotate_non_counter(
    function: &RangeFunction,
    series: &Series,
    last_metric: &mut String,
    type_labels: bool,
    notes: &mut Annotations,
) {
    if !matches!(function.function, FunctionName::Rate | FunctionName::Increase) {
        return;
    }
    let metric = series.labels.metric();
    let has_counter_suffix = ["_total", "_sum", "_count", "_bucket"].iter().any(|suffix| metric.ends_with(suffix));
    if metric.is_empty()
        || (!type_labels && (has_counter_suffix || *last_metric == metric))
        || series.column.first_float().is_none()
    {
        return;
    }
    if !type_labels {
        metric.clone_into(last_metric);
        let text = "metric might not be a counter, name does not end in _total/_sum/_count/_bucket:";
        notes.info(function.span, format!("{text} {}", Quoted(metric)));
        return;
    }
    let declared_type = series.labels.get(TYPE_LABEL);
    if declared_type != "counter" && declared_type != "histogram" {
        let text = "metric might not be a counter, __type__ label is not set to \"counter\" or \"histogram\"";
        notes.info(function.span, format!("{text}, got {}: {}", Quoted(declared_type), Quoted(metric)));
    }
}
