//! The write path of a node, from a request's body to its durable samples.
//!
//! *Invariants:* order of the stages: room, decode, limits, shards. An outcome is answered only when all stages are done,
//! and every refused sample is counted in it.
//!
//! *Not here:* HTTP (`api::http::write`), the stages themselves (their modules).

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use super::IngestError;
use super::admit::admit;
use super::backfill::{live_from, reach_ms, reach_of_leaders_ms};
use super::decode::{DecodeLimits, DecoderPool, Protocol};
use super::distributor::Distributor;
use super::flush::Flusher;
use super::gate::{Gate, Pass};
use super::history::HistoryWriter;
use super::ingester::Request;
use super::metrics::Metrics;
use super::outcome::{self, Reason, Rejections, WriteOutcome};
use super::pairs::{Dropped, Elections};
use super::rates::Rates;
use super::rooms::Rooms;
use super::senders::{ClockDoubt, SenderClocks};
use super::series_budget::SeriesBudgets;
use super::stored::StoredSamples;
use crate::config::{Limits, LiveConfig};
use crate::env::Clock;
use crate::head::WindowState;
use crate::meta::protocol;
use crate::model::{Batch, TenantId};
use crate::raft::GroupId;

/// Most samples that go to the shards at the same time, weighed as [`Batch::weight`] does.
const MOST_AT_ONCE: usize = 250_000;

/// Accepts samples.
pub struct Ingest {
    /// Settings, for limits.
    pub config: LiveConfig,
    /// To the shards.
    pub distributor: Distributor,
    /// To the table.
    pub flusher: Arc<Flusher>,
    /// To the table, for samples that are older than heads take.
    pub history: HistoryWriter,
    /// Reads stored samples; there once the node can answer queries.
    pub stored: OnceLock<Arc<dyn StoredSamples>>,
    /// Says which replicas of senders count; there once rules are evaluated.
    pub elections: OnceLock<Arc<dyn Elections>>,
    /// Room.
    pub gate: Gate,
    /// How fast tenants may send.
    pub rates: Arc<Rates>,
    /// What the clocks of senders say of this machine's.
    pub senders: SenderClocks,
    /// Room for new series in the cluster.
    pub rooms: Rooms,
    /// Series by tenant.
    pub budgets: SeriesBudgets,
    /// Reused decoders.
    pub decoders: DecoderPool,
    /// Bounds of decoding.
    pub decode_limits: DecodeLimits,
    /// Wall clock.
    pub clock: Arc<dyn Clock>,
    /// Figures of the path.
    pub metrics: Metrics,
    /// Figures of samples.
    pub outcomes: outcome::Metrics,
}

impl Ingest {
    /// Largest body a request may have.
    pub fn max_body_bytes(&self) -> usize {
        self.decode_limits.body_bytes
    }

    /// Stores a remote-write request that `pass` let in, of a `sender` whose address is known.
    pub async fn write(
        &self,
        mut pass: Pass<'_>,
        sender: Option<IpAddr>,
        tenant: &TenantId,
        protocol: Protocol,
        body: &[u8],
    ) -> Result<WriteOutcome, IngestError> {
        let (began, limits) = (self.clock.monotonic(), self.config.limits_of(tenant));
        self.rates.admit_request(tenant, &limits)?;
        // The unpacked text, and the batch that is made of it. A body that declares nonsense is refused by the decoder.
        let unpacked = snap::raw::decompress_len(body).unwrap_or(0).min(self.decode_limits.body_bytes);
        pass.grow(unpacked.saturating_mul(2))?;
        let mut decoder = self.decoders.take();
        decoder.decode(protocol, body, tenant, &self.decode_limits)?;
        // Labels that refer to a table of symbols may come to much more than the text, and so may rows of small parts.
        pass.grow(decoder.batch_bytes().saturating_sub(unpacked))?;
        let rejected = std::mem::take(&mut decoder.rejected);
        self.compare_clock(sender, &decoder.batch, &limits)?;
        let dropped = match limits.accept_ha_samples {
            true => Box::pin(self.without_replicas(tenant, &mut decoder.batch, &limits)).await?,
            false => Dropped::default(),
        };
        let sent = decoder.batch.samples.len() + decoder.batch.histograms.len();
        self.rates.admit_samples(tenant, &limits, sent)?;
        let mut outcome = self.store(tenant, &mut decoder.batch, rejected).await?;
        // Their sender shall not believe that something is wrong.
        outcome.samples += dropped.samples;
        outcome.histograms += dropped.histograms;
        outcome.exemplars += dropped.exemplars;
        self.metrics.write_seconds.observe(self.clock.monotonic().saturating_sub(began).as_secs_f64());
        Ok(outcome)
    }

