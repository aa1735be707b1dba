//! Tells a push whether the tenant's limit on series leaves room for it.
//!
//! Only a shard knows which series are new. So near the limit, a push stores its samples at once.
//!
//! *Not here:* the scrapes that store them from then on (`scrape::internal`).

use super::{Change, Families, PushAction, WriteFailure, invalid, task_failure};
use crate::alerting::replicated::pushed::Groups;
use crate::env::work::offload;
use crate::exposition::{Format, Options, Sample, Visitor, parse};
use crate::ingest::Origin;
use crate::ingest::outcome::Reason;
use crate::model::{BatchBuilder, HistogramRow, SampleRow};

/// Room for the series that others push before the next scrape.
const MARGIN: u64 = 10_000;

impl Change {
    pub(super) async fn check_series_limit(&self, bytes: u64) -> Result<(), WriteFailure> {
        let (ingest, limit) = (&self.app.ingest, self.limits.max_global_series_per_user);
        // No series takes less than eight bytes.
        if limit == 0 || ingest.has_room_for_series(&self.tenant, limit, bytes / 8 + MARGIN).await {
            return Ok(());
        }
        let mut own = Groups::default();
        own.by_key
            .extend(self.current_groups().await?.by_key.get(&self.key).map(|group| (self.key.clone(), group.clone())));
        let mut rows = Rows { builder: BatchBuilder::new(&self.tenant), t: ingest.clock.now_ms() };
        let options = Options { always_classic: true, ..Options::default() };
        let read = async move {
            parse(Format::Protobuf, &own.exposition(), options, &mut rows).map(|_| rows.builder.finish())
        };
        let (mut batch, bounds) = offload(read).await.map_err(task_failure)?.map_err(invalid)?;
        let outcome = ingest.store_from(Origin::Scrape, &self.tenant, (&mut batch, bounds)).await?;
        if outcome.rejected.count(Reason::MaxSeriesPerUser) == 0 {
            return Ok(());
        }
        self.propose(PushAction::Fail, Families::new()).await?;
        Err(invalid(format!("the group is changed, but not all its series are stored: {}", outcome.rejected)))
    }
}

struct Rows {
    builder: BatchBuilder,
    t: i64,
}

impl Visitor for Rows {
    fn sample(&mut self, sample: &Sample<'_>) -> Result<(), String> {
        match sample.histogram {
            Some(h) => self.builder.histogram(HistogramRow { t: self.t, h: h.clone().into(), start: 0 }),
            None => self.builder.float(SampleRow { t: self.t, v: sample.value, start: 0 }),
        };
        self.builder.end_series(sample.series.labels()?.canonical());
        Ok(())
    }
}
