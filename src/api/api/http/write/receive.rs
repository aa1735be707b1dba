//! What the protocols that push samples share: admission, reading, storing, and telling rules of the sender's lag.
//!
//! *Invariants:* a request runs in a task of its own, so that a client's disconnect cannot cancel it before its
//! accounting is complete. It succeeds only if a retry would store nothing more.
//!
//! *Not here:* formats and responses (the handlers), limits and durability (`ingest`).

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::request::Parts;
use tokio::sync::Semaphore;
use tokio::task::JoinError;

use super::body::{Limit, header_text, read_decompressed};
use super::dumps::extra_labels;
use super::failure::WriteFailure;
use super::losses;
use super::thanos::thanos_tenant;
use crate::alerting::ruler::senders::Peer;
use crate::api::http::access::Caller;
use crate::api::http::app::App;
use crate::api::http::params::Params;
use crate::api::http::request::ClientAddress;
use crate::api::http::team::Team;
use crate::api::http::team::metadata::MetadataGuard;
use crate::env::work::{offload, spawn};
use crate::error::{HasKind, Kind};
use crate::ingest::decode::Decoder;
use crate::ingest::limits::ha::HaRole;
use crate::ingest::outcome::{Rejections, WriteOutcome};
use crate::ingest::shaping::{Rights, set_labels};
use crate::ingest::write::Write;
use crate::ingest::{IngestError, Origin, thanos};
use crate::model::{BatchBuilder, Labels, TenantId};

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
        app.ingest.check_local(tenant).map_err(|e| WriteFailure::new(e.kind, e.message))?;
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

    /// Stores a request whose decoding began at `started_at`. After a failure, `outcome` counts the samples that are
    /// known to be stored.
    pub(super) async fn store(
        &mut self,
        Decoder { batch, bounds, rejected, .. }: &mut Decoder,
        started_at: Duration,
        outcome: &mut WriteOutcome,
    ) -> Result<(), WriteFailure> {
        let ingest = &self.app.ingest;
        outcome.rejected = std::mem::take(rejected);
        if let Some(extra) = &self.extra_labels {
            self.write.permit.grow(batch.labels.len() + batch.series.len() * extra.canonical().len())?;
            set_labels(self.tenant, (batch, bounds), extra).map_err(|e| WriteFailure::new(Kind::Invalid, e))?;
        }
        if let Some(name) = &self.thanos_tenant {
            self.write.permit.grow(batch.labels.len() + batch.series.len() * name.len())?;
            thanos::add_tenant(self.tenant, (batch, bounds), name).map_err(|e| WriteFailure::new(Kind::Invalid, e))?;
        }
        if let Some(guard) = &self.metadata_guard
            && !batch.metadata.is_empty()
        {
            Box::pin(guard.keep_allowed(self.app, self.tenant, &mut batch.metadata)).await;
        }
        match self.write.store((&mut *batch, *bounds), outcome).await {
            Err(e @ IngestError::AppendTimeout { .. }) => {
                // The request has already waited for `write.timeout`, so a short delay to find the cause is acceptable.
                let cause = self.app.cluster.quorum_loss().await.map_or_else(String::new, |loss| format!("; {loss}"));
                return Err(WriteFailure::new(e.kind(), format!("{e}{cause}")));
            }
            Err(e) => {
                let mut failure = WriteFailure::from(e);
                if let Some(part) = self.write.moved.get_mut().iter().find(|part| part.is_cause) {
                    failure.message = format!("in tenant {}: {}", part.tenant, failure.message);
                }
                return Err(failure);
            }
            Ok(()) => {}
        }
        let moved = std::mem::take(self.write.moved.get_mut());
        let parts = || moved.iter().map(|part| (&part.tenant, &part.batch)).chain([(self.tenant, &*batch)]);
        for (tenant, batch) in
            Vec::from_iter(parts().filter(|(id, batch)| self.app.queries.may_be_uncounted(id, batch)))
        {
            // Boxed to keep the future of every write small.
            let check = Box::pin(self.app.queries.reject_uncounted(tenant, batch, outcome));
            check.await.map_err(IngestError::ReadStored)?;
        }
        ingest.metrics.write_seconds.observe(ingest.clock.monotonic().saturating_sub(started_at).as_secs_f64());
        // The rest of a partly stored request is still on its way if the sender is told to retry.
        if let Some(kind) = outcome.rejected.kind().filter(|kind| *kind != Kind::Invalid) {
            return Err(WriteFailure::new(kind, outcome.rejected.to_string()));
        }
        losses::record(&ingest.flusher.bucket.problems, self.tenant, outcome);
        moved.iter().for_each(|part| losses::record(&ingest.flusher.bucket.problems, &part.tenant, &part.outcome));
        let (senders, role) = (&self.app.rules.context.senders, self.write.ha_role.take());
        for (tenant, batch) in parts() {
            match &role {
                None => senders.record(tenant, &self.client, batch),
                Some(HaRole::Elected(replica)) => senders.record(tenant, &self.client.as_replica(replica), batch),
                Some(HaRole::Predecessor) => senders.record_fill(tenant, &self.client, batch),
            }
        }
        Ok(())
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
    let (app, (request, body)) = (Arc::clone(app), request.into_parts());
    let task = spawn(async move {
        let mut push = Push::begin(&app, origin, &tenant, &request)?;
        let message = read_decompressed(&request.headers, body, body_limit(&app), &mut push.write.permit).await?;
        let (started_at, length) = (app.ingest.clock.monotonic(), message.len());
        // This much for the batch at first, and the rest when its size is known.
        push.write.permit.grow(length)?;
        push.write.permit.wait_for_turn(app.ingest.config.write.timeout).await?;
        let mut pooled = app.ingest.decoders.take();
        let mut builder = BatchBuilder::extending(&tenant, std::mem::take(&mut pooled.batch));
        let work = async move {
            let report = decode(&message[..], &mut builder, &mut pooled.rejected);
            (pooled.batch, pooled.bounds) = builder.finish();
            report.map(|report| (report, pooled))
        };
        let (report, mut pooled) = if length > MAX_INLINE_BYTES {
            let _thread = DECODING_THREADS.acquire().await;
            offload(work).await.map_err(task_failure)??
        } else {
            work.await?
        };
        // The message is freed by now.
        push.write.permit.grow(pooled.batch.bytes().saturating_sub(2 * length))?;
        let mut outcome = WriteOutcome::default();
        push.store(&mut pooled, started_at, &mut outcome).await?;
        Ok::<_, WriteFailure>(Received { report, outcome })
    });
    task.await.unwrap_or_else(|e| Err(task_failure(e)))
}

pub(super) fn body_limit(app: &App) -> Limit<'static> {
    (app.ingest.max_body_bytes(), "write.max_body_bytes")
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
