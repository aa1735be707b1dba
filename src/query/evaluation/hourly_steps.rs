//! Evaluates a long query whose steps are off the hour at the whole hours before them (`limits.align_long_queries`).
//!
//! *Invariants:* steps move only if rollups then answer more selectors. The moved query is an ordinary one, so it has
//! the cost of that query in UTC, and shares its cached steps. The result has the requested timestamps.
//!
//! *Not here:* estimates of expired samples (`estimated`).

use crate::storage::rollups::{MIN_TAIL_SPAN_MS, is_short};
use metrolith_model::StepGrid;
use metrolith_model::time::HOUR_MS;
use metrolith_promql::ast::Ast;
use metrolith_promql::exec::result::{QueryResult, QueryValue};
use metrolith_promql::exec::{Engine, Times};

pub(crate) const REASON: &str = "limits.align_long_queries moves steps onto whole hours";
pub(crate) const HINT: &str =
    "the steps are off the hour, so raw samples were read; with limits.align_long_queries, rollups answer this query";

/// The steps moved down to whole hours, if that lets rollups answer.
pub(crate) fn aligned(engine: &Engine, ast: &Ast, times: Times) -> Option<StepGrid> {
    let (grid, phase) = (times.grid(), times.grid().start.rem_euclid(HOUR_MS));
    engine.options().hours_span.filter(|span| *span >= MIN_TAIL_SPAN_MS && phase != 0 && grid.step % HOUR_MS == 0)?;
    // Evaluation reports the errors of planning.
    let raw_selectors = |grid| {
        let plan = engine.plan(ast, Times::Range(grid)).ok()?;
        let requests = plan.requests.iter().zip(engine.hours_requests(&plan));
        Some(requests.filter(|(r, hours)| !is_short(&r.sight) && !hours.is_some_and(|h| h.is_preferred)).count())
    };
    let moved = shifted(grid, -phase);
    (raw_selectors(moved)? < raw_selectors(grid)?).then_some(moved)
}

/// Moves the timestamps of a result forward.
pub(crate) fn restore(result: &mut QueryResult, by_ms: i64) {
    if let QueryValue::Matrix(all) = &mut result.value {
        for series in all {
            series.floats.iter_mut().for_each(|(t, _)| *t += by_ms);
            series.histograms.iter_mut().for_each(|(t, _)| *t += by_ms);
        }
    }
    result.stats.counts.iter_mut().for_each(|counts| counts.grid = shifted(counts.grid, by_ms));
}

fn shifted(grid: StepGrid, by_ms: i64) -> StepGrid {
    StepGrid { start: grid.start.saturating_add(by_ms), end: grid.end.saturating_add(by_ms), ..grid }
}
