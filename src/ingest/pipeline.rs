//! The write path of a node, from an admitted batch to its durable samples.
//!
//! *Terms:* a sample's *lateness* is how far it is behind its tenant's newest sample. Samples are *live* if they are
//! recent enough to go to the heads without a lateness check on this node.
//!
//! *Flow:*
//! 1. Check the tenant's limits on labels and times.
//! 2. Append to the shards, through `backfill` unless all samples are live.
//!
//! *Invariants:* the stages run in this order. The outcome is returned only after all of them, and counts every
//! rejected sample.
//!
//! *Not here:* the stages that depend on the origin (`write`), the stages themselves (their modules).

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;

use crate::IngestError;
use crate::backfill::BACKLOG_LATENESS_MS;
use crate::backfill::{leader_max_lateness_ms, live_from, max_lateness_ms};
use crate::decode::{DecodeLimits, DecoderPool};
use crate::deltas::split::{has_deltas, split_deltas};
use crate::duplicates::LookUp;
use crate::flush::flusher::Flusher;
use crate::flush::history::HistoryWriter;
use crate::forward::distributor::Distributor;
use crate::idle::Idleness;
use crate::limits::admit::admit;
use crate::limits::gate::Gate;
use crate::limits::ha::{HaElections, HaSenders};
use crate::limits::rates::RateLimiter;
use crate::limits::sender_clocks::SenderClocks;
use crate::limits::series_budget::SeriesBudgets;
use crate::limits::series_quota::SeriesQuotas;
use crate::metrics::Metrics;
use crate::origin::{Origin, Priority, RowClass};
use crate::outcome::{self, Reason, WriteOutcome};
use crate::shaping::Shaping;
use crate::shard::entry::RowKind;
use crate::shard::ingester::IngestRequest;
use crate::stored::StoredSamples;
use crate::unstored::Unstored;
use metrolith_catalog::meta::protocol;
use metrolith_config::sending::Sent;
use metrolith_config::{Limits, LiveConfig};
use metrolith_env::memory::{Need, Reservation};
use metrolith_env::{Clock, LongLock};
use metrolith_formats::known::SeriesCache;
use metrolith_model::labels::LabelBounds;
use metrolith_model::{Batch, TenantId};
use metrolith_raft::GroupId;
use metrolith_storage::head::{MAX_DELTA_AGE_MS, WindowState};

/// Maximum [`Batch::weight`] sent to the shards in one append. A float sample weighs 1, a histogram more.
const MAX_APPEND_WEIGHT: usize = 250_000;
/// What a row may take in log entries and heads, if its series is new.
pub(crate) const NEW_SERIES_BYTES: usize = 512;
/// Enough for about a million series of pushed text.
const MAX_SERIES_CACHE_BYTES: usize = 512 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rows {
    Plain(RowClass),
    /// Samples that the heads take however late they are.
    Backlog(RowClass),
    /// Samples whose series need no quota.
    Unlimited(RowClass),
    /// Samples of any age, whose series need no quota either.
    History(Priority),
}

/// The entry point of a node's write path.
#[derive(metrolith_macros::SendSync)]
pub struct Ingest {
    pub config: LiveConfig,
    pub distributor: Distributor,
    pub flusher: Arc<Flusher>,
    /// Writes samples that are too old for the heads.
    pub history: HistoryWriter,
    /// Reads stored samples. Set once the node can serve queries.
    pub stored: OnceLock<Arc<dyn StoredSamples>>,
    /// Elects HA replicas. Set once rule evaluation has started, because the alerting group stores the elections.
    pub elections: OnceLock<Arc<dyn HaElections>>,
    pub ha_senders: HaSenders,
    /// Rejects writes while in-flight requests, head memory or the flush backlog exceed their limits.
    pub gate: Gate,
    /// Per-tenant rate limits.
    pub rates: Arc<RateLimiter>,
    /// Compares the local clock with those of senders.
    pub senders: SenderClocks,
    /// Cluster-wide quota for new series.
    pub quotas: SeriesQuotas,
    /// Per-tenant series counts on this node.
    pub budgets: SeriesBudgets,
    pub shaping: Shaping,
    pub idleness: Idleness,
    pub unstored: Unstored,
    pub decoders: DecoderPool,
    pub decode_limits: DecodeLimits,
    /// The series of pushed and imported text. It has no room until [`Self::observe`] gives it some.
    pub series_cache: SeriesCache,
    pub clock: Arc<dyn Clock>,
    pub metrics: Metrics,
    /// Counters of stored and rejected samples.
    pub outcomes: outcome::Metrics,
}

