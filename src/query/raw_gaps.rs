//! Finds stored history that a read of raw samples does not return.
//!
//! *Not here:* comparing rollups with raw blocks (`query::expired`).

use serde::{Deserialize, Serialize};

use super::budget::{QueryBudget, cancellable};
use super::querier::Querier;
use super::remote::wire::HeadQuery;
use crate::error::Error;
use crate::head::HeadPartKind;
use crate::model::{Labels, Matcher, TenantId, TimeRange, TimeRanges};

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RawGaps {
    /// Whether the range begins before the tenant's `max_query_lookback`.
    pub exceeds_lookback: bool,
    /// The last time in the range of which a series has only rollups left.
    pub expired_until_ms: Option<i64>,
}

impl Querier {
    pub(crate) async fn raw_gaps(
        &self,
        tenant: &TenantId,
        matchers: &[Matcher],
        requested: TimeRange,
        budget: &QueryBudget,
    ) -> Result<RawGaps, Error> {
        let Some(range) = budget.visible(requested) else {
            return Ok(RawGaps { exceeds_lookback: true, expired_until_ms: None });
        };
        let (matchers, limits) = (&cancellable(matchers, budget), self.config.limits_of(tenant));
        let query = HeadQuery { tenant, kind: HeadPartKind::Names, matchers, range };
        let (_, blocks) = self.read(&self.barrier().await, query, budget, |_, _| ()).await?;
        let is_kept = |labels: &Labels, t: i64| !limits.is_expired(labels, true, budget.now_ms().saturating_sub(t));
        let needed = TimeRanges::from_iter([range]);
        let expired_until_ms = blocks.last_expired(&self.blocks, matchers, &needed, &is_kept, budget).await?;
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        Ok(RawGaps { exceeds_lookback: range != requested, expired_until_ms })
    }
}
