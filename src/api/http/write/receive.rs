//! What the protocols that push samples share: admission, reading, storing, and telling rules of the sender's lag.
//!
//! *Invariants:* a request runs in a task of its own, so that a client's disconnect cannot cancel it before its
//! accounting is complete. It succeeds only if a retry would store nothing more.
//!
//! *Not here:* formats and responses (the handlers), limits and durability (`ingest`).

use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::request::Parts;
use tokio::sync::Semaphore;
use tokio::task::JoinError;

use super::body::{header_text, read_decompressed};
use super::dumps::extra_labels;
use super::failure::WriteFailure;
use super::losses;
use super::thanos::thanos_tenant;
use crate::http::access::Caller;
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::request::ClientAddress;
use crate::http::team::Team;
use crate::http::team::metadata::MetadataGuard;
use metrolith_alerting::ruler::senders::Peer;
use metrolith_env::work::{offload, spawn};
use metrolith_ingest::decode::{Decoder, PooledDecoder};
use metrolith_ingest::limits::ha::HaRole;
use metrolith_ingest::outcome::{Rejections, WriteOutcome};
use metrolith_ingest::shaping::{MovedSeries, Rights, set_labels};
use metrolith_ingest::write::Write;
use metrolith_ingest::{IngestError, Origin, thanos};
use metrolith_model::error::{HasKind, Kind};
use metrolith_model::labels::LabelBounds;
use metrolith_model::{Batch, BatchBuilder, Labels, TenantId};

/// A larger message is decoded on another thread.
const MAX_INLINE_BYTES: usize = 256 << 10;

/// One for each core. The gate sees a batch only when it is complete, so this bounds the memory of those that are not.
static DECODING_THREADS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)));

/// An admitted request.
pub(super) struct Push<'a> {
    app: &'a App,
    tenant: &'a TenantId,
    client: Peer,
    metadata_guard: Option<MetadataGuard>,
    extra_labels: Option<Labels>,
    thanos_tenant: Option<String>,
    pub(super) write: Write<'a>,
}

impl<'a> Push<'a> {
    pub(super) fn begin(
        app: &'a App,
        origin: Origin,
        tenant: &'a TenantId,
        request: &Parts,
    ) -> Result<Self, WriteFailure> {
        let mut write = app.ingest.begin(origin, tenant, 0)?;
        write.sender = request.extensions.get::<ClientAddress>().map(|client| client.0);
        write.selectors = Team::of(&request.extensions).0;
        write.rights = request
            .extensions
            .get::<Arc<Caller>>()
            .cloned()
            .map(|caller| -> Rights { Box::new(move |tenant| caller.may_push_to(tenant).map_err(|e| e.message)) });
        // The decoder of Influx lines sets them itself.
        let extra_labels = request
            .uri
            .query()
            .filter(|_| origin != Origin::Influx)
            .map(|_| extra_labels(&Params::of_url(&request.uri)));
        let extra_labels = extra_labels
            .transpose()
            .map_err(|e| WriteFailure::new(Kind::Invalid, e))?
            .filter(|labels| !labels.is_empty());
        let client = identify_client(write.sender, &request.headers);
        let thanos_tenant =
            thanos_tenant(app, &request.headers, tenant).map_err(|e| WriteFailure::new(Kind::Invalid, e))?;
        let metadata_guard = MetadataGuard::of(&request.extensions);
        Ok(Self { app, tenant, client, metadata_guard, extra_labels, thanos_tenant, write })
    }

    /// Whether the URL or a header adds labels to the series.
    pub(super) fn adds_labels(&self) -> bool {
        self.extra_labels.is_some() || self.thanos_tenant.is_some()
    }

