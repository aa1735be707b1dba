//! Which pushed groups are a team's.
//!
//! *Invariants:* a team owns a group if it owns each series that the group stores, its times included, as the tenant's
//! relabelling leaves them.
//!
//! *Not here:* changing and listing groups (`write::pushgateway`, `status::pushed_groups`).

use std::sync::Arc;

use metrolith_alerting::replicated::pushed::TIME_FAMILIES;
use metrolith_config::Limits;
use metrolith_formats::exposition::families::{Families, series_of};
use metrolith_ingest::relabel::Relabeller;
use metrolith_model::{Labels, METRIC_NAME, Selectors, TenantId};

pub(in crate::http) struct GroupOwner {
    selectors: Arc<Selectors>,
    rules: Relabeller,
}

impl GroupOwner {
    pub(in crate::http) fn new(selectors: Arc<Selectors>, tenant: &TenantId, limits: &Limits) -> Result<Self, String> {
        Ok(Self { selectors, rules: Relabeller::new(&limits.shaping_rules(tenant))? })
    }

    pub(in crate::http) fn owns(&self, key: &Labels, families: &Families) -> bool {
        // A series that the rules drop is stored again once they change.
        let owns =
            |series: &Labels| self.selectors.admit(self.rules.result(series).as_ref().unwrap_or(series).canonical());
        TIME_FAMILIES.iter().all(|(name, ..)| owns(&key.with(METRIC_NAME, name)))
            && families.values().all(|family| series_of(family).is_ok_and(|all| all.iter().all(owns)))
    }
}
