//! The one entry to the write path: every batch comes through here, with its [`Origin`].
//!
//! *Flow*, as far as the origin passes these stages:
//! 1. [`Ingest::begin`] reserves memory and checks the request rate.
//! 2. The caller reads and decodes its input, and reserves what that takes. A push waits for its turn to decode.
//! 3. [`Write::store`] renames foreign tenant labels, compares clocks, drops the samples of standby HA replicas,
//!    relabels, checks the sample rate and rejects what the sender may not write. `pipeline` stores the rest.
//!
//! *Invariants:* the stages run in this order. A batch that has failed can be stored again, unless its origin is
//! relabelled here.
//!
//! *Not here:* HTTP (`api::http::write`), the stages themselves (`limits`).

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::decode::{Compressed, Compression, PooledDecoder, WriteProtocol};
use crate::limits::gate::WritePermit;
use crate::limits::ha::HaRole;
use crate::limits::own_series::keep_own_series;
use crate::limits::sender_clocks::SenderClockSkew;
use crate::limits::tenant_label::rename_foreign_tenant_labels;
use crate::origin::{LateSamples, Origin, Stage};
use crate::outcome::{Rejections, WriteOutcome};
use crate::shaping::{MovedSeries, Rights};
use crate::{Ingest, IngestError};
use metrolith_config::Limits;
use metrolith_model::labels::LabelBounds;
use metrolith_model::{Batch, Selectors, TenantId};

/// An admitted write of one or more batches.
pub struct Write<'a> {
    pub(crate) ingest: &'a Ingest,
    pub(crate) origin: Origin,
    pub(crate) tenant: &'a TenantId,
    /// The client's address, if known.
    pub sender: Option<IpAddr>,
    /// The series that the client may write; `None` means all.
    pub selectors: Option<Arc<Selectors>>,
    /// What the client may write in the tenants to which relabelling moves series; `None` means everything.
    pub rights: Option<Rights>,
    /// The series that the last batch has stored in other tenants.
    pub moved: Mutex<Vec<MovedSeries>>,
    pub permit: WritePermit<'a>,
    /// Set once a batch of an HA pair is stored, whose series no longer tell their replica.
    pub ha_role: OnceLock<HaRole>,
}

impl Ingest {
    /// Admits a write that holds `bytes` so far.
    pub fn begin<'a>(&'a self, origin: Origin, tenant: &'a TenantId, bytes: usize) -> Result<Write<'a>, IngestError> {
        let mut write = Write::new(self, origin, tenant);
        if origin.passes(Stage::Gate) {
            write.permit = self.gate.enter_as(origin.priority(), bytes)?;
        }
        if origin.passes(Stage::RequestRate) {
            self.admit_request(tenant)?;
        }
        Ok(write)
    }

    /// Admits and stores a batch that is already in memory.
    pub async fn store_from(
        &self,
        origin: Origin,
        tenant: &TenantId,
        (batch, bounds): (&mut Batch, LabelBounds),
    ) -> Result<WriteOutcome, IngestError> {
        let (write, mut outcome) = (self.begin(origin, tenant, batch.bytes())?, WriteOutcome::default());
        write.store((batch, bounds), &mut outcome).await.map(|()| outcome)
    }

    /// Stores an admitted remote-write request in one call, for tests. `sender` is the client's address, if known.
    #[cfg(any(test, feature = "testkit"))]
    pub async fn write(
        &self,
        permit: WritePermit<'_>,
        sender: Option<IpAddr>,
        tenant: &TenantId,
        protocol: WriteProtocol,
        body: &[u8],
    ) -> Result<WriteOutcome, IngestError> {
        self.admit_request(tenant)?;
        let mut write = Write { sender, permit, ..Write::new(self, Origin::RemoteWrite, tenant) };
        let mut decoder = write.decode_remote_write(protocol, Compression::Snappy, body).await?;
        let mut outcome = WriteOutcome { rejected: std::mem::take(&mut decoder.rejected), ..WriteOutcome::default() };
        let bounds = decoder.bounds;
        write.store((&mut decoder.batch, bounds), &mut outcome).await.map(|()| outcome)
    }

    /// Stores a decoded batch as rule results are stored. `rejected` holds the rejections from decoding.
    #[metrolith_macros::boxed]
    pub async fn store(
        &self,
        tenant: &TenantId,
        batch: &mut Batch,
        rejected: Rejections,
    ) -> Result<WriteOutcome, IngestError> {
        let (write, mut outcome) =
            (Write::new(self, Origin::Rule, tenant), WriteOutcome { rejected, ..Default::default() });
        write.store((batch, LabelBounds::UNKNOWN), &mut outcome).await.map(|()| outcome)
    }

    /// Stores samples from an admitted dump. The tenant's limits apply, except that no sample is rejected as late.
    #[cfg(any(test, feature = "testkit"))]
    pub async fn store_imported(&self, tenant: &TenantId, batch: &mut Batch) -> Result<WriteOutcome, IngestError> {
        let (write, mut outcome) = (Write::new(self, Origin::Import, tenant), WriteOutcome::default());
        write.store((batch, LabelBounds::UNKNOWN), &mut outcome).await.map(|()| outcome)
    }