impl Ingest {
    /// Largest body a request may have.
    pub fn max_body_bytes(&self) -> usize {
        self.decode_limits.body_bytes
    }

    /// `write.timeout`, extended on a slow network or slow disks.
    pub fn write_timeout(&self) -> Duration {
        self.flusher.meta.deadline(self.config.write.timeout)
    }

    pub(crate) fn admit_rate(&self, tenant: &TenantId, batch: &Batch, limits: &Limits) -> Result<(), IngestError> {
        // Count by series: the samples of dropped series are still in the batch.
        let samples = batch.series.iter().map(|row| row.samples.len() + row.histograms.len()).sum();
        self.rates.admit_samples(tenant, limits, samples).inspect_err(|_| self.outcomes.record_rate_limited(tenant))
    }

    pub(crate) fn is_single_node(&self) -> bool {
        self.distributor.context.views.current().has_single_stateful_node()
    }

    pub(crate) async fn store_bounded(
        &self,
        (origin, tenant): (Origin, &TenantId),
        (batch, bounds): (&mut Batch, LabelBounds),
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let (limits, rejected) = (&*self.config.limits_of(tenant), &mut outcome.rejected);
        let (now, earlier_future_rejections) = (self.clock.now_ms(), rejected.count(Reason::TooFarInFuture));
        let times = (self.clock.latest_ms(), self.expiry_time(limits, now));
        let is_unlimited = origin == Origin::TargetState;
        let bounds = if is_unlimited {
            LabelBounds { max_labels: 0, max_bytes: 0, may_lack_metric_name: false }
        } else {
            bounds
        };
        let oldest = admit((batch, bounds), limits, times, rejected);
        if rejected.count(Reason::TooFarInFuture) > earlier_future_rejections && !self.clock.is_synchronised() {
            return Err(IngestError::ClockNotCompared);
        }
        let exemplars: usize = batch.series.iter().map(|row| row.exemplars.len()).sum();
        let class = RowClass { kind: self.row_kind(origin, tenant), priority: origin.priority() };
        if origin == Origin::Otlp && has_deltas(batch) {
            self.store_with_deltas((tenant, class.kind), batch, now, outcome).boxed().await?;
        } else if oldest < live_from(now, limits) {
            self.backfill((tenant, class), batch, now, outcome).boxed().await?;
        } else {
            let rows = if is_unlimited { Rows::Unlimited(class) } else { Rows::Plain(class) };
            self.append(tenant, batch, rows, outcome).await?;
        }
        outcome.dropped_exemplars = (exemplars as u64).saturating_sub(outcome.exemplars);
        if outcome.rejected.count(Reason::HeadFull) > 0 {
            self.metrics.overloaded.inc();
        }
        self.outcomes.record(tenant, outcome, || self.budgets.of(tenant).holds_series());
        Ok(())
    }

    /// Whether all nodes know [`protocol::DISTINCT_SENDERS`].
    pub fn tells_senders_apart(&self) -> bool {
        self.distributor.context.views.current().protocol_level() >= protocol::DISTINCT_SENDERS
    }

    /// Tells the shards whether to send the samples on, and whether to check their senders.
    fn row_kind(&self, origin: Origin, tenant: &TenantId) -> RowKind {
        // A drill queues nothing, or its results would be sent after a promotion.
        let may_send = || self.distributor.context.views.current().withheld(tenant).is_none();
        let checks_senders = origin == Origin::Otlp && self.tells_senders_apart();
        match self.config.sent_of(tenant).filter(|_| may_send()) {
            Some(_) if matches!(origin, Origin::Scrape | Origin::TargetState | Origin::Rule) => RowKind::OwnSamples,
            Some(Sent::All) if checks_senders => RowKind::MirroredOtlpSamples,
            Some(Sent::All) => RowKind::MirroredSamples,
            Some(Sent::Own) | None if checks_senders => RowKind::OtlpSamples,
            Some(Sent::Own) | None => RowKind::Samples,
        }
    }

