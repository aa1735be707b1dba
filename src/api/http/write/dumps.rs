//! VictoriaMetrics' import paths: JSON lines, CSV, native and Prometheus text.
//!
//! *Terms:* a *dump* is a stream of samples in one of these formats.
//!
//! *Flow:* a thread decodes the body, and hands each batch to the request's task, which stores it.
//!
//! *Invariants:* 204 means that every sample is durable. After 400 all valid lines are stored and the body names the
//! others; after 429 or 503 the request can be repeated, because duplicates are harmless. The body is decoded as it
//! arrives, so its size is unlimited and one batch at a time is in memory. If the body cannot be read to its end, its last
//! batch is not stored: a checksum comes last, and a wrong value would also keep out the right one.
//!
//! *Not here:* receiving (`upload`), the formats (`transfer::dump`), storing (`ingest::backfill`).

use std::io;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinError;
use tokio::time::sleep;

use super::thanos::thanos_tenant;
use super::upload::Upload;
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::write_error;
use crate::http::team::Team;
use crate::http::tenant::Tenant;
use metrolith_catalog::meta::editor::to_error;
use metrolith_env::long_work;
use metrolith_env::work::{WaitFor, run_blocking, spawn};
use metrolith_formats::known::TenantCache;
use metrolith_ingest::outcome::WriteOutcome;
use metrolith_ingest::write::Write;
use metrolith_ingest::{IngestError, Origin, thanos};
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Batch, BatchBuilder, Labels, LabelsBuilder, SampleRow, TenantId};
use metrolith_transfer::dump::{self, CsvFormat, Format, Options, Report};
use metrolith_transfer::{decompressed_body, window_bytes};

/// A batch is stored once it takes about this much memory.
const BATCH_BYTES: usize = 8 << 20;
/// Preparing a larger batch for the shards would hold an async worker for too long.
const MAX_INLINE_BYTES: usize = 1 << 20;
/// Each request occupies a blocking thread while it lasts, and queries need those threads too.
pub const MAX_CONCURRENT_IMPORTS: usize = 32;
const RATE_LIMIT_PAUSE: Duration = Duration::from_secs(1);

/// `POST /api/v1/import`.
pub(super) async fn json_lines(app: State<App>, tenant: Tenant, request: Request) -> Response {
    import(app, tenant, Path(String::new()), request).await
}

/// `POST /api/v1/import/{format}`.
pub(super) async fn import(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path(format): Path<String>,
    request: Request,
) -> Response {
    let encoding = request.headers().get(header::CONTENT_ENCODING).map(|value| value.as_bytes());
    if !matches!(encoding, None | Some(b"" | b"identity" | b"gzip" | b"zstd")) {
        return (StatusCode::UNSUPPORTED_MEDIA_TYPE, "Content-Encoding must be gzip, zstd or absent\n").into_response();
    }
    let cache = app.ingest.series_cache.of(&tenant);
    let (format, options) = match settings(&format, &Params::of_url(request.uri()), app.queries.now_ms(), cache) {
        Ok(settings) => settings,
        Err(e) => return write_error(e.kind, e.message),
    };
    let Ok(permit) = Arc::clone(&app.import_permits).try_acquire_owned() else {
        return write_error(
            Kind::Unavailable,
            format!("more than {MAX_CONCURRENT_IMPORTS} imports are running: retry"),
        );
    };
    // A task of its own, so that a client's disconnect cannot cancel it before its accounting is complete.
    let task = spawn(async move {
        let _permit = permit;
        decode_and_store(&app, &tenant, (format, options), request).await
    });
    match task.await.unwrap_or_else(|e| Err(task_error(e))) {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(e) => write_error(e.kind, format!("{e}\n")),
    }
}

fn task_error(e: JoinError) -> Error {
    Error::new(Kind::Internal, format!("import failed: {e}"))
}

/// Reads the format from the path, and the options from the URL's parameters.
fn settings(format: &str, params: &Params, now_ms: i64, cache: TenantCache) -> Result<(Format, Options), Error> {
    let invalid = |message: String| Error::new(Kind::Invalid, message);
    params.check_well_formed().map_err(|e| invalid(e.message))?;
    let format = match format {
        "" => Format::JsonLines,
        "native" => Format::Native,
        "prometheus" => Format::PrometheusText,
        "csv" => {
            Format::Csv(CsvFormat::parse(params.get("format").unwrap_or_default()).map_err(|e| invalid(e.to_string()))?)
        }
        other => {
            return Err(Error::new(Kind::NotFound, format!("unknown format {other:?}: use csv, native or prometheus")));
        }
    };
    let extra_labels = extra_labels(params).map_err(invalid)?;
    let parse_time =
        |text: &str| text.parse().map_err(|_| invalid(format!("timestamp: expected milliseconds, got {text:?}")));
    let default_time_ms = Some(params.get("timestamp").map_or(Ok(now_ms), parse_time)?);
    Ok((format, Options { extra_labels, default_time_ms, cache }))
}

