//! Deleting series: Prometheus' TSDB admin API and Mimir's tenant deletion.
//!
//! *Invariants:* success means that no later query on any node returns the samples. A malformed request deletes
//! nothing: an unknown parameter is an error, because a misspelt `start` or `dry_run` would delete too much.
//!
//! *Not here:* the protocol (`ingest::delete`), removing the bytes (`compact::cleanup`).

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, no_data, success};
use crate::http::restriction::AsReader;
use crate::http::tenant::Tenant;
use metrolith_alerting::messages::ChangePushed;
use metrolith_catalog::store::catalog::{Block, Delete, TableSnapshot, delete};
use metrolith_catalog::store::layout::{BlockOrigin, DataFile, undone_app_id};
use metrolith_env::work::spawn;
use metrolith_ingest::delete::DeleteRequest;
use metrolith_model::error::{Error, Kind};
use metrolith_model::hours::whole_hours;
use metrolith_model::time::format_time;
use metrolith_model::{Matcher, TenantId, TimeRange};
use metrolith_query::reader::Reader;
use metrolith_query::{QueryJob, QueryKind};

const PARAMETERS: [&str; 4] = ["match[]", "start", "end", "dry_run"];
/// The number of series that a dry run lists.
const EXAMPLE_SERIES: usize = 20;
/// The API takes seconds and converts them to milliseconds. A result in this range (the year 14,000 or later) shows
/// that the client sent milliseconds. The time that Prometheus' clients send for "unbounded" lies above the range, so
/// it is still accepted.
const MILLISECONDS_AS_SECONDS: std::ops::Range<i64> = 400_000_000_000_000..10_000_000_000_000_000;
/// The selector of a tenant deletion, which `delete_series` does not accept.
const EVERYTHING: &str = "{}";

/// `POST|PUT /api/v1/admin/tsdb/delete_series` and `POST /api/v1/admin/deletes`.
pub(super) async fn delete_series(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    params.check_well_formed()?;
    params.check_known(&PARAMETERS)?;
    if !app.queries.querier.is_stored(&tenant) {
        let message = format!("tenant {tenant} is another server (remote_read), and stores nothing here: delete there");
        return Err(ApiError::new(ErrorType::BadData, message));
    }
    let matchers = params.selectors().map_err(|e| ApiError::parameter("match[]", e))?;
    if matchers.is_empty() {
        return Err(ApiError::new(ErrorType::BadData, "no match[] parameter provided"));
    }
    let range =
        TimeRange::new(bound(&params, "start")?.unwrap_or(i64::MIN), bound(&params, "end")?.unwrap_or(i64::MAX));
    if range.is_empty() {
        return Err(ApiError::parameter("end", "end timestamp must not be before start time"));
    }
    let request = DeleteRequest { selectors: params.all("match[]").map(str::to_owned).collect(), range };
    let is_dry_run = match params.all("dry_run").next() {
        None | Some("false" | "0") => false,
        Some("" | "true" | "1") => true,
        Some(other) => return Err(ApiError::parameter("dry_run", format!("expected true or false, got {other:?}"))),
    };
    match is_dry_run {
        true => preview(&app, &reader, tenant, matchers, &request).await,
        false => Ok(run(&app, tenant, request).await.err().unwrap_or_else(no_data)),
    }
}

/// Parses an end of the range. An empty value or one in milliseconds is an error, because it would widen the range.
fn bound(params: &Params, name: &str) -> Result<Option<i64>, ApiError> {
    match params.time(name)? {
        None if params.all(name).next().is_some() => Err(ApiError::parameter(name, "the value is empty")),
        Some(ms) if MILLISECONDS_AS_SECONDS.contains(&ms) => {
            Err(ApiError::parameter(name, "expected seconds, not milliseconds"))
        }
        time => Ok(time),
    }
}

async fn run(app: &App, tenant: TenantId, request: DeleteRequest) -> Result<(), Response> {
    // Run in a separate task, so that a client disconnect cannot interrupt the delete between steps.
    let deleter = Arc::clone(&app.compactor.deleter);
    match spawn(async move { deleter.delete(&tenant, &request).await }).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(e)) if e.kind == Kind::Limited => {
            Err(ApiError::new(ErrorType::TooManyRequests, e.message).into_response())
        }
        Ok(Err(e)) => Err(ApiError::of(&e).into_response()),
        Err(e) => Err(ApiError::new(ErrorType::Internal, format!("delete failed: {e}")).into_response()),
    }
}

