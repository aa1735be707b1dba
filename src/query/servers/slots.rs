//! Chooses the slots of a job that may wait for other servers.
//!
//! *Invariants:* a job waits among those of the slowest server that it reads. So a slow server fills only the slots
//! of its own readers. Jobs that read one replica set do not share them with those that read several.
//!
//! *Not here:* the slots themselves (`jobs::slots`).

use std::sync::Arc;

use super::known::KnownServer;
use crate::jobs::active::QueryJob;
use crate::jobs::budget::QueryBudget;
use crate::jobs::slots::Slots;
use crate::querier::Querier;
use crate::storage::federated::Branch;
use metrolith_model::TenantId;

impl Querier {
    /// `None` if the job asks no server.
    pub(crate) fn server_slots(&self, job: &QueryJob, budget: &QueryBudget, new: impl Fn() -> Slots) -> Option<Slots> {
        let sources = &job.reach.sources;
        if budget.reader.is_server || !sources.iter().chain([&job.tenant]).any(|it| self.config.reads_servers(it)) {
            return None;
        }
        let mut sets: Vec<Vec<Arc<KnownServer>>> = Vec::new();
        for matchers in job.reach.selectors.as_deref().unwrap_or(&[Vec::new()]) {
            let branches = match sources.is_empty() {
                true => Branch::all_of(&job.tenant, matchers, budget),
                false => Branch::across(sources, matchers, budget),
            };
            for Branch { tenant, matchers, .. } in &branches {
                let needed = self.known_sets(tenant).into_iter().filter(|set| set.may_match(matchers));
                sets.extend(needed.map(|set| set.servers).chain(self.secondaries_of(tenant)));
            }
        }
        let slowest = sets.iter().flatten().max_by_key(|known| known.delay())?;
        let reads_several = sets.iter().any(|set| !Arc::ptr_eq(&set[0], &sets[0][0]));
        Some(slowest.slots.get_or_init(|| [new(), new()])[usize::from(reads_several)].clone())
    }

    pub(super) fn secondaries_of(&self, tenant: &TenantId) -> Vec<Vec<Arc<KnownServer>>> {
        let loaded = self.config.reloaded();
        let entries = loaded.config.scraping.remote_read.secondaries.get(tenant).into_iter().flatten();
        entries.map(|config| vec![self.secondary(config)]).collect()
    }
}
