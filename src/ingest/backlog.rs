//! Recognises the backlog of a sender that was cut off, while rules, scrapes or other senders wrote on.
//!
//! *Terms:* a late sample *continues* its series if that has a sample in the day before it, and a hole around it.
//! Newer samples may have come first. It then *opens* its hour for the tenant.
//!
//! *Invariants:* an open hour and its neighbours take all late samples, on every node, because a backlog also has
//! series that began during the outage. They do so for one to two hours. Only the first requests of an hour read
//! stored samples, so a backlog is stored about as fast as live samples.
//!
//! *Not here:* storing it (`backfill`).

use std::collections::HashSet;

use xxhash_rust::xxh3::xxh3_64;

use crate::backfill::max_lateness_ms;
use crate::retries::RequestId;
use crate::{Ingest, IngestError};
use metrolith_model::time::DAY_MS;
use metrolith_model::{Batch, TenantId};

const HOUR_MS: i64 = 3_600_000;
/// So many series of a request are looked up.
const PROBED_SERIES: usize = 16;

/// Open hours are remembered like the verdicts on failed requests.
fn hour_id(tenant: &TenantId, hour: i64, opened_in: i64) -> RequestId {
    RequestId(xxh3_64(format!("{tenant} {hour} {opened_in}").as_bytes()))
}

impl Ingest {
    /// The time from which the samples of `batch` before `late_before` belong to a backlog, if any do.
    pub(crate) async fn backlog_start(
        &self,
        tenant: &TenantId,
        batch: &Batch,
        late_before: i64,
    ) -> Result<Option<i64>, IngestError> {
        let Some(oldest) = batch.times().min().filter(|oldest| *oldest < late_before) else { return Ok(None) };
        let (hour, current) = (oldest.div_euclid(HOUR_MS), self.clock.now_ms().div_euclid(HOUR_MS));
        let is_open =
            |hour| [current, current - 1].iter().any(|at| self.history.retries.knows(hour_id(tenant, hour, *at)));
        if is_open(hour) {
            return Ok(Some(oldest));
        }
        let continued = self.oldest_continuing(tenant, batch.part(|t| t < late_before)).await?;
        if let Some(t) = continued {
            tracing::info!(%tenant, behind_s = self.clock.now_ms().saturating_sub(t) / 1000, "accepting a sender's backlog");
            let hour = hour_id(tenant, t.div_euclid(HOUR_MS), current);
            self.history.retries.record_failure(hour, None, self.flusher.meta.group.timing()).await;
        }
        Ok(if (hour - 1..=hour + 1).any(is_open) { Some(oldest) } else { continued })
    }

    async fn oldest_continuing(&self, tenant: &TenantId, late: Batch) -> Result<Option<i64>, IngestError> {
        let step = late.series.len().div_ceil(PROBED_SERIES).max(1);
        let first_of = |row| late.times_of(row).min();
        let firsts: HashSet<(u64, i64)> =
            late.series.iter().step_by(step).filter_map(|row| Some((row.hash, first_of(row)?))).collect();
        let probe = late.part_of(
            |row, float| firsts.contains(&(row.hash, float.t)),
            |row, histogram| firsts.contains(&(row.hash, histogram.t)),
            |_, _| false,
        );
        let stored = self.read_stored_values(tenant, &probe, DAY_MS, self.write_timeout()).await?;
        let window_ms = max_lateness_ms(&self.config.limits_of(tenant));
        let continues = |&(hash, t): &(u64, i64)| {
            let first = stored.0.get(&hash).and_then(|series| series.timestamps.first());
            first.is_some_and(|first| *first < t) && !stored.covers(hash, t, window_ms)
        };
        Ok(firsts.into_iter().filter(continues).map(|(_, t)| t).min())
    }
}
