//! The `resolution` of a query: whether it may read rollups. `resolution=1h` also moves the query onto whole hours, so
//! that rollups can answer it.

use metrolith_model::StepGrid;
use metrolith_model::hours::{TAIL_MS, ceil_hour, floor_hour};
use metrolith_model::time::HOUR_MS;
use metrolith_promql::ParseError;
use metrolith_promql::ast::{Ast, At, Expr, Shift};
use metrolith_promql::duration::fold_durations;
use metrolith_promql::exec::Times;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Resolution {
    /// Reads rollups where they give the same result as raw samples.
    #[default]
    Auto,
    Raw,
}

impl Resolution {
    /// The time from the first to the last step, which the planner needs to choose between rollups and raw samples
    /// (`EngineOptions::hours_span`). `None` forbids rollups.
    pub fn hours_span(self, times: Times) -> Option<i64> {
        (self == Self::Auto).then(|| times.grid().span_ms())
    }
}

/// Moves all steps and windows of a query onto whole hours (`resolution=1h`). Returns its new text and times.
pub fn align_to_hours(mut ast: Ast, times: Times) -> Result<(String, Times), ParseError> {
    let times = match times {
        Times::Instant(t) => Times::Instant(floor_hour(t)),
        Times::Range(StepGrid { start, end, step }) => {
            Times::Range(StepGrid { start: floor_hour(start), end: floor_hour(end), step: ceil_hour(step) })
        }
    };
    fold_durations(&mut ast, &times.grid())?;
    let align = |shift: &mut Shift| {
        let at = shift.at.map(|at| if let At::Time(t) = at { At::Time(floor_hour(t)) } else { at });
        *shift = Shift { offset_ms: ceil_hour(shift.offset_ms), offset_expr: None, at };
    };
    for node in &mut ast.nodes {
        match &mut node.expr {
            Expr::Vector(selector) => align(&mut selector.shift),
            Expr::Matrix(matrix) => {
                matrix.range_expr = None;
                // Rollups keep the raw samples of each hour's last five minutes (`TAIL_MS`). They already answer a
                // range that is at most that much longer than zero or more whole hours.
                if matrix.range_ms > TAIL_MS && (matrix.range_ms < HOUR_MS || matrix.range_ms % HOUR_MS > TAIL_MS) {
                    matrix.range_ms = ceil_hour(matrix.range_ms);
                }
            }
            Expr::Subquery(subquery) => {
                align(&mut subquery.shift);
                (subquery.range_ms, subquery.range_expr) = (ceil_hour(subquery.range_ms), None);
                (subquery.step_ms, subquery.step_expr) = (ceil_hour(subquery.step_ms.max(1)), None);
            }
            _ => {}
        }
    }
    Ok((ast.to_string(), times))
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_promql::{ParseOptions, parse};

    #[test]
    fn all_windows_move_onto_hours() {
        let times = Times::Range(StepGrid { start: HOUR_MS + 1, end: 9 * HOUR_MS - 1, step: 60_000 });
        for (query, aligned) in [
            ("rate(x[5m]) + rate(x[6m]) + rate(x[1h15s])", "rate(x[5m]) + rate(x[1h]) + rate(x[1h15s])"),
            ("x offset 90s + x @ 7201", "x offset 1h + x @ 7200.000"),
            ("max_over_time(rate(x[30m*3])[90m:])", "max_over_time(rate(x[2h])[2h:1h])"),
        ] {
            let found = align_to_hours(parse(query, ParseOptions::all()).unwrap(), times).unwrap();
            assert_eq!(
                found,
                (aligned.to_owned(), Times::Range(StepGrid { start: HOUR_MS, end: 8 * HOUR_MS, step: HOUR_MS }))
            );
        }
    }
}