    /// Stores an admitted batch that has delta rows. They are no values, so they are never compared with stored samples
    /// or written as history. They go last, because they could make the other samples late.
    async fn store_with_deltas(
        &self,
        (tenant, sample_kind): (&TenantId, RowKind),
        batch: &Batch,
        now: i64,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let earlier_rejections = outcome.rejected.total();
        let kind = if sample_kind.is_sent_on() { RowKind::MirroredDeltas } else { RowKind::TimedDeltas };
        let max_age_ms = max_lateness_ms(&self.config.limits_of(tenant)).min(MAX_DELTA_AGE_MS);
        let (mut samples, deltas) = split_deltas(batch, (now, max_age_ms), &mut outcome.rejected);
        if outcome.rejected.total() > earlier_rejections && !self.clock.is_synchronised() {
            return Err(IngestError::ClockNotCompared);
        }
        let oldest = samples.times().fold(i64::MAX, i64::min);
        if oldest < live_from(now, &self.config.limits_of(tenant)) {
            self.backfill((tenant, RowClass::pushed(sample_kind)), &mut samples, now, outcome).await?;
        } else {
            self.append(tenant, &samples, Rows::Plain(RowClass::pushed(sample_kind)), outcome).await?;
        }
        self.append_all(tenant, &deltas, Rows::Plain(RowClass::pushed(kind)), outcome).await
    }

    /// Returns `now` if samples expire by it. While the clock is not trusted enough to expire data, retention rejects
    /// no samples either.
    pub(crate) fn expiry_time(&self, limits: &Limits, now: i64) -> Option<i64> {
        let time = || self.distributor.context.views.current().time.filter(|_| self.clock.is_synchronised());
        (limits.has_retention() && time().is_some_and(|time| time.is_trusted(now))).then_some(now)
    }

    /// The tenant's out-of-order window, if it is shorter than [`max_lateness_ms`]. It then applies only to samples
    /// that are out of order within their series.
    pub(crate) fn series_out_of_order_ms(&self, limits: &Limits) -> Option<i64> {
        let window = limits.out_of_order_time_window.as_millis() as i64;
        (window < max_lateness_ms(limits)).then_some(window)
    }

    /// Whether the tenant has more than `room` series left below `limit`.
    #[metrolith_macros::boxed]
    pub async fn has_room_for_series(&self, tenant: &TenantId, limit: u64, room: u64) -> bool {
        let Some(lower) = limit.checked_sub(room).filter(|lower| *lower > 0) else { return false };
        let budget = self.budgets.of(tenant);
        let _quota_lock = budget.quota_lock().await;
        let grant = self.quotas.grant(tenant, lower, 1).await;
        let has_room = grant.series > 0;
        drop(budget.reserve_granted(grant));
        has_room
    }

    /// Appends samples to the heads of their shards. A very large request is appended in consecutive parts, so that no
    /// entry blocks its shard for long.
    pub(crate) async fn append(
        &self,
        tenant: &TenantId,
        batch: &Batch,
        kind: Rows,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let version = || self.distributor.context.views.current().tables.get(tenant).and_then(|table| table.version);
        let (checked_version, mut first) = (version(), WriteOutcome::default());
        let result = match self.append_unflushed(tenant, batch, (kind, LookUp::Overlap), &mut first).await {
            Ok(false) => self.append_all(tenant, batch, kind, &mut first).await,
            result => result.map(drop),
        };
        // A flush between the check and the append hides a conflict from both. The first value stays, so a repeat sees it.
        let may_be_overtaken = result.is_ok() && version() != checked_version;
        if !(may_be_overtaken && self.append_unflushed(tenant, batch, (kind, LookUp::WholeBatch), outcome).await?) {
            outcome.merge(&first);
        }
        result
    }

    /// If some samples may be flushed, compares them, appends the rest and returns true. Otherwise it does nothing.
    async fn append_unflushed(
        &self,
        tenant: &TenantId,
        batch: &Batch,
        (kind, extent): (Rows, LookUp),
        outcome: &mut WriteOutcome,
    ) -> Result<bool, IngestError> {
        // The check is boxed to keep the future of every append small.
        if let Some(horizon) = self.overlapped_horizon(tenant, batch)
            && let Some((rest, flushed)) = Box::pin(self.without_flushed(tenant, batch, horizon, extent)).await?
        {
            outcome.merge(&flushed);
            return self.append_all(tenant, &rest, kind, outcome).boxed().await.map(|()| true);
        }
        Ok(false)
    }

    async fn append_all(
        &self,
        tenant: &TenantId,
        batch: &Batch,
        kind: Rows,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        // New series are admitted a part at a time, so a part must be small beside the node's memory.
        let max_weight = MAX_APPEND_WEIGHT.min(self.config.memory().margin() / 2 / NEW_SERIES_BYTES);
        if batch.weight() <= max_weight {
            return self.append_part(tenant, batch, kind, outcome).await;
        }
        for part in batch.parts(max_weight) {
            self.append_part(tenant, &part, kind, outcome).await?;
            self.observe();
        }
        Ok(())
    }

