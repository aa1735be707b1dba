//! Evaluates the nodes of a plan in order.
//!
//! *Invariants:* a node's value is moved to its last consumer and freed there. Its bytes stay charged until that
//! consumer finishes, unless the consumer reuses the columns. Streamed nodes have no stored value: their consumer pulls
//! one series at a time.
//!
//! *Not here:* the individual operators (the other modules of `exec`), reuse of common subexpressions (`exec::shared`).

use std::collections::BTreeMap;
use std::sync::Arc;

use super::EngineOptions;
use super::calls::call::{self, EvaluatedCall};
use super::calls::info::info;
use super::calls::range::{self, RangeFunction};
use super::column::{Column, ScalarColumn, Series, Value, Vector};
use super::control::{Budget, CancelToken};
use super::error::Error;
use super::estimate::{Estimator, overlaps};
use super::operators::binary::ElementwiseOp;
use super::operators::join::Join;
use super::operators::set::set_operation;
use super::pipeline::helpers::Helpers;
use super::pipeline::pass::BatchedRequest;
use super::pipeline::reader::{RangeSamples, SeriesHours, read_all};
use super::pipeline::stage::Stage;
use super::pipeline::stream::{
    Context, Pipeline, RankedSeries, computed_input, in_reading_order, per_step, stored_input,
};
use super::pipeline::work::{Leaf, NameRemoval, SeriesOptions};
use super::profile::{PipelineProbe, Recorder};
use super::result::RangeSeries;
use super::shared::{AnnotationRecorder, FetchedSeries, ValueStore};
use crate::annotations::Annotations;
use crate::functions::{math, time};
use crate::operator::BinaryOp;
use crate::plan::division::Lookup;
use crate::plan::estimated::Estimates;
use crate::plan::{NodeId, Op, Plan, RangeInput, RangeVector, SelectorOutput};
use crate::signature::FunctionName;
use crate::source::SelectedSeries;
use metrolith_model::histogram::variance;
use metrolith_model::{Columns, Labels};

/// The state of a running evaluation.
pub struct Evaluation<'a> {
    pub(super) plan: &'a Plan,
    options: EngineOptions,
    values: ValueStore,
    fetched: FetchedSeries,
    /// The requests that storage answers in batches, by index. They have no series in `fetched`.
    pub(super) batched: BTreeMap<usize, BatchedRequest<'a>>,
    /// Whether each request of the plan may have been fetched unsorted.
    pub(super) counted_requests: Vec<bool>,
    pub(super) budget: Budget,
    /// Samples and bytes held in `values`.
    retained: (usize, usize),
    cancel: &'a CancelToken,
    /// Helper threads that all queries share.
    helpers: &'a Helpers,
    pub(super) notes: Annotations,
    /// Records the annotations of common subexpressions, so that each reuse (`Op::Same`) can repeat them.
    shared_notes: AnnotationRecorder,
    pub(super) removal: NameRemoval,
    /// A step's result may depend on other steps, so the steps cannot be cached separately.
    pub(super) entangled: bool,
    /// Set if the query is profiled.
    pub(super) recorder: Option<Arc<Recorder>>,
    /// The effect of expired raw samples.
    pub(super) estimates: Estimates,
}

impl<'a> Evaluation<'a> {
    /// Creates an evaluation over fetched series, one set per request of the plan.
    pub fn new(
        plan: &'a Plan,
        options: EngineOptions,
        sets: Vec<Vec<SelectedSeries>>,
        budget: Budget,
        (cancel, helpers): (&'a CancelToken, &'a Helpers),
        notes: Annotations,
    ) -> Self {
        let removal = if options.delayed_name_removal { NameRemoval::Delayed } else { NameRemoval::AtOnce };
        let (values, fetched) = (ValueStore::new(plan), FetchedSeries::new(plan, sets));
        let retained = (0, plan.nodes.len() * size_of::<Option<Value>>());
        Self {
            plan,
            options,
            values,
            fetched,
            batched: BTreeMap::new(),
            counted_requests: plan.counted_requests(),
            budget,
            retained,
            cancel,
            helpers,
            notes,
            shared_notes: AnnotationRecorder::default(),
            removal,
            entangled: false,
            recorder: None,
            estimates: Estimates::default(),
        }
    }

    /// Evaluates all nodes and returns the value of the root.
    pub fn run(&mut self) -> Result<Value, Error> {
        self.run_with(Self::eval_and_store)
    }

