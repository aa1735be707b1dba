//! Backfill: a request with samples older than [`live_from`] is checked as a unit and stored oldest first.
//!
//! History goes through the shards' logs if it is small, has no exemplars and spans few windows
//! (`Head::HISTORY_WINDOWS`). Other history goes straight to the bucket, where small commits are paced
//! (`flush::history_queue`).
//!
//! *Terms:* a sample's *lateness* is how far it is behind its tenant's newest sample. It is *late* if that exceeds
//! `max_lateness_ms`, and *live* if it is at or after `live_from`.
//!
//! *Invariants:*
//! - Lateness is measured against the tenant's newest stored sample, regardless of the shard a series hashes to.
//! - A sender's backlog is not late (`backlog`).
//! - A sample that is already stored with the same value is not late, so a request whose response was lost can be
//!   retried.
//! - Storing one part of a request never makes the remaining parts late, so a request that failed half-way can be
//!   retried too.
//! - Other requests do not make a request late once it is judged: not while it is stored, nor before its retry.
//!
//! *Not here:* requests with only live samples (`pipeline`), dividing a batch (`plan`),
//! history blocks (`flush::history`), order within a series
//! (`head`).

use futures::FutureExt;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use crate::flush::history_queue::LARGE_SAMPLES;
use crate::limits::admit::admit_up_to_age;
use crate::origin::RowClass;
use crate::outcome::{Reason, WriteOutcome};
use crate::pipeline::Rows;
use crate::plan::{Borders, Plan, oldest_first};
use crate::retries::RequestId;
use crate::shard::entry::RowKind;
use crate::{Ingest, IngestError, Origin};
use metrolith_config::Limits;
use metrolith_model::error::Kind;
use metrolith_model::labels::LabelBounds;
use metrolith_model::time::{WINDOW_MS, format_duration_ms, format_time, window_start};
use metrolith_model::{Batch, Labels, TenantId};
use metrolith_storage::head::Head;

/// This much lateness is always allowed, even with a shorter out-of-order window, because senders lag and restart.
const MIN_LATENESS_MS: i64 = 3_600_000;
/// Samples older than this are *history*: they reach the tenant's table in bulk, and need no quota.
const HISTORY_AGE_MS: i64 = 12 * WINDOW_MS;
/// Covers all samples that are not history.
pub(crate) const BACKLOG_LATENESS_MS: i64 = HISTORY_AGE_MS + WINDOW_MS;

/// Extra lateness that shard leaders allow, because they check later than the receiving node and by another clock.
const LEADER_SLACK_MS: i64 = 5_000;
/// Rule results and imported samples this close to becoming late bypass the heads, because storing takes time and
/// clocks differ slightly.
const COMPUTED_MARGIN_MS: i64 = 60_000;
/// The most blocks in one commit of a dump. Years of one series make hundreds, which would not reach the bucket within
/// `write.timeout`, and would keep other tenants waiting.
const BLOCKS_PER_COMMIT: usize = 32;

/// How far behind the newest sample of its tenant a sample may be, milliseconds.
pub(crate) fn max_lateness_ms(limits: &Limits) -> i64 {
    (limits.out_of_order_time_window.as_millis() as i64).max(MIN_LATENESS_MS)
}

/// The lateness that shard leaders accept, milliseconds.
pub fn leader_max_lateness_ms(limits: &Limits) -> i64 {
    max_lateness_ms(limits).saturating_add(LEADER_SLACK_MS)
}

/// The oldest live timestamp. Live samples are neither late nor history, so they need no lookup of stored data.
pub fn live_from(now: i64, limits: &Limits) -> i64 {
    now.saturating_sub(max_lateness_ms(limits)).max(history_before(now))
}

/// The time before which samples are history.
pub fn history_before(now: i64) -> i64 {
    window_start(now - HISTORY_AGE_MS)
}

/// A lower bound on the timestamps that enter heads other than as history, milliseconds.
/// It holds even if `now` is a few hours stale.
pub fn oldest_in_heads(now: i64) -> i64 {
    history_before(now) - 2 * WINDOW_MS
}

impl Ingest {
    /// Stores a batch that has samples older than [`live_from`].
    pub(crate) async fn backfill(
        &self,
        (tenant, class): (&TenantId, RowClass),
        batch: &mut Batch,
        now: i64,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let request = RequestId::of(batch);
        let mut newest = self.newest_stored(tenant, now).await?;
        let max_lateness = max_lateness_ms(&self.config.limits_of(tenant));
        if newest.is_some_and(|newest| batch.times().any(|t| t < newest.saturating_sub(max_lateness))) {
            let lookup_error = |e| IngestError::History(format!("check whether late samples are a retry: {e}"));
            newest = self.history.retries.newest_for(request, newest).await.map_err(lookup_error)?;
        }
        let result = self.backfill_behind((tenant, class), batch, (now, newest), outcome).await;
        if result.is_err() || outcome.rejected.kind() == Some(Kind::Unavailable) {
            self.history.retries.record_failure(request, newest, self.flusher.meta.group.timing()).await;
        }
        result
    }

