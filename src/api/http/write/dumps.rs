//! VictoriaMetrics' import paths: JSON lines, CSV, native and Prometheus text.
//!
//! *Terms:* a *dump* is a stream of samples in one of these formats.
//!
//! *Invariants:* 204 means that every sample is durable. After 400 all valid lines are stored and the body names the
//! others; after 429 or 503 the request can be repeated, because duplicates are harmless. The body is decoded as it
//! arrives, so its size is unlimited and one batch at a time is in memory.
//!
//! *Not here:* the formats (`transfer::dump`), storing (`ingest::backfill`).

use std::io::{self, Read};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{BodyDataStream, Bytes};
use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use tokio::runtime::Handle;

use super::thanos::thanos_tenant;
use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::write_error;
use crate::http::team::Team;
use crate::http::tenant::Tenant;
use metrolith_catalog::meta::editor::to_error;
use metrolith_env::work::{WaitFor, run_blocking};
use metrolith_formats::known::TenantCache;
use metrolith_ingest::outcome::WriteOutcome;
use metrolith_ingest::write::Write;
use metrolith_ingest::{IngestError, Origin, thanos};
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Batch, BatchBuilder, Labels, LabelsBuilder, SampleRow, TenantId};
use metrolith_transfer::decompressed_with_window;
use metrolith_transfer::dump::{self, CsvFormat, Format, Options};

/// A batch is stored once it takes about this much memory.
const BATCH_BYTES: usize = 8 << 20;
/// Each request occupies a blocking thread while it lasts, and queries need those threads too.
pub const MAX_CONCURRENT_IMPORTS: usize = 32;
/// How long the sender may pause.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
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
    let runtime = Handle::current();
    let work = move || {
        let _permit = permit;
        store(&app, &tenant, (&format, &options), request, &runtime)
    };
    match run_blocking(work).await {
        Ok(Ok(())) => StatusCode::NO_CONTENT.into_response(),
        Ok(Err(e)) => write_error(e.kind, format!("{e}\n")),
        Err(e) => write_error(Kind::Internal, format!("import failed: {e}")),
    }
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

/// Decodes the body and stores it batch by batch. Runs on a thread that may block.
fn store(
    app: &App,
    tenant: &TenantId,
    (format, options): (&Format, &Options),
    request: Request,
    runtime: &Handle,
) -> Result<(), Error> {
    // The gate limits the memory of all writes in flight. The reservation starts empty and grows to the size of the
    // largest batch, so a short request reserves only what it uses.
    let mut write = app.ingest.begin(Origin::Import, tenant, 0).map_err(to_error)?;
    let (request, body) = request.into_parts();
    write.selectors = Team::of(&request.extensions).0;
    let invalid = |message: String| Error::new(Kind::Invalid, message);
    let thanos_tenant = thanos_tenant(app, &request.headers, tenant).map_err(invalid)?;
    let input = decompressed_with_window(BodyReader { chunks: body.into_data_stream(), chunk: Bytes::new(), runtime });
    if let Ok((_, window_bytes)) = &input {
        write.permit.grow(*window_bytes).map_err(to_error)?;
    }
    let mut pooled = app.ingest.decoders.take();
    let mut builder = BatchBuilder::extending(tenant, std::mem::take(&mut pooled.batch));
    let (mut outcome, mut reserved) = (WriteOutcome::default(), 0);
    let mut uncounted = Uncounted { app, tenant, batches: Vec::new() };
    let mut flush = |builder: &mut BatchBuilder| {
        if let Some(name) = &thanos_tenant {
            thanos::add_tenant(tenant, (&mut builder.batch, &mut builder.bounds), name).map_err(invalid)?;
        }
        outcome.rejected.merge(&app.ingest.shape_imported(tenant, &mut builder.batch, &mut builder.bounds));
        write.permit.grow(builder.batch.bytes().saturating_sub(reserved)).map_err(to_error)?;
        reserved = reserved.max(builder.batch.bytes());
        outcome.merge(&runtime.wait_for(store_batch(&write, builder, outcome.samples > 0)).map_err(to_error)?);
        runtime.wait_for(uncounted.find_in(&builder.batch, &mut outcome))?;
        builder.clear();
        Ok::<(), Error>(())
    };
    let mut failure = None;
    // VictoriaMetrics reads small timestamps in Prometheus text as seconds.
    let is_text = matches!(format, Format::PrometheusText);
    let report = input.map_err(|e| metrolith_transfer::Error::io("read body", e)).and_then(|(mut input, _)| {
        dump::decode(format, "body", &mut input, options, &mut |labels, samples| {
            for &(t, v) in samples {
                let t = if is_text && i32::try_from(t).is_ok() { t * 1000 } else { t };
                builder.float(SampleRow { t, v, start: 0 });
            }
            builder.end_series(labels.canonical());
            failure = if builder.batch.bytes() < BATCH_BYTES { None } else { flush(&mut builder).err() };
            if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
    });
    failure.map_or_else(|| flush(&mut builder), Err)?;
    pooled.batch = builder.batch;
    drop(pooled);
    runtime.wait_for(uncounted.reject(&mut outcome))?;
    let stored = format!("{} samples are stored", outcome.samples);
    let report = report.map_err(|e| {
        let is_timeout =
            matches!(&e, metrolith_transfer::Error::Io { source, .. } if source.kind() == io::ErrorKind::TimedOut);
        Error::new(if is_timeout { Kind::Unavailable } else { Kind::Invalid }, format!("{e}; {stored}"))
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

/// Stores a batch. A request that has already stored samples waits for the rate limit instead of failing, because the
/// client's retry would send the whole body again.
async fn store_batch(
    write: &Write<'_>,
    builder: &mut BatchBuilder,
    has_stored_samples: bool,
) -> Result<WriteOutcome, IngestError> {
    loop {
        let mut outcome = WriteOutcome::default();
        match write.store((&mut builder.batch, builder.bounds), &mut outcome).await {
            Err(IngestError::RateLimited { .. }) if has_stored_samples => tokio::time::sleep(RATE_LIMIT_PAUSE).await,
            result => return result.map(|()| outcome),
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

/// Reads a request body on a thread that may block.
struct BodyReader<'a> {
    chunks: BodyDataStream,
    chunk: Bytes,
    runtime: &'a Handle,
}

impl Read for BodyReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let next = self.runtime.wait_for(async { tokio::time::timeout(IDLE_TIMEOUT, self.chunks.next()).await });
            let Some(chunk) = next.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))? else { return Ok(0) };
            self.chunk = chunk.map_err(io::Error::other)?;
        }
        let part = self.chunk.split_to(out.len().min(self.chunk.len()));
        out[..part.len()].copy_from_slice(&part);
        Ok(part.len())
    }
}
