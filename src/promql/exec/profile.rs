//! Measures the series, samples and time of each expression of a query.
//!
//! *Terms:* a *streamed* node has no stored value: its consumer pulls one series at a time through a *pipeline*, which
//! is a *leaf* and the per-sample *stages* after it.
//!
//! *Flow:* a [`Recorder`] measures one evaluation by plan node. If the evaluation succeeds, the [`Profiler`] adds the
//! figures to those of earlier evaluations, by position in the query text.
//!
//! *Invariants:* measuring never changes a value. A node's time excludes that of its inputs, which requires that one
//! thread evaluates the query.
//!
//! *Not here:* the tree that users see (`promql::explain`), the cost of fetching (`query::storage::read_trace`).

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::column::{RangeSeries, Series, Value};
use crate::functions::window::is_absent;
use crate::plan::{NodeId, Op, Plan};
use crate::position::Span;
use crate::source::SelectedSeries;

/// Reads a monotonic clock.
pub type Stopwatch = Arc<dyn Fn() -> Duration + Send + Sync>;

/// A number of series, and of their samples.
#[derive(Debug, Clone, Copy, Default)]
pub struct Amount {
    pub series: u64,
    pub samples: u64,
}

impl Amount {
    fn add_series(&mut self, series: &Series) {
        let samples = series.column.values.iter().filter(|v| !is_absent(**v)).count() + series.column.histograms.len();
        self.series += u64::from(samples > 0);
        self.samples += samples as u64;
    }

    /// `None` for a scalar or string.
    fn of(value: &Value) -> Option<Self> {
        let mut amount = Self::default();
        match value {
            Value::Scalar(_) | Value::Text(_) => return None,
            Value::Vector(vector) => vector.series.iter().for_each(|series| amount.add_series(series)),
            Value::Matrix(all) => {
                amount.series = all.len() as u64;
                amount.samples = all.iter().map(RangeSeries::samples).sum::<usize>() as u64;
            }
        }
        Some(amount)
    }

    /// Combines the amounts of two time ranges, which mostly have the same series.
    fn followed_by(earlier: Option<Self>, later: Option<Self>) -> Option<Self> {
        let combine = |a: Self, b: Self| Self { series: a.series.max(b.series), samples: a.samples + b.samples };
        earlier.into_iter().chain(later).reduce(combine)
    }
}

/// The cost of one expression, without that of its operands.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExprCost {
    /// The stored data that the expression read itself.
    pub read: Option<Amount>,
    pub output: Option<Amount>,
    pub time: Duration,
    /// Whether the value was taken from an equal expression.
    pub is_reused: bool,
    /// The part of the samples that other cluster nodes read.
    pub remote_samples: Option<u64>,
}

impl ExprCost {
    /// Adds the cost of other series.
    pub(crate) fn add(&mut self, other: &Self) {
        let sum = |a: Amount, b: Amount| Amount {
            series: a.series.saturating_add(b.series),
            samples: a.samples.saturating_add(b.samples),
        };
        self.read = self.read.into_iter().chain(other.read).reduce(sum);
        self.output = self.output.into_iter().chain(other.output).reduce(sum);
        self.time = self.time.saturating_add(other.time);
        self.remote_samples = self.remote_samples.into_iter().chain(other.remote_samples).reduce(u64::saturating_add);
    }
}

/// The costs of a query's expressions.
#[derive(Debug, Clone, Default)]
pub struct Profile {
    pub costs: HashMap<Span, ExprCost>,
    /// The number of time ranges that were evaluated separately.
    pub evaluations: usize,
}

/// Collects the [`Profile`] of one query.
pub struct Profiler {
    now: Stopwatch,
    profile: Mutex<Profile>,
}

impl fmt::Debug for Profiler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Profiler").finish_non_exhaustive()
    }
}

impl Profiler {
    pub fn new(now: Stopwatch) -> Self {
        Self { now, profile: Mutex::default() }
    }

    pub fn profile(&self) -> Profile {
        self.profile.lock().clone()
    }

    /// Starts to measure an evaluation over `sets`, the series of each request of the plan.
    pub(super) fn begin(&self, plan: &Plan, sets: &[Vec<SelectedSeries>]) -> Arc<Recorder> {
        let fetched = |request: usize| Amount { series: sets.get(request).map_or(0, Vec::len) as u64, samples: 0 };
        let costs = plan.nodes.iter().map(|node| ExprCost {
            read: node.op.request().map(fetched),
            output: node.streamed.then(Amount::default),
            is_reused: matches!(node.op, Op::Same(_)),
            ..ExprCost::default()
        });
        let state = RecorderState { costs: costs.collect(), recorded_time: Duration::ZERO };
        Arc::new(Recorder { now: Arc::clone(&self.now), state: Mutex::new(state) })
    }