/// Reports what a delete would affect.
async fn preview(
    app: &App,
    reader: &Reader,
    tenant: TenantId,
    matchers: Vec<Vec<Matcher>>,
    request: &DeleteRequest,
) -> Result<Response, ApiError> {
    let range = app.compactor.deleter.effective_range(request.range);
    let table = table_of(app, &tenant).await?;
    let job = QueryJob {
        tenant,
        kind: QueryKind::Series,
        text: request.selectors.join(" "),
        times: None,
        reach: Default::default(),
    };
    let snapshot = table.clone();
    let found = app.queries.look_up(reader, job, move |querier, active| {
        Box::pin(async move {
            let series = querier.series_ignoring_lookback(&active.job.tenant, &matchers, range, &active.budget).await?;
            // Without raw samples, the summary of an hour that the range cuts cannot be computed again.
            let Some(table) = snapshot else { return Ok((series, false)) };
            let whole_hours = querier.has_only_rollups(&table, &matchers, range.start).await?
                || querier.has_only_rollups(&table, &matchers, range.end).await?;
            Ok((series, whole_hours))
        })
    });
    let (series, whole_hours) = found.await.map_err(|e| ApiError::of(&e))?.value;
    let blocks = table.iter().flat_map(|table| table.blocks()).filter(|block| block.tags.range.overlaps(&range));
    let (blocks, bytes) = count(blocks);
    let examples: Vec<String> = series.iter().take(EXAMPLE_SERIES).map(ToString::to_string).collect();
    let (start, end) = (time(range.start), time(range.end));
    Ok(success(&json!({
        "start": start, "end": end, "series": series.len(), "examples": examples, "blocks": blocks, "bytes": bytes,
        "wholeHours": whole_hours,
    })))
}

/// `POST|PUT /api/v1/admin/tsdb/clean_tombstones`.
pub(super) async fn clean_tombstones(State(app): State<App>, Tenant(tenant): Tenant) -> Result<Response, ApiError> {
    let work = spawn(async move {
        app.compactor.clean_tombstones(&tenant).await.map_err(|e| ApiError::of(&e))?;
        app.compactor.editor.confirm_copied(&tenant).await.map_err(|e| ApiError::of(&e))
    });
    match work.await {
        Ok(result) => result.map(|()| no_data()),
        Err(e) => Err(ApiError::new(ErrorType::Internal, format!("cleaning tombstones failed: {e}"))),
    }
}

/// `GET /api/v1/admin/tsdb/deletes` and `/api/v1/admin/deletes`: lists the deletes that finished in the last two days,
/// then the unfinished ones.
pub(super) async fn status(State(app): State<App>, Tenant(tenant): Tenant) -> Result<Response, ApiError> {
    let Some(table) = table_of(&app, &tenant).await? else { return Ok(success(&json!([]))) };
    let store = &app.compactor.config.store;
    // Each delete is stored as a file of the table, which is removed when the delete finishes. The sequence number in
    // the file's name is the delete's version.
    let finished = Vec::from_iter(table.removed.iter().filter_map(|(path, remove)| {
        let file = DataFile::parse(path).filter(|file| file.kind == delete::KIND)?;
        Some((BlockOrigin::parse(&tenant, &file.block)?.sequence, remove.deletion_timestamp?))
    }));
    let versions = finished.iter().map(|(version, _)| *version).collect();
    // The list must also work while the bucket is away.
    let requests = app.compactor.editor.tables.past_deletes(table.dir(), versions).await.inspect_err(|e| {
        tracing::warn!(%tenant, error = %e, "cannot read the selectors of finished deletes");
    });
    let requests = requests.unwrap_or_default();
    let finished = finished.into_iter().map(|(version, finished_ms)| {
        let erased_ms = finished_ms.saturating_add((store.gc_age + store.gc_interval).as_millis() as i64);
        let request = requests.get(&version);
        json!({
            "version": version,
            "state": "finished",
            "undone": is_undone(&table, version),
            "selectors": request.map(|it| &it.selectors),
            "start": request.map(|it| time(it.range.start)),
            "end": request.map(|it| time(it.range.end)),
            "requested": request.map(|it| time(it.created_ms)),
            "finished": time(finished_ms),
            "filesDeletedBy": time(erased_ms),
        })
    });
    let (mut list, stored): (Vec<Value>, _) = (finished.collect(), table.without_deletes());
    for delete in table.deletes() {
        // The list must also work while a block is unreadable, because it names such blocks.
        let deleted = deleted_range(&app, &stored, delete).await.inspect_err(|e| {
            tracing::warn!(%tenant, delete.version, error = %e, "cannot tell whether a delete covers whole hours");
        });
        list.push(describe(&app, &table, delete, deleted.ok()));
    }
    Ok(success(&list))
}