    pub(super) fn run_with(
        &mut self,
        mut eval: impl FnMut(&mut Self, NodeId) -> Result<(), Error>,
    ) -> Result<Value, Error> {
        for id in (0..self.plan.nodes.len() as u32).map(NodeId) {
            self.shared_notes.begin(self.plan, id, &mut self.notes);
            if !self.plan.node(id).streamed {
                eval(self, id)?;
                self.shared_notes.end(id, &mut self.notes);
            }
        }
        self.take(self.plan.root)
    }

    /// Evaluates one node and stores its value.
    pub(super) fn eval_and_store(&mut self, id: NodeId) -> Result<(), Error> {
        self.cancel.check()?;
        let (mark, read_before) = (self.recorder.as_ref().map(|recorder| recorder.start()), self.budget.samples_read);
        let value = self.eval(id)?;
        if let Some((recorder, mark)) = self.recorder.as_ref().zip(mark) {
            // All other nodes read through a pipeline, which records the samples itself.
            let is_matrix = matches!(self.plan.node(id).op, Op::Matrix(_));
            recorder.record_value(id, mark, if is_matrix { self.budget.samples_read - read_before } else { 0 }, &value);
        }
        self.store(id, value)
    }

    /// Stores the value of a node, whose consumed inputs and temporaries have been freed.
    pub(super) fn store(&mut self, id: NodeId, value: Value) -> Result<(), Error> {
        self.lend(id, value);
        self.budget.settle(self.retained.0, self.retained.1)
    }

    /// Stores a value without charging it.
    pub(super) fn lend(&mut self, id: NodeId, value: Value) {
        let (samples, bytes) = value.size();
        self.retained = (self.retained.0 + samples, self.retained.1 + bytes);
        self.values.keep(id, value);
    }

    pub(super) fn peek(&self, id: NodeId) -> Option<&Value> {
        self.values.peek(id)
    }