    /// The time before which samples are rejected as late.
    pub(crate) async fn late_before(&self, tenant: &TenantId, now: i64) -> Result<i64, IngestError> {
        let max_lateness = max_lateness_ms(&self.config.limits_of(tenant));
        let oldest = self.newest_stored(tenant, now).await?.map(|newest| newest.saturating_sub(max_lateness));
        Ok(oldest.filter(|oldest| !self.is_newest_from_self_monitoring(tenant, *oldest)).unwrap_or(i64::MIN))
    }

    /// The time of the tenant's newest sample, but at most `now`.
    async fn newest_stored(&self, tenant: &TenantId, now: i64) -> Result<Option<i64>, IngestError> {
        let stored = self.stored.get().ok_or(IngestError::NoShards)?;
        let newest = stored.newest(tenant.clone()).await.map_err(IngestError::ReadStored)?;
        // The local clock may be behind, and has not been compared with the other nodes' clocks yet.
        if newest.is_some_and(|newest| newest > now) && !self.clock.is_synchronised() {
            return Err(IngestError::ClockNotCompared);
        }
        Ok(newest.map(|newest| newest.min(now)))
    }

    /// Stores the samples that are not late, measured from `newest`.
    async fn backfill_behind(
        &self,
        (tenant, class): (&TenantId, RowClass),
        batch: &mut Batch,
        (now, newest): (i64, Option<i64>),
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let max_lateness = max_lateness_ms(&self.config.limits_of(tenant));
        let mut borders = Borders::heads_from(history_before(now));
        let mut rows = Rows::Plain(class);
        match newest.map(|newest| newest.saturating_sub(max_lateness)) {
            Some(late_before) if self.is_newest_from_self_monitoring(tenant, late_before) => {
                borders.heads_from = borders.heads_from.max(late_before);
            }
            Some(late_before) => {
                let backlog_start = self.backlog_start(tenant, batch, late_before).boxed().await?;
                rows = backlog_start.map_or(rows, |_| Rows::Backlog(class));
                borders.late_before = backlog_start.unwrap_or(late_before);
            }
            None => {}
        }
        let Plan { late, table, heads } = borders.divide(batch);
        self.reject_late(tenant, &late, newest.unwrap_or(now), outcome).await?;
        let mut failure = None;
        if let Some(oldest) = table.times().min() {
            match self.log_history((tenant, class), table, now).await {
                Ok(stored) => outcome.merge(&stored),
                // Storing the rest would make the history late when the request is retried.
                Err(e) if heads.times().max().is_some_and(|newest| oldest < newest.min(now) - max_lateness) => {
                    return Err(e);
                }
                Err(e) => failure = Some(e),
            }
        }
        for part in oldest_first(&heads, max_lateness) {
            self.append_judged(tenant, &part, rows, outcome).await?;
        }
        if !batch.metadata.is_empty() {
            let metadata = Batch { metadata: batch.metadata.clone(), ..Batch::default() };
            self.append(tenant, &metadata, Rows::Plain(class), outcome).await?;
        }
        // The caller tells the rules what has arrived.
        if !late.series.is_empty() {
            *batch = batch.part(|t| t >= borders.late_before);
        }
        failure.map_or(Ok(()), Err)
    }

    /// Stores history in the shards' logs, unless it is large enough for blocks of its own, or the heads have no room.
    async fn log_history(
        &self,
        (tenant, class): (&TenantId, RowClass),
        history: Cow<'_, Batch>,
        now: i64,
    ) -> Result<WriteOutcome, IngestError> {
        if suits_heads(&history, now) && self.gate.admit_kind(RowKind::History).is_ok() {
            let mut outcome = WriteOutcome::default();
            match self.append_oldest_first((tenant, class), &history, &mut outcome).boxed().await {
                Ok(()) if !outcome.rejected.iter().any(|(reason, _)| lacks_room(reason)) => return Ok(outcome),
                // What the shards have taken now counts as repeated.
                Ok(()) | Err(IngestError::Overloaded(_)) => self.flusher.trigger.notify_one(),
                Err(e) => return Err(e),
            }
        }
        self.store_history(tenant, history.into_owned()).await
    }