    /// Whether the cluster is this node.
    pub(super) fn is_alone(&self) -> bool {
        self.distributor.ways.views.current().nodes.len() == 1
    }

    /// On a node that is alone: compares its clock with that of a sender. Nothing may be refused by a clock that others deny.
    fn compare_clock(&self, sender: Option<IpAddr>, batch: &Batch, limits: &Limits) -> Result<(), IngestError> {
        let newest = sender.filter(|_| self.is_alone()).and_then(|sender| Some((sender, batch.times().max()?)));
        let Some((sender, newest)) = newest else { return Ok(()) };
        let ahead_ms = newest.saturating_sub(self.clock.now_ms());
        self.senders.note(sender, (newest, ahead_ms), self.clock.monotonic());
        if ahead_ms <= limits.creation_grace_period.as_millis() as i64 {
            return Ok(());
        }
        let doubted =
            |doubt: ClockDoubt| IngestError::ClockDoubted { senders: doubt.senders, seconds: doubt.ahead_ms / 1000 };
        match self.senders.doubt(self.clock.monotonic()) {
            Some(doubt) => Err(doubted(doubt)),
            None => {
                self.senders.report(sender, ahead_ms, self.clock.monotonic());
                Ok(())
            }
        }
    }

    /// Stores a batch that is decoded already, of which `rejected` was left out.
    pub async fn store(
        &self,
        tenant: &TenantId,
        batch: &mut Batch,
        mut rejected: Rejections,
    ) -> Result<WriteOutcome, IngestError> {
        let limits = &*self.config.limits_of(tenant);
        let (now, early) = (self.clock.now_ms(), rejected.count(Reason::TooFarInFuture));
        let times = (self.clock.latest_ms(), self.kept_from_ms(limits, now));
        let oldest = admit(batch, limits, times, &mut rejected);
        if rejected.count(Reason::TooFarInFuture) > early && !self.clock.is_compared() {
            return Err(IngestError::ClockNotCompared);
        }
        let exemplars: usize = batch.series.iter().map(|row| row.exemplars.len()).sum();
        let mut outcome = match self.judges_late() && oldest < live_from(now, limits) {
            true => self.backfill(tenant, batch, now).await?,
            false => self.append(tenant, batch).await?,
        };
        outcome.dropped_exemplars = (exemplars as u64).saturating_sub(outcome.exemplars);
        rejected.merge(&outcome.rejected);
        outcome.rejected = rejected;
        if outcome.rejected.count(Reason::HeadFull) > 0 {
            self.metrics.overloaded.inc();
        }
        self.outcomes.record(tenant, &outcome, || self.budgets.of(tenant).holds_series());
        Ok(outcome)
    }

    /// From when on samples are kept at `now`. A clock that nothing expires by makes nothing too old either.
    fn kept_from_ms(&self, limits: &Limits, now: i64) -> i64 {
        let time = || self.distributor.ways.views.current().time.filter(|_| self.clock.is_compared());
        let retention = limits.retention_ms().filter(|_| time().is_some_and(|time| time.is_settled(now)));
        retention.map_or(i64::MIN, |kept| now.saturating_sub(kept))
    }

