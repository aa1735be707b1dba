//! The loop that evaluates a query until an attempt succeeds, or nothing is left that would help.
//!
//! | An error asks for | The next attempt |
//! |---|---|
//! | smaller pieces | a large query in place of a small one, then more parts, then shorter slices |
//! | fewer steps | shorter slices |
//! | an undivided evaluation | undivided |
//! | raw samples | the same steps without hourly summaries |
//!
//! *Invariants:* no attempt is repeated, so the loop ends. A failed attempt leaves nothing charged, and finished slices
//! are kept.
//!
//! *Not here:* one attempt (`shapes`); a piece that moves to another node or is halved (`scheduler`, `local`); estimates
//! of expired samples, which have entries of their own in the results cache (`evaluation::estimated`).

use std::sync::Arc;

use super::shapes::{Shape, Steps};
use super::slices::Slices;
use crate::error::QueryError;
use crate::frontend::{QueryEvaluator, charge};
use crate::storage::read_trace::Attempt;
use metrolith_env::work::WaitFor;
use metrolith_promql::exec::error::{Error, Remedy};
use metrolith_promql::exec::result::QueryResult;
use metrolith_promql::exec::{Engine, Times};

/// The estimated parts of a side are multiplied by each of these, until it fits. Zero stands for one part, which comes
/// first if a filter may leave few of its series.
const PART_FACTORS: [u32; 3] = [0, 1, 4];

/// Touching this much memory takes about as long as selecting the series of a slice again.
const MAX_ABSENT_BYTES: usize = 64 << 20;

/// With fewer steps, a column takes no more than the labels and the other overhead of its series.
const MIN_ABSENT_STEPS: usize = 128;

impl Shape {
    fn name(self) -> &'static str {
        match self {
            Self::Small | Self::Whole => "undivided",
            Self::SmallOnPeers => "shares",
            Self::Large { part_factor: 0 } => "pieces",
            Self::Large { .. } => "rounds",
        }
    }
}

impl Steps {
    /// Another division of the same steps that may cure `error`.
    fn next_shape(&self, error: &Error) -> Option<Shape> {
        match (self.shape, error.remedy()) {
            (Shape::SmallOnPeers, Remedy::Undivided) => Some(Shape::Small),
            // Of several errors, only the undivided evaluation finds the one that Prometheus reports.
            (Shape::SmallOnPeers, Remedy::Nothing) if matches!(error, Error::Query(_)) => Some(Shape::Small),
            (Shape::Small | Shape::SmallOnPeers, Remedy::SmallerPieces) => Some(Shape::Large { part_factor: 0 }),
            (Shape::Large { .. }, Remedy::Undivided) => Some(Shape::Whole),
            (Shape::Large { part_factor }, Remedy::SmallerPieces) if self.has_parts => {
                let larger = PART_FACTORS.into_iter().find(|factor| *factor > part_factor);
                larger.map(|part_factor| Shape::Large { part_factor })
            }
            _ => None,
        }
    }
}

impl QueryEvaluator<'_> {
    pub(crate) fn run(&mut self, times: Times) -> Result<QueryResult, QueryError> {
        // Start the first stage; the time before it is not recorded.
        self.timer.next();
        let (budget, held) = (&self.active.budget, self.active.budget.held());
        let ast = Arc::clone(&self.ast);
        let (mut engine, mut slices) = (self.engine.clone(), Slices::new(times, &ast));
        let mut steps = self.prepare(&engine, times)?;
        loop {
            let planned = budget.held();
            engine = engine.with_absent_limit(self.absent_limit(&slices));
            let outcome = self.evaluate(&engine, &mut steps);
            self.record_attempt(&engine, steps.shape, &slices, outcome.as_ref().err());
            match outcome {
                Ok(result) => {
                    self.record_result(&result)?;
                    slices.push(result, engine.options().limits.max_samples)?;
                    if slices.is_done() {
                        return slices.finish(budget, held);
                    }
                }
                Err(error) => match (steps.next_shape(&error), error.remedy()) {
                    (Some(shape), _) => {
                        budget.set_held(planned);
                        steps.shape = shape;
                        continue;
                    }
                    (None, Remedy::RawSamples) if engine.options().hours_span.is_some() => {
                        engine = engine.without_hours();
                    }
                    (None, Remedy::SmallerPieces | Remedy::FewerSteps) if slices.can_shorten() => {
                        budget.set_held(planned);
                        self.check_series_limit(&slices, times)?;
                        slices.shorten();
                    }
                    (None, _) => return Err(error.into()),
                },
            }
            budget.set_held(held);
            charge(budget, slices.bytes())?;
            steps = self.prepare(&engine, slices.next())?;
        }
    }

    /// `None` unless shorter slices can follow. Under a limit of series they might fail where a narrowed join succeeds.
    fn absent_limit(&self, slices: &Slices<'_>) -> Option<usize> {
        let has_many_steps = slices.next().grid().len() > MIN_ABSENT_STEPS;
        let limit = MAX_ABSENT_BYTES.min(self.engine.options().limits.max_bytes / 4);
        (has_many_steps && slices.can_shorten() && !self.active.budget.has_series_limit()).then_some(limit)
    }

    /// Each slice may be within the limit of series although the whole range is not.
    fn check_series_limit(&self, slices: &Slices<'_>, times: Times) -> Result<(), Error> {
        if slices.length_ms().is_some() || !self.active.budget.has_series_limit() {
            return Ok(());
        }
        let plan = self.engine.plan(&self.ast, times)?;
        self.runtime.wait_for(self.source.check_series_limit(&plan.requests)).map_err(Error::Storage)
    }

    fn record_result(&mut self, result: &QueryResult) -> Result<(), Error> {
        self.active.budget.check_series(result.stats.series_read).map_err(Error::Storage)?;
        self.active.record_cost(|s| {
            s.evaluate += self.timer.next();
            s.series += result.stats.series_read;
            s.samples += result.stats.samples_read;
        });
        Ok(())
    }

    fn record_attempt(&self, engine: &Engine, shape: Shape, slices: &Slices<'_>, error: Option<&Error>) {
        let Some(trace) = self.source.trace() else { return };
        let reason = |error: &Error| match error {
            Error::NotMergeable(reason) => (*reason).to_owned(),
            error => error.to_string(),
        };
        trace.record_attempt(Attempt {
            division: shape.name(),
            slice_ms: slices.length_ms(),
            is_estimated: engine.borders().is_some(),
            failure: error.map(|error| (reason(error), error.remedy())),
        });
    }
}