    pub(super) fn join<'p>(&self, id: NodeId, lookup: &Lookup<'p>) -> Join<'p> {
        let node = self.plan.node(id);
        let elements = ElementwiseOp { op: lookup.op, return_bool: lookup.return_bool, span: node.span };
        Join { elements, matching: lookup.matching, removal: self.removal, steps: node.grid.len() }
    }

    /// Returns the annotations, budget and `entangled` flag ([`QueryStats::entangled`](super::result::QueryStats)).
    pub fn into_parts(self) -> (Annotations, Budget, bool) {
        (self.notes, self.budget, self.entangled)
    }

    fn eval(&mut self, id: NodeId) -> Result<Value, Error> {
        let plan = self.plan;
        let node = plan.node(id);
        let steps = node.grid.len();
        match &node.op {
            Op::Number(v) => Ok(Value::Scalar(ScalarColumn::Same(*v))),
            Op::String(bytes) => Ok(Value::Text(bytes.clone())),
            Op::Time => {
                self.budget.check_fits(8 * steps)?;
                Ok(Value::Scalar(ScalarColumn::Steps(node.grid.iter().map(|t| t as f64 / 1000.0).collect())))
            }
            Op::Matrix(range) => self.matrix(id, range),
            Op::Repeat(input) => self.repeat(*input, steps),
            Op::Same(original) => {
                self.shared_notes.repeat(*original, (plan.span(*original), node.span), &mut self.notes);
                self.take(*original)
            }
            Op::ScalarBinary { op: op @ (BinaryOp::TrimUpper | BinaryOp::TrimLower), .. } => {
                Err(Error::query(format!("operator \"{op}\" not allowed for Scalar operations")))
            }
            Op::ScalarBinary { op, lhs, rhs } => {
                let (l, r) = (self.scalar(*lhs)?, self.scalar(*rhs)?);
                if let (ScalarColumn::Same(l), ScalarColumn::Same(r)) = (&l, &r) {
                    return Ok(Value::Scalar(ScalarColumn::Same(math::arithmetic(*op, *l, *r))));
                }
                self.budget.check_fits(8 * steps)?;
                let values = (0..steps).map(|s| math::arithmetic(*op, l.at(s), r.at(s)));
                Ok(Value::Scalar(ScalarColumn::Steps(values.collect())))
            }
            Op::VectorBinary { op, lhs, rhs, return_bool, matching } => {
                let [left, right] = [lhs, rhs].map(|side| self.estimates.steps(plan, *side));
                let (mut lhs, mut rhs) = (self.vector(*lhs)?.series, self.vector(*rhs)?.series);
                if op.is_set() {
                    return Ok(Value::Vector(set_operation(*op, lhs, rhs, matching, steps, &mut self.budget)?.into()));
                }
                let elements = ElementwiseOp { op: *op, return_bool: *return_bool, span: node.span };
                let join = Join { elements, matching, removal: self.removal, steps };
                if left + right > 0 && overlaps::separate(&join, [(&mut lhs, left), (&mut rhs, right)], &self.budget)? {
                    self.notes.warning(node.span, overlaps::WARNING.to_owned());
                    self.entangled = true;
                }
                Ok(Value::Vector(join.eval(lhs, rhs, &mut self.notes, &mut self.budget)?.into()))
            }
            Op::Aggregate { .. } => self.aggregate(id),
            Op::Absent { input, labels } => {
                let vector = self.vector(*input)?;
                Ok(call::absent(&vector.series, labels, steps))
            }
            Op::Info { input, info: series, matchers } => {
                let estimated = self.estimates.steps(plan, *series);
                let (base, mut series) = (self.vector(*input)?, self.vector(*series)?);
                overlaps::break_ties(&mut series.series, estimated);
                Ok(Value::Vector(info(base.series, &series.series, matchers, steps, &mut self.budget)?.into()))
            }
            Op::RangeCall { function: FunctionName::AbsentOverTime, range, .. } => {
                let found = self.collect(id)?;
                Ok(call::absent(&found.series, &range.absent, steps))
            }
            Op::Call { function, args } if node.op.streams().is_none() => self.call(*function, args, id),
            _ => Ok(Value::Vector(self.collect(id)?)),
        }
    }

    /// Takes a node's value. Its bytes stay charged until the consumer finishes.
    pub(super) fn take(&mut self, id: NodeId) -> Result<Value, Error> {
        let consumed = self.values.take(id);
        let consumed = consumed.ok_or_else(|| Error::query("BUG: a node was used before it was evaluated"))?;
        let (samples, bytes) = consumed.value.size();
        if consumed.last {
            self.retained = (self.retained.0 - samples, self.retained.1 - bytes);
            self.budget.release(samples, 0);
        } else {
            // Not the last use, so this value is a copy.
            self.budget.hold(0, bytes)?;
        }
        Ok(consumed.value)
    }

    /// Like [`Evaluation::take`], but releases the bytes because the consumer reuses the columns in its own value.
    fn take_and_release(&mut self, id: NodeId) -> Result<Value, Error> {
        let value = self.take(id)?;
        self.budget.release(0, value.size().1);
        Ok(value)
    }

    pub(super) fn vector(&mut self, id: NodeId) -> Result<Vector, Error> {
        match self.take(id)? {
            Value::Vector(v) => Ok(v),
            _ => Err(Error::query("BUG: operand is not an instant vector")),
        }
    }

    pub(super) fn scalar(&mut self, id: NodeId) -> Result<ScalarColumn, Error> {
        match self.take(id)? {
            Value::Scalar(v) => Ok(v),
            _ => Err(Error::query("BUG: operand is not a scalar")),
        }
    }

    fn scalars(&mut self, ids: &[NodeId]) -> Result<Vec<ScalarColumn>, Error> {
        ids.iter().map(|id| self.scalar(*id)).collect()
    }

    fn take_fetched(&mut self, request: usize) -> Vec<RankedSeries> {
        stored_input(self.fetched.take(request))
    }

    fn call(&mut self, function: FunctionName, args: &[NodeId], id: NodeId) -> Result<Value, Error> {
        let plan = self.plan;
        let in_place = call::works_in_place(function);
        let take = |a: &NodeId| if in_place { self.take_and_release(*a) } else { self.take(*a) };
        let values = args.iter().map(take).collect::<Result<Vec<_>, _>>()?;
        let spans = args.iter().map(|a| plan.span(*a)).collect();
        let node = plan.node(id);
        let (span, grid, removal) = (node.span, node.grid, self.removal);
        let call =
            EvaluatedCall { function, args: values, spans, span, grid, instant: grid.start == grid.end, removal };
        call.eval(&mut self.notes, &mut self.budget)
    }

    /// Builds the pipeline that ends at node `id`, consuming its input series and scalar arguments. Also returns
    /// the node of its leaf, unless that only passes on series that are already computed.
    pub(super) fn pipeline(&mut self, id: NodeId) -> Result<(Pipeline, Option<NodeId>), Error> {
        let plan = self.plan;
        let (mut at, mut stages) = (id, Vec::new());
        let (leaf, series) = loop {
            let node = plan.node(at);
            // A node that is already evaluated becomes the leaf, rather than being run again as a stage.
            if self.values.has(at) {
                break (Leaf::Ready, self.take_evaluated(at)?);
            }
            // `streams` returns the input of an operation that transforms each sample independently.
            if let Some(input) = node.op.streams() {
                stages.push((self.stage(at)?, Some(at)));
                at = input;
                continue;
            }
            break match &node.op {
                // With start timestamps disabled, the result is empty.
                Op::Select { pick: SelectorOutput::StartTimestamp, .. } if !self.options.use_start_timestamps => {
                    (Leaf::Ready, Vec::new())
                }
                Op::Select { request, windows, pick } => {
                    (Leaf::Select { windows: *windows, pick: *pick, span: node.span }, self.take_fetched(*request))
                }
                Op::RangeCall { function, range, params } => {
                    let steps = range.windows.grid.len();
                    self.budget.hold(0, 8 * steps * params.len())?;
                    let values = per_step(self.scalars(params)?, steps);
                    self.range_leaf(*function, range, (params, values))?
                }
                _ => (Leaf::Ready, self.take_evaluated(at)?),
            };
        };
        let (stages, stage_nodes): (Vec<_>, Vec<_>) = stages.into_iter().rev().unzip();
        let options = self.options;
        let (with_starts, type_labels) = (options.use_start_timestamps, options.type_and_unit_labels);
        let series_options = SeriesOptions { removal: self.removal, with_starts, type_labels };
        let probe = self.recorder.clone().map(|recorder| PipelineProbe { recorder, stages: stage_nodes });
        let reader = (!matches!(leaf, Leaf::Ready)).then_some(at);
        let pipeline = Pipeline::new((leaf, series), at, stages, series_options);
        let pipeline = pipeline.withholding_until(self.estimates.smoothed_until(plan, at));
        Ok((pipeline.with_probe(probe).with_estimator(self.estimator(at)), reader))
    }

    fn estimator(&self, id: NodeId) -> Option<Estimator> {
        self.estimates.leaves.get(&id).map(|leaf| Estimator { leaf: *leaf, options: self.options })
    }

    /// Takes the series of an evaluated node as pipeline input, unchanged.
    fn take_evaluated(&mut self, id: NodeId) -> Result<Vec<RankedSeries>, Error> {
        match self.take_and_release(id)? {
            Value::Vector(v) => Ok(computed_input(v.series)),
            _ => Err(Error::query("BUG: operand is not an instant vector")),
        }
    }

    fn range_leaf(
        &mut self,
        function: FunctionName,
        range: &RangeVector,
        (params, values): (&[NodeId], Vec<Vec<f64>>),
    ) -> Result<(Leaf, Vec<RankedSeries>), Error> {
        // Annotations of `quantile_over_time` point at its first argument, the quantile.
        let quantile_param = params.first().filter(|_| function == FunctionName::QuantileOverTime);
        let span = quantile_param.map_or(range.span, |p| self.plan.span(*p));
        let function = Box::new(RangeFunction::new(function, range, span, values, self.cancel)?);
        Ok(match range.input {
            RangeInput::Stored(request) => (Leaf::Range(function), self.take_fetched(request)),
            RangeInput::Subquery(inner) => {
                let grid = self.plan.node(inner).grid;
                (Leaf::Subquery { grid, function }, computed_input(self.vector_or_scalar(inner)?.series))
            }
        })
    }

    /// The value of a node as a vector; a scalar is a series without labels.
    fn vector_or_scalar(&mut self, id: NodeId) -> Result<Vector, Error> {
        let steps = self.plan.node(id).grid.len();
        match self.take(id)? {
            Value::Scalar(scalar) => {
                self.budget.hold(0, 8 * steps)?;
                let column = Column { values: scalar.to_vec(steps), histograms: Vec::new() };
                Ok(vec![Series { labels: Labels::empty(), dropped: false, column }].into())
            }
            Value::Vector(v) => Ok(v),
            _ => Err(Error::query("BUG: operand is neither vector nor scalar")),
        }
    }

    pub(super) fn stage(&mut self, id: NodeId) -> Result<Stage, Error> {
        use FunctionName as F;
        let plan = self.plan;
        let node = plan.node(id);
        Ok(match &node.op {
            Op::VectorScalar { op, scalar, scalar_left, return_bool, .. } => Stage::Scalar {
                op: *op,
                scalar: self.scalar(*scalar)?,
                left: *scalar_left,
                return_bool: *return_bool,
                span: node.span,
            },
            Op::Call { function, args } => {
                let mut scalars = self.scalars(&args[1..])?.into_iter();
                let mut next = |default: f64| scalars.next().unwrap_or(ScalarColumn::Same(default));
                match function {
                    F::Round => Stage::Round(next(1.0)),
                    F::Clamp => Stage::Clamp(next(f64::NEG_INFINITY), next(f64::INFINITY)),
                    F::ClampMin => Stage::Clamp(next(f64::NEG_INFINITY), ScalarColumn::Same(f64::INFINITY)),
                    F::ClampMax => Stage::Clamp(ScalarColumn::Same(f64::NEG_INFINITY), next(f64::INFINITY)),
                    F::Timestamp => Stage::StepTime(node.grid),
                    F::StartTimestamp => Stage::Nothing,
                    F::HistogramCount => Stage::Histogram(|h| h.count),
                    F::HistogramSum => Stage::Histogram(|h| h.sum),
                    F::HistogramAvg => Stage::Histogram(|h| h.sum / h.count),
                    F::HistogramStddev => Stage::Histogram(|h| variance(h).sqrt()),
                    F::HistogramStdvar => Stage::Histogram(variance),
                    name => match math::unary(*name).or_else(|| time::calendar(*name)) {
                        Some(f) => Stage::Math(f),
                        None => return Err(Error::query(format!("BUG: {name:?} is not a per-sample function"))),
                    },
                }
            }
            _ => Stage::Negate,
        })
    }

    /// Runs a node's pipeline and collects its series.
    fn collect(&mut self, id: NodeId) -> Result<Vector, Error> {
        let series =
            self.with_pass(id, |this, pass| match this.removal == NameRemoval::AtOnce && this.may_collide(pass)? {
                true => pass.collect_at_once(&mut this.context()),
                false => pass.collect(&mut this.context()),
            })?;
        Ok(series.into())
    }

    /// The number of series that were read in batches.
    pub(super) fn batched_series(&self) -> u64 {
        self.batched.values().map(|request| request.series).sum()
    }

    pub(super) fn context(&mut self) -> Context<'_> {
        let Self { notes, budget, cancel, helpers, options, .. } = self;
        Context { notes, budget, cancel, helpers, max_bytes: options.limits.max_bytes }
    }

    /// Evaluates a range selector or subquery to its raw samples.
    fn matrix(&mut self, id: NodeId, range: &RangeVector) -> Result<Value, Error> {
        let mut samples = RangeSamples::default();
        let mut out: Vec<RangeSeries> = Vec::new();
        match range.input {
            RangeInput::Stored(request) => {
                let (mut columns, mut scratch) = (Columns::default(), Columns::default());
                for (_, mut series) in in_reading_order(self.fetched.take(request)) {
                    self.cancel.check()?;
                    read_all(series.cursor.as_mut(), &mut columns, &mut scratch)?;
                    if let Some(estimator) = self.estimator(id) {
                        let mut hours = SeriesHours::default();
                        hours.read(series.cursor.as_mut(), &columns)?;
                        estimator.complete(&mut columns, &hours.all);
                    }
                    self.budget.samples_read += columns.len() as u64;
                    self.budget.check_fits(columns.heap_bytes())?;
                    samples.take(&mut columns, false);
                    if let Some(counts) = &mut self.budget.counts {
                        counts.windowed(id, &range.windows, &samples, true);
                    }
                    let series = RangeSeries { labels: series.labels, ..range::matrix(&samples, range) };
                    self.budget.hold(series.samples(), series.bytes())?;
                    out.push(series);
                }
            }
            RangeInput::Subquery(inner) => {
                let grid = self.plan.node(inner).grid;
                for series in self.vector_or_scalar(inner)?.series {
                    self.cancel.check()?;
                    samples.take_steps(&series.column, grid);
                    let labels =
                        if series.dropped { super::labels::drop_reserved(&series.labels) } else { series.labels };
                    let series = RangeSeries { labels, ..range::matrix(&samples, range) };
                    self.budget.hold(series.samples(), series.bytes())?;
                    out.push(series);
                }
            }
        }
        out.retain(|s| !s.floats.is_empty() || !s.histograms.is_empty());
        Ok(Value::Matrix(out))
    }

    /// Repeats a single-step value at every step.
    fn repeat(&mut self, input: NodeId, steps: usize) -> Result<Value, Error> {
        Ok(match self.take_and_release(input)? {
            Value::Scalar(ScalarColumn::Steps(values)) => {
                Value::Scalar(ScalarColumn::Same(values.first().copied().unwrap_or(f64::NAN)))
            }
            Value::Vector(mut vector) => {
                for s in &mut vector.series {
                    self.budget.check()?;
                    self.budget.check_fits(8 * steps)?;
                    s.column.repeat(steps);
                    self.budget.hold(0, s.bytes())?;
                }
                Value::Vector(vector)
            }
            other => other,
        })
    }
}