    /// Shards store their rows one by one. So a part spans at most the allowed lateness, or the newest sample in one
    /// shard would make the retry late in another.
    async fn append_oldest_first(
        &self,
        (tenant, class): (&TenantId, RowClass),
        history: &Batch,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let (max_lateness, rows) = (max_lateness_ms(&self.config.limits_of(tenant)), Rows::History(class.priority));
        for part in oldest_first(history, max_lateness) {
            self.append(tenant, &part, rows, outcome).await?;
            if outcome.rejected.iter().any(|(reason, _)| lacks_room(reason)) {
                break;
            }
        }
        Ok(())
    }

    /// Writes samples to the tenant's table, skipping timestamps that it already holds.
    async fn store_history(&self, tenant: &TenantId, history: Batch) -> Result<WriteOutcome, IngestError> {
        let checked_version =
            self.distributor.context.views.current().tables.get(tenant).and_then(|table| table.version);
        let (new, mut outcome) = self.new_history(tenant, history).await?;
        if new.series.is_empty() {
            return Ok(outcome);
        }
        let new = Arc::new(new);
        let version = self.history.write_shared(tenant, &new).await?;
        outcome.merge(&written_history(&new));
        // Another request may have stored these timestamps since the check.
        if version != Some(checked_version.map_or(0, |checked| checked + 1)) {
            self.reject_overtaken(tenant, &new, &mut outcome).await?;
        }
        Ok(outcome)
    }

    /// Stores locally computed samples (rule results), which are never rejected as late. Samples too old for the heads
    /// go into the tenant's table.
    pub async fn store_computed(&self, tenant: &TenantId, batch: &Batch) -> Result<WriteOutcome, IngestError> {
        let (limits, now) = (self.config.limits_of(tenant), self.clock.now_ms());
        // Heads would refuse what lies further behind the newest sample of its series.
        let in_order_from = self.series_out_of_order_ms(&limits).map_or(i64::MIN, |window_ms| now - window_ms);
        let cutoff = live_from(now, &limits).max(in_order_from) + COMPUTED_MARGIN_MS;
        let Plan { table, heads: mut live, .. } = Borders::heads_from(cutoff).divide(batch);
        let (history, mut outcome) = self.new_history(tenant, table.into_owned()).await?;
        outcome.merge(&written_history(&history));
        if !history.series.is_empty() {
            self.history.write(tenant, history).await?;
        }
        outcome.merge(&self.store_live((Origin::Backfill, tenant), (&mut live, LabelBounds::UNKNOWN)).await?);
        Ok(outcome)
    }

    /// Stores samples from a dump. The tenant's limits apply, except that no sample is rejected as late, and none as
    /// expired while a rollup would keep it. The compactor removes raw samples only once they are rolled up.
    pub(crate) async fn store_with_history(
        &self,
        tenant: &TenantId,
        (batch, bounds): (&mut Batch, LabelBounds),
    ) -> Result<WriteOutcome, IngestError> {
        let (limits, now) = (self.config.limits_of(tenant), self.clock.now_ms());
        let raw_from = limits.longest_keep_ms(false).map_or(i64::MIN, |keep| now.saturating_sub(keep));
        let cutoff = live_from(now, &limits).max(raw_from) + COMPUTED_MARGIN_MS;
        // Senders push current samples to the import paths too, and those need no copy.
        if batch.exemplars.is_empty() && batch.times().all(|t| t >= cutoff) {
            return self.store_live((Origin::Import, tenant), (batch, bounds)).await;
        }
        let Plan { table, heads: mut live, .. } = Borders::heads_from(cutoff).divide(batch);
        let mut history = table.into_owned();
        let mut outcome = WriteOutcome::default();
        admit_up_to_age(
            (&mut history, LabelBounds::UNKNOWN),
            (&limits, None),
            (self.clock.latest_ms(), self.expiry_time(&limits, now)),
            &mut outcome.rejected,
        );
        let period_ms = self.history.period_ms(tenant);
        let times = history.times().chain(history.exemplars.iter().map(|exemplar| exemplar.t));
        let periods: BTreeSet<i64> = times.map(|t| t.div_euclid(period_ms)).collect();
        for periods in Vec::from_iter(periods).chunks(BLOCKS_PER_COMMIT) {
            let part = history.part(|t| periods.binary_search(&t.div_euclid(period_ms)).is_ok());
            outcome.merge(&self.store_history(tenant, part).await?);
        }
        self.outcomes.record(tenant, &outcome, || self.budgets.of(tenant).holds_series());
        outcome.merge(&self.store_live((Origin::Import, tenant), (&mut live, bounds)).await?);
        Ok(outcome)
    }

    async fn store_live(
        &self,
        (origin, tenant): (Origin, &TenantId),
        (live, bounds): (&mut Batch, LabelBounds),
    ) -> Result<WriteOutcome, IngestError> {
        let mut outcome = WriteOutcome::default();
        if !live.series.is_empty() {
            self.store_bounded((origin, tenant), (live, bounds), &mut outcome).await?;
        }
        Ok(outcome)
    }