pub(super) fn extra_labels(params: &Params) -> Result<Labels, String> {
    let mut labels = LabelsBuilder::new();
    for label in params.all("extra_label") {
        let pair = label.split_once('=').filter(|(name, _)| !name.is_empty());
        let (name, value) = pair.ok_or_else(|| format!("extra_label: expected name=value, got {label:?}"))?;
        // An empty value would cancel the one that a gateway has added.
        if !value.is_empty() {
            labels.set(name, value);
        }
    }
    Ok(labels.build())
}

/// A full batch, and the way back for its emptied builder.
type FullBatch = (BatchBuilder, oneshot::Sender<BatchBuilder>);
type Decoded = Result<Report, metrolith_transfer::Error>;

async fn decode_and_store(
    app: &App,
    tenant: &TenantId,
    (format, options): (Format, Options),
    request: Request,
) -> Result<(), Error> {
    let (request, body) = request.into_parts();
    let mut import = Import::begin(app, tenant, &request)?;
    let upload = Upload::begin(body).await;
    import.write.permit.grow(window_bytes(upload.received())).map_err(to_error)?;
    // Only a short import borrows the memory that pushes reuse. A long one would keep it from them.
    let mut pooled = (!upload.is_pending()).then(|| app.ingest.decoders.take());
    let batch = pooled.as_mut().map(|pooled| std::mem::take(&mut pooled.batch)).unwrap_or_default();
    let builder = BatchBuilder::extending(tenant, batch);
    let (sender, mut full_batches) = mpsc::unbounded_channel::<FullBatch>();
    let mut decoding = pin!(run_blocking(move || decode(&format, &options, upload, builder, &sender)));
    let (last_batch, report) = loop {
        tokio::select! {
            biased;
            decoded = &mut decoding => break decoded.map_err(task_error)?,
            Some((mut builder, back)) = full_batches.recv() => {
                pooled = None;
                import.store(&mut builder).await?;
                // If the thread has panicked, `decoding` says so.
                drop(back.send(builder));
            }
        }
    };
    let is_unreadable = matches!(report, Err(metrolith_transfer::Error::Io { .. }));
    if let Some(mut builder) = last_batch.filter(|_| !is_unreadable) {
        import.store(&mut builder).await?;
        if let Some(mut pooled) = pooled {
            pooled.batch = builder.batch;
        }
    }
    import.uncounted.reject(&mut import.outcome).await?;
    conclude(&import.outcome, report)
}

/// Runs on a thread that may block. Returns the last batch, unless the request has failed to store an earlier one.
fn decode(
    format: &Format,
    options: &Options,
    upload: Upload,
    builder: BatchBuilder,
    full_batches: &mpsc::UnboundedSender<FullBatch>,
) -> (Option<BatchBuilder>, Decoded) {
    let hand_over = |full: BatchBuilder| {
        let (back, emptied) = oneshot::channel();
        full_batches.send((full, back)).ok()?;
        Handle::current().wait_for(emptied).ok()
    };
    // VictoriaMetrics reads small timestamps in Prometheus text as seconds.
    let is_text = matches!(format, Format::PrometheusText);
    let mut current = Some(builder);
    let mut add_series = |labels: &Labels, samples: &[(i64, f64)]| {
        let Some(builder) = &mut current else { return ControlFlow::Break(()) };
        for &(t, v) in samples {
            let t = if is_text && i32::try_from(t).is_ok() { t * 1000 } else { t };
            builder.float(SampleRow { t, v, start: 0 });
        }
        builder.end_series(labels.canonical());
        if builder.batch.bytes() >= BATCH_BYTES {
            current = current.take().and_then(hand_over);
        }
        if current.is_some() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    let input = decompressed_body(upload).map_err(|e| metrolith_transfer::Error::io("read body", e));
    let report = input.and_then(|mut input| dump::decode(format, "body", &mut input, options, &mut add_series));
    (current, report)
}

/// The result of an import whose samples are all stored or rejected.
fn conclude(outcome: &WriteOutcome, report: Decoded) -> Result<(), Error> {
    let stored = match outcome.samples {
        1 => "1 sample is stored".to_owned(),
        samples => format!("{samples} samples are stored"),
    };
    let report = report.map_err(|e| {
        let (kind, advice) = match &e {
            metrolith_transfer::Error::Invalid { .. } => (Kind::Invalid, ""),
            metrolith_transfer::Error::Io { source, .. } if source.kind() == io::ErrorKind::TimedOut => {
                (Kind::Unavailable, ": send the whole body again")
            }
            _ if outcome.samples == 0 => (Kind::Invalid, ": send the whole body again"),
            _ => (
                Kind::Invalid,
                ": send the whole body again. If it was damaged, first delete them, as some may be wrong",
            ),
        };
        Error::new(kind, format!("{e}; {stored}{advice}"))
    })?;
    let skipped =
        format!("{} of {} lines are invalid ({})", report.skipped_lines, report.lines, report.examples.join("; "));
    match (outcome.rejected.kind(), report.skipped_lines) {
        (None, 0) => Ok(()),
        (None, _) => Err(Error::new(Kind::Invalid, format!("{skipped}; {stored}"))),
        (Some(kind), 0) => Err(Error::new(kind, format!("{}; {stored}", outcome.rejected))),
        (Some(kind), _) => Err(Error::new(kind, format!("{}; {skipped}; {stored}", outcome.rejected))),
    }
}

/// An admitted import, and what it has stored so far.
struct Import<'a> {
    app: &'a App,
    tenant: &'a TenantId,
    thanos_tenant: Option<String>,
    write: Write<'a>,
    /// The size of the largest batch, which the write has reserved at the gate.
    reserved_bytes: usize,
    outcome: WriteOutcome,
    uncounted: Uncounted<'a>,
}