    /// Adds a successful evaluation to the profile.
    pub(super) fn commit(&self, plan: &Plan, recorder: &Recorder) {
        let mut profile = self.profile.lock();
        profile.evaluations += 1;
        for (span, cost) in by_span(plan, &recorder.state.lock().costs) {
            let total = profile.costs.entry(span).or_default();
            total.read = Amount::followed_by(total.read, cost.read);
            total.output = Amount::followed_by(total.output, cost.output);
            total.time += cost.time;
            total.is_reused |= cost.is_reused;
            total.remote_samples = total.remote_samples.into_iter().chain(cost.remote_samples).reduce(|a, b| a + b);
        }
    }
}

/// Assigns the costs of plan nodes to expressions. Of several nodes for one expression, the last yields its value.
fn by_span(plan: &Plan, costs: &[ExprCost]) -> HashMap<Span, ExprCost> {
    let mut found: HashMap<Span, ExprCost> = HashMap::new();
    for (at, (node, mut cost)) in plan.nodes.iter().zip(costs.iter().copied()).enumerate() {
        let mut span = node.span;
        // The selector that `info` adds has no text of its own.
        if let Some(next) = plan.nodes.get(at + 1)
            && matches!(next.op, Op::Info { info, .. } if info.0 as usize == at)
        {
            (span, cost.is_reused) = (next.span, false);
        }
        // A range function and its selector are one plan node.
        if let Op::RangeCall { range, .. } = &node.op
            && let Some(read) = cost.read.take()
        {
            found.insert(range.span, ExprCost { read: Some(read), output: Some(read), ..ExprCost::default() });
        }
        let total = found.entry(span).or_default();
        *total = ExprCost {
            read: total.read.or(cost.read),
            output: cost.output,
            time: total.time + cost.time,
            is_reused: total.is_reused || cost.is_reused,
            remote_samples: total.remote_samples.or(cost.remote_samples),
        };
    }
    found
}

/// Measures one evaluation.
pub(crate) struct Recorder {
    now: Stopwatch,
    state: Mutex<RecorderState>,
}

struct RecorderState {
    /// Indexed by plan node.
    costs: Vec<ExprCost>,
    /// The sum of the nodes' times.
    recorded_time: Duration,
}

/// The start of a measurement: the clock's time minus the time already assigned to nodes. Measurements can therefore
/// nest, and the outer one excludes the inner ones.
#[derive(Clone, Copy)]
pub(crate) struct Mark(Duration);

impl Recorder {
    pub(crate) fn start(&self) -> Mark {
        Mark((self.now)().saturating_sub(self.state.lock().recorded_time))
    }

    fn record(&self, node: NodeId, since: Mark, samples_read: u64, set_output: impl FnOnce(&mut Option<Amount>)) {
        let time = self.start().0.saturating_sub(since.0);
        let mut state = self.state.lock();
        state.recorded_time += time;
        let cost = &mut state.costs[node.0 as usize];
        cost.time += time;
        cost.read.iter_mut().for_each(|read| read.samples += samples_read);
        set_output(&mut cost.output);
    }

    /// Records that a node of a pipeline computed one series.
    pub(crate) fn record_series(&self, node: NodeId, since: Mark, samples_read: u64, series: &Series) {
        self.record(node, since, samples_read, |output| output.get_or_insert_default().add_series(series));
    }

    /// Records the whole value of a node. `samples_read` excludes the samples that a pipeline read.
    pub(crate) fn record_value(&self, node: NodeId, since: Mark, samples_read: u64, value: &Value) {
        self.record(node, since, samples_read, |output| *output = Amount::of(value));
    }

    /// Records the number of series that a node read in batches.
    pub(crate) fn record_fetched(&self, node: NodeId, series: u64) {
        self.state.lock().costs[node.0 as usize].read.get_or_insert_default().series = series;
    }

    pub(crate) fn costs(&self) -> Vec<ExprCost> {
        self.state.lock().costs.clone()
    }

    /// Forgets the series and samples since [`Recorder::costs`] returned `earlier`. The time stays, as it was spent.
    pub(crate) fn restore_amounts(&self, earlier: &[ExprCost]) {
        for (cost, earlier) in self.state.lock().costs.iter_mut().zip(earlier) {
            (cost.read, cost.output) = (earlier.read, earlier.output);
        }
    }

    pub(crate) fn record_time(&self, node: NodeId, since: Mark) {
        self.record(node, since, 0, |_| {});
    }

    /// Adds what another recorder has measured.
    pub(crate) fn add(&self, node: NodeId, cost: &ExprCost) {
        let total = &mut self.state.lock().costs[node.0 as usize];
        total.add(cost);
        total.output.get_or_insert_default();
    }
}

/// Connects a pipeline to the recorder.
#[derive(Clone)]
pub(crate) struct PipelineProbe {
    pub recorder: Arc<Recorder>,
    /// The plan nodes of the stages, from the leaf outwards; `None` for the second stage of a node.
    pub stages: Vec<Option<NodeId>>,
}