    /// Whether all the tenant's samples after `time` come from self-monitoring in a one-node cluster. Their timestamps
    /// come from the local clock, which no other node can verify, so they must not make other samples late. The caller
    /// writes samples that would be late to the table instead, like history.
    fn is_newest_from_self_monitoring(&self, tenant: &TenantId, time: i64) -> bool {
        let self_monitoring = &self.config.self_monitoring;
        let is_self_monitoring_tenant =
            self_monitoring.enabled && self_monitoring.tenant_id() == *tenant && self.is_single_node();
        is_self_monitoring_tenant
            && self.senders.newest(self.clock.monotonic()).is_some_and(|newest_sent| newest_sent < time)
    }

    /// Those `late` samples that are stored already count as written, and the rest as rejected.
    async fn reject_late(
        &self,
        tenant: &TenantId,
        late: &Batch,
        newest: i64,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let limits = &*self.config.limits_of(tenant);
        if late.series.is_empty() {
            return Ok(());
        }
        let missing = self.read_stored_values(tenant, late, 0, self.write_timeout()).await?.missing(late);
        outcome.samples += (late.samples.len() - missing.samples.len()) as u64;
        outcome.histograms += (late.histograms.len() - missing.histograms.len()) as u64;
        for row in &missing.series {
            let count = (row.samples.len() + row.histograms.len()) as u64;
            let example = || {
                let labels = Labels::from_canonical(missing.labels_of(row)).unwrap_or_default();
                let times = missing.samples_of(row).iter().map(|sample| sample.t);
                let t =
                    times.chain(missing.histograms_of(row).iter().map(|sample| sample.t)).next().unwrap_or_default();
                format!("{labels} at {} {}", format_time(t), describe_lateness(newest, limits))
            };
            outcome.rejected.add(Reason::SampleTooOld, count, example);
        }
        Ok(())
    }

    /// Appends samples that were judged not to be late. Shards still reject them if another request has stored much
    /// newer samples since. They then go into the table, because cached results rely on the heads' limit.
    async fn append_judged(
        &self,
        tenant: &TenantId,
        part: &Batch,
        kind: Rows,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let mut appended = WriteOutcome::default();
        let result = self.append(tenant, part, kind, &mut appended).await;
        if result.is_err() || appended.rejected.count(Reason::SampleTooOld) == 0 {
            outcome.merge(&appended);
            return result;
        }
        // Shards do not say which samples they took. Those are now counted as repeats.
        let cutoff = live_from(self.clock.now_ms(), &self.config.limits_of(tenant)) + COMPUTED_MARGIN_MS;
        let Plan { table, heads, .. } = Borders::heads_from(cutoff).divide(part);
        let history = self.store_history(tenant, table.into_owned()).await;
        let history = history.inspect_err(|_| outcome.merge(&appended))?;
        outcome.merge(&history);
        self.append(tenant, &heads, kind, outcome).await
    }
}

/// Exemplars would push those of today out of the heads.
fn suits_heads(history: &Batch, now: i64) -> bool {
    let (mut windows, mut last) = (BTreeSet::new(), None);
    let fits = |window| {
        last.replace(window) == Some(window) || !windows.insert(window) || windows.len() <= Head::HISTORY_WINDOWS
    };
    let end = history_before(now);
    history.weight() < LARGE_SAMPLES
        && history.exemplars.is_empty()
        && history.times().all(|t| t < end)
        && history.times().map(window_start).all(fits)
}

fn lacks_room(reason: Reason) -> bool {
    matches!(reason, Reason::HeadFull | Reason::TooManyWindows | Reason::SampleTooOld)
}

/// The outcome of writing all of `history` to the table.
fn written_history(history: &Batch) -> WriteOutcome {
    let (samples, histograms) = (history.samples.len() as u64, history.histograms.len() as u64);
    let with_samples = history.series.iter().filter(|row| !(row.samples.is_empty() && row.histograms.is_empty()));
    let exemplars = with_samples.map(|row| row.exemplars.len() as u64).sum();
    WriteOutcome { samples, histograms, exemplars, ..WriteOutcome::default() }
}

fn describe_lateness(newest: i64, limits: &Limits) -> String {
    let newest = format_time(newest);
    let window = limits.out_of_order_time_window.as_millis() as i64;
    let (max_lateness, window) = (format_duration_ms(max_lateness_ms(limits)), format_duration_ms(window));
    format!(
        "is older than {max_lateness} behind the tenant's newest sample of {newest} (limits.out_of_order_time_window is {window})"
    )
}