fn is_undone(table: &TableSnapshot, delete: u64) -> bool {
    table.transactions().contains_key(&undone_app_id(table.tenant(), delete))
}

/// The range of a delete, with each end widened to its hour if only rollups are left there.
async fn deleted_range(app: &App, stored: &TableSnapshot, delete: &Delete) -> Result<TimeRange, Error> {
    let mut range = delete.range;
    if app.queries.querier.has_only_rollups(stored, &delete.matchers, range.start).await? {
        range.start = whole_hours(range).start;
    }
    if app.queries.querier.has_only_rollups(stored, &delete.matchers, range.end).await? {
        range.end = whole_hours(range).end;
    }
    Ok(range)
}

/// `deleted` is the [`deleted_range`], if it is known.
fn describe(app: &App, table: &TableSnapshot, delete: &Delete, deleted: Option<TimeRange>) -> Value {
    let range = deleted.unwrap_or(delete.range);
    let pending = || table.blocks().iter().filter(|block| delete.hides_in(&block.tags));
    let (blocks, bytes) = count(pending());
    let unreadable = pending().filter(|block| app.compactor.is_quarantined(block)).map(|block| block.name.to_string());
    json!({
        "version": delete.version,
        "state": "hidden",
        "undone": is_undone(table, delete.version),
        "selectors": delete.selectors,
        "start": time(range.start),
        "end": time(range.end),
        "wholeHours": deleted.map(|deleted| deleted != delete.range),
        "requested": time(delete.created_ms),
        "blocksLeft": blocks,
        "bytesLeft": bytes,
        "unreadableBlocks": unreadable.collect::<Vec<_>>(),
    })
}

/// `POST /compactor/delete_tenant`: deletes all samples that the tenant has now, also if its table is damaged.
pub(super) async fn delete_tenant(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    params.check_known(&[])?;
    // Pushed groups would store new samples for ever.
    let alerting = &app.rules.context.client;
    if alerting.state.read().pushed.tenants.contains_key(&tenant) {
        let expire = ChangePushed::expire(&tenant, i64::MAX, app.cluster.clock.now_ms());
        let reply = alerting.propose(&expire).await.map_err(|e| ApiError::of(&e))?;
        reply.map_err(|rejection| ApiError::new(ErrorType::Internal, format!("delete pushed groups: {rejection}")))?;
    }
    app.compactor.editor.empty_if_damaged(&tenant).await.map_err(|e| ApiError::of(&e))?;
    let request = DeleteRequest { selectors: vec![EVERYTHING.to_owned()], range: TimeRange::all() };
    Ok(run(&app, tenant, request).await.err().unwrap_or_else(|| StatusCode::OK.into_response()))
}

/// `GET /compactor/delete_tenant_status`.
pub(super) async fn delete_tenant_status(State(app): State<App>, Tenant(tenant): Tenant) -> Result<Response, ApiError> {
    let is_empty = table_of(&app, &tenant).await?.is_none_or(|table| table.blocks().is_empty());
    Ok(Json(json!({ "tenant_id": tenant.as_str(), "blocks_deleted": is_empty })).into_response())
}

async fn table_of(app: &App, tenant: &TenantId) -> Result<Option<Arc<TableSnapshot>>, ApiError> {
    Ok(app.compactor.editor.read(tenant).await.map_err(|e| ApiError::of(&e))?.map(|view| view.table))
}

/// The number of blocks and their total size.
fn count<'a>(blocks: impl Iterator<Item = &'a Arc<Block>>) -> (u64, u64) {
    blocks.fold((0, 0), |(n, bytes), block| (n + 1, bytes + block.bytes()))
}

/// Formats a time; an open start is `null`.
fn time(ms: i64) -> Option<String> {
    (ms != i64::MIN).then(|| format_time(ms))
}