    /// Whether the node that takes a request says what is late. As long as there are nodes that leave that to the shards, all do.
    pub(super) fn judges_late(&self) -> bool {
        self.distributor.ways.views.current().protocol_level() >= protocol::LATENESS
    }

    /// How late samples may be that are out of order, where that is less than what is never late otherwise.
    pub(super) fn in_order_ms(&self, limits: &Limits) -> Option<i64> {
        let window = limits.out_of_order_time_window.as_millis() as i64;
        (self.judges_late() && window < reach_ms(limits)).then_some(window)
    }

    /// How many series a tenant may have: in the cluster, or on this node as long as others know nothing of rooms.
    pub(super) fn series_limit(&self, limits: &Limits) -> u64 {
        let limit = limits.max_global_series_per_user;
        if self.judges_late() { limit } else { self.distributor.ways.share_of(limit) }
    }

    /// Appends samples to the heads of their shards: those of a very large request one part after the other, so that no entry
    /// holds up its shard for long.
    pub(super) async fn append(&self, tenant: &TenantId, batch: &Batch) -> Result<WriteOutcome, IngestError> {
        // Apart, so that it does not make every append larger.
        if self.reaches_table(tenant, batch)
            && let Some((rest, mut outcome)) = Box::pin(self.without_flushed(tenant, batch)).await
        {
            outcome.merge(&self.append_all(tenant, &rest).await?);
            return Ok(outcome);
        }
        self.append_all(tenant, batch).await
    }

    async fn append_all(&self, tenant: &TenantId, batch: &Batch) -> Result<WriteOutcome, IngestError> {
        if batch.weight() <= MOST_AT_ONCE {
            return self.append_at_once(tenant, batch).await;
        }
        let mut outcome = WriteOutcome::default();
        for part in batch.parts(MOST_AT_ONCE) {
            outcome.merge(&self.append_at_once(tenant, &part).await?);
        }
        Ok(outcome)
    }

    async fn append_at_once(&self, tenant: &TenantId, batch: &Batch) -> Result<WriteOutcome, IngestError> {
        let limits = &*self.config.limits_of(tenant);
        let out_of_order_ms = match self.judges_late() {
            true => reach_of_leaders_ms(limits),
            false => limits.out_of_order_time_window.as_millis() as i64,
        };
        let request = Request {
            tenant,
            batch,
            out_of_order_ms,
            budget: &self.budgets.of(tenant),
            series_limit: self.series_limit(limits),
            rooms: self.judges_late().then_some(&self.rooms),
            takes_series: self.gate.takes_series(),
            in_order_ms: self.in_order_ms(limits),
        };
        self.distributor.append(request).await
    }

    /// Closes every window of the shards that this node leads, and waits until the table holds them; which ones these are.
    pub async fn flush_now(&self) -> Result<Vec<GroupId>, IngestError> {
        self.flusher.flush_all().await
    }

    /// Reads the heads' figures for the gate and the metrics; answers the bytes of all heads.
    pub fn observe(&self) -> u64 {
        let (mut series, mut samples, mut bytes, mut backlog) = (0, 0, 0, 0);
        for shard in self.distributor.ways.shards.all().iter() {
            let state = shard.state.read();
            let stats = state.head.stats();
            series += stats.series;
            samples += stats.samples;
            bytes += stats.bytes as u64;
            let closed = state.head.windows().into_iter().filter(|w| w.state == WindowState::Closed);
            backlog += closed.map(|w| w.bytes).sum::<u64>();
        }
        self.gate.observe(bytes, backlog);
        self.metrics.head_series.set(series as i64);
        self.metrics.head_samples.set(samples as i64);
        self.metrics.head_bytes.set(bytes as i64);
        self.metrics.backlog_bytes.set(backlog as i64);
        bytes
    }
}