impl<'a> Import<'a> {
    fn begin(app: &'a App, tenant: &'a TenantId, request: &Parts) -> Result<Self, Error> {
        let mut write = app.ingest.begin(Origin::Import, tenant, 0).map_err(to_error)?;
        write.selectors = Team::of(&request.extensions).0;
        let thanos_tenant = thanos_tenant(app, &request.headers, tenant).map_err(|e| Error::new(Kind::Invalid, e))?;
        let uncounted = Uncounted { app, tenant, batches: Vec::new() };
        Ok(Self { app, tenant, thanos_tenant, write, reserved_bytes: 0, outcome: WriteOutcome::default(), uncounted })
    }

    /// Stores a batch, and empties its builder.
    async fn store(&mut self, builder: &mut BatchBuilder) -> Result<(), Error> {
        let is_large = builder.batch.bytes() > MAX_INLINE_BYTES;
        let work = self.shape_and_store(builder).boxed();
        if is_large { long_work::poll(work).await } else { work.await }
    }

    async fn shape_and_store(&mut self, builder: &mut BatchBuilder) -> Result<(), Error> {
        let BatchBuilder { batch, bounds, .. } = builder;
        if let Some(name) = &self.thanos_tenant {
            thanos::add_tenant(self.tenant, (batch, bounds), name).map_err(|e| Error::new(Kind::Invalid, e))?;
        }
        self.outcome.rejected.merge(&self.app.ingest.shape_imported(self.tenant, batch, bounds));
        self.write.permit.grow(batch.bytes().saturating_sub(self.reserved_bytes)).map_err(to_error)?;
        self.reserved_bytes = self.reserved_bytes.max(batch.bytes());
        let stored = self.store_at_allowed_rate(builder).await.map_err(to_error)?;
        self.outcome.merge(&stored);
        self.uncounted.find_in(&builder.batch, &mut self.outcome).await?;
        builder.clear();
        Ok(())
    }

    /// A request that has already stored samples waits for the rate limit instead of failing, because the client's
    /// retry would send the whole body again.
    async fn store_at_allowed_rate(&self, builder: &mut BatchBuilder) -> Result<WriteOutcome, IngestError> {
        loop {
            let mut outcome = WriteOutcome::default();
            match self.write.store((&mut builder.batch, builder.bounds), &mut outcome).await {
                Err(IngestError::RateLimited { .. }) if self.outcome.samples > 0 => sleep(RATE_LIMIT_PAUSE).await,
                result => return result.map(|()| outcome),
            }
        }
    }
}

/// Stored samples that the rollups of their hours may never count. They are rejected as late as possible, because a
/// later batch may bring the rest of their hours.
struct Uncounted<'a> {
    app: &'a App,
    tenant: &'a TenantId,
    batches: Vec<Batch>,
}

impl Uncounted<'_> {
    async fn find_in(&mut self, stored: &Batch, outcome: &mut WriteOutcome) -> Result<(), Error> {
        if self.batches.iter().map(Batch::bytes).sum::<usize>() > BATCH_BYTES {
            self.reject(outcome).await?;
        }
        let found = self.app.queries.uncounted(self.tenant, stored).await?;
        self.batches.extend(Some(found).filter(|found| !found.series.is_empty()));
        Ok(())
    }

    async fn reject(&mut self, outcome: &mut WriteOutcome) -> Result<(), Error> {
        for batch in std::mem::take(&mut self.batches) {
            self.app.queries.reject_uncounted(self.tenant, &batch, outcome).await?;
        }
        Ok(())
    }
}
