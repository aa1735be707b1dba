//! Reads several tenants as one source, for operator rules with `source_tenants`.
//!
//! *Invariants:* each series carries its tenant in `__tenant_id__`, which matchers may filter on. If one tenant cannot
//! be read, the selection fails.
//!
//! *Not here:* permission to read several tenants (`alerting::rule_files`).

use super::budget::QueryBudget;
use super::heads::LocalShards;
use super::querier::Querier;
use super::rollups::ReadMode;
use super::select::SeriesOrder;
use crate::error::Error;
use crate::model::{Matcher, TENANT_LABEL, TenantId};
use crate::promql::source::{SelectRequest, SelectedSeries, SeriesSet};

impl Querier {
    /// Selects the matching series of several tenants.
    pub(super) async fn select_federated(
        &self,
        local: &LocalShards,
        tenants: &[TenantId],
        (request, mode): (&SelectRequest, ReadMode),
        budget: &QueryBudget,
    ) -> Result<SeriesSet, Error> {
        let (tenant_matchers, matchers): (Vec<Matcher>, Vec<Matcher>) =
            request.matchers.iter().cloned().partition(|matcher| &*matcher.name == TENANT_LABEL);
        // `sight` says which samples the query reads: its time range, and the windows within it.
        let (request, mut all) = (SelectRequest { matchers, sight: request.sight }, SeriesSet::default());
        for tenant in
            tenants.iter().filter(|tenant| tenant_matchers.iter().all(|matcher| matcher.matches(tenant.as_str())))
        {
            let found = self.select(local, tenant, (&request, mode), SeriesOrder::Labels, budget).await?;
            all.series.extend(found.series.into_iter().map(|series| with_tenant_label(series, tenant)));
            all.warnings.extend(found.warnings);
        }
        all.series.sort_unstable_by(|a, b| a.labels.cmp(&b.labels));
        Ok(all)
    }
}

fn with_tenant_label(series: SelectedSeries, tenant: &TenantId) -> SelectedSeries {
    let mut labels = series.labels.with_tenant_label_renamed();
    labels.set(TENANT_LABEL, tenant.as_str());
    // Storage positions (`place`) and decode batch numbers are not comparable across tenants.
    SelectedSeries { labels: labels.build(), place: 0, batch: 0, ..series }
}
