//! Answers with hourly resolution where a query needs raw samples that have expired.
//!
//! *Flow:*
//! 1. Evaluate the query exactly. Nearly all queries end here, and pay nothing for the rest.
//! 2. If raw samples were missing, find the border of each selector, once for all steps.
//! 3. Evaluate it again with estimates for the expired samples, and add the warning.
//!
//! *Invariants:* the warning follows from the plan, and is the same whichever steps were cached.
//!
//! *Not here:* the estimates (`promql::exec::estimate`), comparing rollups with raw blocks (`storage::expired`).

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};

use crate::error::QueryError;
use crate::jobs::budget::{QueryBudget, cancellable};
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use crate::storage::heads::LocalShards;
use crate::storage::rollups::EXPIRED_WARNING;
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_model::time::format_time;
use metrolith_model::{Labels, Matcher, TenantId, TimeRange};
use metrolith_promql::ast::Ast;
use metrolith_promql::exec::error::Error as EvalError;
use metrolith_promql::exec::result::QueryResult;
use metrolith_promql::exec::{Engine, Times};
use metrolith_promql::plan::estimated::Borders;
use metrolith_promql::source::SelectRequest;
use metrolith_storage::head::HeadPartKind;

/// More raw samples may expire between finding the borders and reading.
const MAX_ATTEMPTS: usize = 3;
const SELECTORS_IN_FLIGHT: usize = 8;

/// Whether a query may estimate expired samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precision {
    Exact,
    Estimated,
    /// Like `Estimated`, but `limits.align_long_queries` moves no step.
    EstimatedInPlace,
}

/// A query that can be evaluated more than once.
pub trait Attempts {
    fn evaluate(&mut self, engine: &Engine) -> Result<QueryResult, QueryError>;

    /// Calls [`find_borders`] and waits for it.
    fn borders(&self, requests: &[SelectRequest]) -> Result<Borders, Error>;
}

pub(crate) async fn find_borders<'a>(
    requests: &'a [SelectRequest],
    border_of: impl Fn(&'a SelectRequest) -> BoxFuture<'a, Result<Option<i64>, Error>>,
) -> Result<Borders, Error> {
    let requests = requests.iter().filter(|request| !request.sight.range.is_empty());
    let found: Vec<_> =
        stream::iter(requests.clone().map(border_of)).buffered(SELECTORS_IN_FLIGHT).try_collect().await?;
    let mut borders = Borders::default();
    for (request, border) in requests.zip(found) {
        border.into_iter().for_each(|border| borders.add(&request.matchers, border));
    }
    Ok(borders)
}

/// Evaluates a query, and returns the last time of the result that is estimated.
pub fn evaluate(
    query: &mut dyn Attempts,
    (engine, ast, times): (&Engine, &Ast, Times),
    precision: Precision,
) -> Result<(QueryResult, Option<i64>), QueryError> {
    let (mut outcome, mut known, mut until) = (query.evaluate(engine), Borders::default(), None);
    for _ in 0..MAX_ATTEMPTS {
        let lacks_samples = match &outcome {
            Ok(result) => result.annotations.has_warning(EXPIRED_WARNING),
            Err(e) => e.kind() == Kind::Expired,
        };
        if !lacks_samples || precision == Precision::Exact {
            break;
        }
        let plan = engine.plan(ast, times)?;
        let borders = query.borders(&plan.requests).map_err(EvalError::Storage)?;
        if borders == known {
            break;
        }
        until = plan.estimates(&borders).until(plan.root);
        drop((outcome, plan));
        outcome = query.evaluate(&engine.with_borders(borders.clone()));
        known = borders;
    }
    Ok((outcome?, until))
}

pub fn expiry_warning(until: i64) -> String {
    warning(until, "older raw samples have expired")
}

/// The web UI reads the time from this text. It sorts before other warnings, so it is not among those that are omitted.
pub(crate) fn warning(until: i64, reason: &str) -> String {
    format!("answered with hourly resolution up to {} because {reason}", format_time(until))
}

impl Querier {
    /// The border of the matching series in `range`; `None` if their raw samples are complete.
    pub(crate) async fn border(
        &self,
        local: &LocalShards,
        tenant: &TenantId,
        (matchers, range): (&[Matcher], TimeRange),
        budget: &QueryBudget,
    ) -> Result<Option<i64>, Error> {
        let Some(range) = budget.visible(range) else { return Ok(None) };
        let (matchers, limits) = (&cancellable(matchers, budget), self.config.limits_of(tenant));
        let query = HeadQuery { range, ..HeadQuery::all(tenant, HeadPartKind::Tenant) };
        let (_, blocks) = self.read(local, query, budget, |_, _| ()).await?;
        let is_kept = |labels: &Labels, t: i64| !limits.is_expired(labels, true, budget.now_ms().saturating_sub(t));
        let border = blocks.border(&self.blocks, matchers, range, &is_kept, budget).await;
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        border.or_else(|e| if local.skip_unavailable(&e) { Ok(None) } else { Err(e) })
    }
}