    /// Decodes a message once the gate gives the request its turn, and charges the batch to the request.
    async fn decode<T: Send + 'static>(
        &mut self,
        message: impl Deref<Target = [u8]> + Send + 'static,
        decode: impl FnOnce(&[u8], &mut BatchBuilder, &mut Rejections) -> Result<T, WriteFailure> + Send + 'static,
    ) -> Result<(T, PooledDecoder), WriteFailure> {
        let length = message.len();
        // This much for the batch at first, and the rest when its size is known.
        self.write.permit.grow(length)?;
        self.write.permit.wait_for_turn(self.app.config.write.timeout).await?;
        let mut pooled = self.app.ingest.decoders.take();
        let mut builder = BatchBuilder::extending(self.tenant, std::mem::take(&mut pooled.batch));
        let work = async move {
            let report = decode(&message[..], &mut builder, &mut pooled.rejected);
            (pooled.batch, pooled.bounds) = builder.finish();
            report.map(|report| (report, pooled))
        };
        let (report, pooled) = if length > MAX_INLINE_BYTES {
            let _thread = DECODING_THREADS.acquire().await;
            offload(work).await.map_err(task_failure)??
        } else {
            work.await?
        };
        // The message is freed by now.
        self.write.permit.grow(pooled.batch.bytes().saturating_sub(2 * length))?;
        Ok((report, pooled))
    }

    /// Stores a request whose decoding began at `started_at`. After a failure, `outcome` counts the samples that are
    /// known to be stored.
    pub(super) async fn store(
        &mut self,
        Decoder { batch, bounds, rejected, .. }: &mut Decoder,
        started_at: Duration,
        outcome: &mut WriteOutcome,
    ) -> Result<(), WriteFailure> {
        outcome.rejected = std::mem::take(rejected);
        self.add_labels(batch, bounds)?;
        self.drop_forbidden_metadata(batch).await;
        if let Err(e) = self.write.store((&mut *batch, *bounds), outcome).await {
            return Err(self.explain(e).await);
        }
        let moved = std::mem::take(self.write.moved.get_mut());
        self.reject_uncounted(batch, &moved, outcome).await?;
        self.record_duration(started_at);
        check_complete(outcome)?;
        self.record_losses(&moved, outcome);
        self.tell_rules(batch, &moved);
        Ok(())
    }

    /// Adds the labels that the URL or a header names.
    fn add_labels(&mut self, batch: &mut Batch, bounds: &mut LabelBounds) -> Result<(), WriteFailure> {
        if let Some(extra) = &self.extra_labels {
            self.write.permit.grow(batch.labels.len() + batch.series.len() * extra.canonical().len())?;
            set_labels(self.tenant, (batch, bounds), extra).map_err(|e| WriteFailure::new(Kind::Invalid, e))?;
        }
        if let Some(name) = &self.thanos_tenant {
            self.write.permit.grow(batch.labels.len() + batch.series.len() * name.len())?;
            thanos::add_tenant(self.tenant, (batch, bounds), name).map_err(|e| WriteFailure::new(Kind::Invalid, e))?;
        }
        Ok(())
    }

    async fn drop_forbidden_metadata(&self, batch: &mut Batch) {
        if let Some(guard) = &self.metadata_guard
            && !batch.metadata.is_empty()
        {
            Box::pin(guard.keep_allowed(self.app, self.tenant, &mut batch.metadata)).await;
        }
    }

    /// Adds to an error the lost quorum that caused it, or the other tenant in which it happened.
    async fn explain(&mut self, e: IngestError) -> WriteFailure {
        if matches!(e, IngestError::AppendTimeout { .. }) {
            // The request has already waited for `write.timeout`, so a short delay to find the cause is acceptable.
            let cause = self.app.cluster.quorum_loss().await.map_or_else(String::new, |loss| format!("; {loss}"));
            return WriteFailure::new(e.kind(), format!("{e}{cause}"));
        }
        let mut failure = WriteFailure::from(e);
        if let Some(part) = self.write.moved.get_mut().iter().find(|part| part.is_cause) {
            failure.message = format!("in tenant {}: {}", part.tenant, failure.message);
        }
        failure
    }

    async fn reject_uncounted(
        &self,
        batch: &Batch,
        moved: &[MovedSeries],
        outcome: &mut WriteOutcome,
    ) -> Result<(), IngestError> {
        let queries = &self.app.queries;
        let doubtful = by_tenant(self.tenant, batch, moved).filter(|(id, batch)| queries.may_be_uncounted(id, batch));
        for (tenant, batch) in Vec::from_iter(doubtful) {
            // Boxed to keep the future of every write small.
            Box::pin(queries.reject_uncounted(tenant, batch, outcome)).await.map_err(IngestError::ReadStored)?;
        }
        Ok(())
    }

    fn record_duration(&self, started_at: Duration) {
        let ingest = &self.app.ingest;
        ingest.metrics.write_seconds.observe(ingest.clock.monotonic().saturating_sub(started_at).as_secs_f64());
    }

    fn record_losses(&self, moved: &[MovedSeries], outcome: &WriteOutcome) {
        let problems = &self.app.ingest.flusher.bucket.problems;
        losses::record(problems, self.tenant, outcome);
        for part in moved {
            losses::record(problems, &part.tenant, &part.outcome);
        }
    }

    /// Tells the rules how far this sender has come.
    fn tell_rules(&mut self, batch: &Batch, moved: &[MovedSeries]) {
        let senders = &self.app.rules.context.senders;
        let role = self.write.ha_role.take();
        for (tenant, batch) in by_tenant(self.tenant, batch, moved) {
            match &role {
                None => senders.record(tenant, &self.client, batch),
                Some(HaRole::Elected(replica)) => senders.record(tenant, &self.client.as_replica(replica), batch),
                Some(HaRole::Predecessor) => senders.record_fill(tenant, &self.client, batch),
            }
        }
    }
}