    fn admit_request(&self, tenant: &TenantId) -> Result<(), IngestError> {
        let limits = self.config.limits_of(tenant);
        self.rates.admit_request(tenant, &limits).inspect_err(|_| self.outcomes.record_rate_limited(tenant))
    }

    /// In a single-node cluster, compares the local clock with the sender's. If the samples are too far in the future
    /// and all recent senders are ahead by about as much, fails with a retryable error instead of rejecting them.
    fn compare_clock(&self, sender: Option<IpAddr>, batch: &Batch, limits: &Limits) -> Result<(), IngestError> {
        let newest = sender.filter(|_| self.is_single_node()).and_then(|sender| Some((sender, batch.times().max()?)));
        let Some((sender, newest)) = newest else { return Ok(()) };
        let ahead_ms = newest.saturating_sub(self.clock.now_ms());
        self.senders.record(sender, (newest, ahead_ms), self.clock.monotonic());
        if ahead_ms <= limits.creation_grace_period.as_millis() as i64 {
            return Ok(());
        }
        let skew_error =
            |skew: SenderClockSkew| IngestError::ClockSkewed { senders: skew.senders, seconds: skew.ahead_ms / 1000 };
        match self.senders.skew(self.clock.monotonic()) {
            Some(skew) => Err(skew_error(skew)),
            None => {
                self.senders.warn_too_new(sender, ahead_ms, self.clock.monotonic());
                Ok(())
            }
        }
    }
}

impl<'a> Write<'a> {
    fn new(ingest: &'a Ingest, origin: Origin, tenant: &'a TenantId) -> Self {
        let permit = ingest.gate.empty_permit();
        let (moved, ha_role) = Default::default();
        Self { ingest, origin, tenant, sender: None, selectors: None, rights: None, moved, permit, ha_role }
    }

    #[metrolith_macros::boxed]
    pub async fn decode_remote_write(
        &mut self,
        protocol: WriteProtocol,
        compression: Compression,
        body: &[u8],
    ) -> Result<PooledDecoder, IngestError> {
        let limits = &self.ingest.decode_limits;
        let body = Compressed::new(compression, body, limits.body_bytes)?;
        // The batch is expected to take as much memory as the decompressed message.
        let mut batch_bytes = body.expected_len();
        self.permit.grow(2 * batch_bytes)?;
        self.permit.wait_for_turn(self.ingest.config.write.timeout).await?;
        let mut decoder = self.ingest.decoders.take();
        decoder.decode_compressed(protocol, &body, self.tenant, limits, |more| {
            batch_bytes += more;
            self.permit.grow(2 * more)
        })?;
        // The batch can be much larger than the message, because of symbol references or many tiny elements.
        self.permit.grow(decoder.batch_bytes().saturating_sub(batch_bytes))?;
        Ok(decoder)
    }

    /// Stores a batch. `outcome` starts with nothing but the rejections from decoding. After a failure it counts the
    /// samples that are known to be stored.
    #[metrolith_macros::boxed]
    pub async fn store(&self, batch: (&mut Batch, LabelBounds), outcome: &mut WriteOutcome) -> Result<(), IngestError> {
        let result = self.pass_stages(batch, outcome).await;
        if self.selectors.is_some() {
            outcome.rejected.conceal_others();
        }
        result
    }

    async fn pass_stages(
        &self,
        (batch, mut bounds): (&mut Batch, LabelBounds),
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let Self { ingest, origin, tenant, sender, .. } = *self;
        let selectors = self.selectors.as_deref();
        if origin != Origin::SelfMonitoring {
            ingest.idleness.note_write();
        }
        let limits = ingest.config.limits_of(tenant);
        if origin.passes(Stage::TenantLabel) {
            rename_foreign_tenant_labels(batch, &mut bounds, tenant);
        }
        if origin.passes(Stage::SenderClock) {
            ingest.compare_clock(sender, batch, &limits)?;
        }
        // The rarer paths are boxed to keep the future of every write small.
        if origin.passes(Stage::HaPairs) && limits.accept_ha_samples {
            if let Some(role) = Box::pin(ingest.store_elected(self, (batch, bounds), &limits, outcome)).await? {
                self.ha_role.get_or_init(|| role);
            }
            return Ok(());
        }
        if origin.passes(Stage::Shaping) && limits.has_shaping() {
            return Box::pin(self.store_shaped((batch, bounds), &limits, outcome)).await;
        }
        if origin.passes(Stage::SampleRate) {
            ingest.admit_rate(tenant, batch, &limits)?;
        }
        // After the rate limit, on which an import stores its batch again and forgets the first outcome.
        keep_own_series(batch, selectors, &mut outcome.rejected);
        let stored = match origin.late_samples() {
            LateSamples::Rejected => return ingest.store_bounded((origin, tenant), (batch, bounds), outcome).await,
            LateSamples::Imported => {
                ingest.outcomes.record(tenant, outcome, || ingest.budgets.of(tenant).holds_series());
                Box::pin(ingest.store_with_history(tenant, (batch, bounds))).await?
            }
            LateSamples::Computed => Box::pin(ingest.store_computed(tenant, batch)).await?,
        };
        outcome.merge(&stored);
        Ok(())
    }
}