    async fn append_part(
        &self,
        tenant: &TenantId,
        batch: &Batch,
        kind: Rows,
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let limits = &*self.config.limits_of(tenant);
        let room = self.room_for_series(batch);
        let request = IngestRequest {
            tenant,
            batch,
            out_of_order_ms: leader_max_lateness_ms(limits),
            budget: &self.budgets.of(tenant),
            series_limit: limits.max_global_series_per_user,
            quotas: Some(&self.quotas),
            accepts_new_series: room.is_some(),
            series_out_of_order_ms: self.series_out_of_order_ms(limits),
        };
        match kind {
            Rows::Plain(class) => self.distributor.append_gathered(request, class, outcome).await,
            // Not gathered: other requests must not get its limit.
            Rows::Backlog(class) | Rows::Unlimited(class) => {
                let request = match kind {
                    Rows::Backlog(_) => {
                        IngestRequest { out_of_order_ms: request.out_of_order_ms.max(BACKLOG_LATENESS_MS), ..request }
                    }
                    _ => IngestRequest { series_limit: IngestRequest::UNLIMITED, ..request },
                };
                Box::pin(self.distributor.append_counting(request, class, outcome)).await
            }
            Rows::History(priority) => {
                let request = IngestRequest { out_of_order_ms: i64::MAX, series_out_of_order_ms: None, ..request };
                let class = RowClass { kind: RowKind::History, priority };
                Box::pin(self.distributor.append_counting(request, class, outcome)).await
            }
        }
    }

    /// Keeps room in case all series of `batch` are new. `None` means that new ones are refused.
    pub(crate) fn room_for_series(&self, batch: &Batch) -> Option<Reservation> {
        let bytes = batch.series.len() * NEW_SERIES_BYTES + batch.labels.len();
        // A flood fills small heads between two regular observations, and no flush frees series that are written.
        if self.gate.may_overshoot(bytes) {
            self.observe();
        }
        self.gate.accepts_new_series().then(|| self.config.memory().reserve(bytes, Need::Growth).ok()).flatten()
    }

    /// Closes and flushes all windows of the shards that this node leads. Returns the flushed shards.
    #[metrolith_macros::boxed]
    pub async fn flush_now(&self) -> Result<Vec<GroupId>, IngestError> {
        self.flusher.flush_all().await
    }

    /// Updates the gate and the metrics from the heads' statistics. Returns the bytes of all heads.
    pub fn observe(&self) -> u64 {
        let (mut series, mut samples, mut bytes, mut backlog, mut largest) = (0, 0, 0, 0, 0);
        for shard in self.distributor.context.shards.all().iter() {
            let state = shard.state.lock_read();
            let stats = state.head.stats();
            series += stats.series;
            largest = stats.series.max(largest);
            samples += stats.samples;
            bytes += stats.bytes as u64;
            let closed = state.head.windows().into_iter().filter(|w| w.state == WindowState::Closed);
            backlog += closed.map(|w| w.bytes).sum::<u64>();
        }
        self.gate.observe_largest_head(largest);
        self.gate.observe(bytes, backlog);
        let is_under_pressure = bytes > self.flusher.options.pressure_bytes;
        self.gate.observe_history(is_under_pressure || self.flusher.history_fill() > 1.0);
        self.config.memory().refresh();
        self.maintain_caches();
        self.distributor.reserves.update(self.gate.series_reserve_bytes(), self.gate.accepts_new_series());
        let is_urgent = backlog > self.config.flush.max_backlog_bytes.0 / 2 || is_under_pressure;
        self.flusher.bucket.troubles.is_flush_urgent.store(is_urgent, Ordering::Relaxed);
        self.metrics.head_series.set(series as i64);
        self.metrics.head_samples.set(samples as i64);
        self.metrics.head_bytes.set(bytes as i64);
        self.metrics.backlog_bytes.set(backlog as i64);
        bytes
    }

    /// These only save CPU time, so they give up their memory before new series are refused.
    fn maintain_caches(&self) {
        let margin = if self.gate.is_short_of_memory() { 0 } else { self.config.memory().margin() };
        let now = self.clock.monotonic();
        self.decoders.maintain(margin / 4, now);
        let cache_bytes = self.series_cache.maintain(MAX_SERIES_CACHE_BYTES.min(margin / 2), now);
        self.metrics.series_cache_bytes.set(cache_bytes as i64);
    }
}
