//! Tells a push whether the tenant's limit on series leaves room for it.
//!
//! Only a shard knows which series are new. So near the limit, a push stores its samples at once. So it does under
//! limits on groups of series.
//!
//! *Not here:* the scrapes that store them from then on (`scrape::internal`).

use super::{Change, Families, PushAction, WriteFailure, invalid, task_failure};
use metrolith_alerting::replicated::pushed::Groups;
use metrolith_env::work::offload;
use metrolith_ingest::Origin;
use metrolith_ingest::outcome::Reason;
use metrolith_scrape::internal::batch_of;

/// Room for the series that others push before the next scrape.
const MARGIN: u64 = 10_000;

impl Change {
    pub(super) async fn check_series_limit(&self, bytes: u64) -> Result<(), WriteFailure> {
        let (ingest, limit) = (&self.app.ingest, self.limits.max_global_series_per_user);
        let is_plain = !self.limits.has_group_limits();
        // No series takes less than eight bytes.
        let room = bytes / 8 + MARGIN;
        if is_plain && (limit == 0 || ingest.has_room_for_series(&self.tenant, limit, room).await) {
            return Ok(());
        }
        let mut own = Groups::default();
        own.by_key
            .extend(self.current_groups().await?.by_key.get(&self.key).map(|group| (self.key.clone(), group.clone())));
        let (tenant, t) = (self.tenant.clone(), ingest.clock.now_ms());
        let read = async move { batch_of(&own.exposition(), &tenant, t) };
        let (mut batch, mut bounds) = offload(read).await.map_err(task_failure)?.map_err(invalid)?;
        ingest.shape(&self.tenant, &mut batch, &mut bounds);
        let mut outcome = ingest.store_from(Origin::Scrape, &self.tenant, (&mut batch, bounds)).await?;
        if outcome.rejected.count(Reason::MaxSeriesPerUser) == 0 {
            return Ok(());
        }
        if self.team.is_restricted() {
            outcome.rejected.conceal_others();
        }
        self.propose(PushAction::Fail, Families::new()).await?;
        Err(invalid(format!("the group is changed, but not all its series are stored: {}", outcome.rejected)))
    }
}