/// What a request has stored: the series that relabelling has moved, and then those of its own tenant.
fn by_tenant<'a>(
    tenant: &'a TenantId,
    batch: &'a Batch,
    moved: &'a [MovedSeries],
) -> impl Iterator<Item = (&'a TenantId, &'a Batch)> {
    moved.iter().map(|part| (&part.tenant, &part.batch)).chain([(tenant, batch)])
}

/// Fails if a retry could store more. The rest of a partly stored request is then still on its way.
fn check_complete(outcome: &WriteOutcome) -> Result<(), WriteFailure> {
    match outcome.rejected.kind() {
        None | Some(Kind::Invalid) => Ok(()),
        Some(kind) => Err(WriteFailure::new(kind, outcome.rejected.to_string())),
    }
}

pub(super) struct Received<T> {
    /// What the decoder has returned.
    pub report: T,
    pub outcome: WriteOutcome,
}

/// Reads a request, and stores what `decode` makes of its decompressed body. The outcome's rejections are permanent.
pub(super) async fn receive<T: Send + 'static>(
    app: &App,
    (origin, tenant): (Origin, TenantId),
    request: Request,
    decode: impl FnOnce(&[u8], &mut BatchBuilder, &mut Rejections) -> Result<T, WriteFailure> + Send + 'static,
) -> Result<Received<T>, WriteFailure> {
    let app = Arc::clone(app);
    let (request, body) = request.into_parts();
    let task = spawn(async move {
        let mut push = Push::begin(&app, origin, &tenant, &request)?;
        let message =
            read_decompressed(&request.headers, body, app.ingest.max_body_bytes(), &mut push.write.permit).await?;
        let started_at = app.cluster.clock.monotonic();
        let (report, mut decoded) = push.decode(message, decode).await?;
        let mut outcome = WriteOutcome::default();
        push.store(&mut decoded, started_at, &mut outcome).await?;
        Ok::<_, WriteFailure>(Received { report, outcome })
    });
    task.await.unwrap_or_else(|e| Err(task_failure(e)))
}

pub(super) fn task_failure(e: JoinError) -> WriteFailure {
    WriteFailure::new(Kind::Internal, format!("write request failed: {e}"))
}

/// The headers need not be trusted: they only affect how long the rules that read the sender's tenant wait, or keep alerts.
fn identify_client(address: Option<IpAddr>, headers: &HeaderMap) -> Peer {
    let text = |name: &str| header_text(headers, name);
    let forwarded = text("x-forwarded-for").and_then(|list| list.split(',').next()).map(str::trim);
    // Some proxies append the port.
    let parse = |text: &str| text.parse::<IpAddr>().or_else(|_| text.parse::<SocketAddr>().map(|a| a.ip())).ok();
    let address = forwarded.and_then(parse).or(address).map(|address| address.to_canonical().to_string());
    Peer::new(&address.unwrap_or_default(), text("user-agent").unwrap_or_default())
}
