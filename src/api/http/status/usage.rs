//! Series, samples and bytes by tenant, metric or label, and the cost of each tenant's queries.
//!
//! *Invariants:* `status/usage` reveals nothing about other tenants. Every figure that is not exact is marked in
//! `estimated`, and a note gives the reason.
//!
//! *Not here:* counting (`query::stats::usage`, `query::stats::daily_load`).

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::State;
use axum::response::Response;
use futures::FutureExt;
use serde_json::{Value, json};

use super::tenant_survey::TenantSurvey;
use crate::http::app::App;
use crate::http::listing::{Page, choices};
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, success_of};
use crate::http::restriction::AsReader;
use crate::http::tenant::Tenant;
use metrolith_model::cold::{ColdSort, CollectTree};
use metrolith_model::time::{DAY_MS, format_timestamp};
use metrolith_model::{METRIC_NAME, TenantId, TimeRange};
use metrolith_promql::parse_selector;
use metrolith_query::frontend::check_length;
use metrolith_query::jobs::budget::QueryScope;
use metrolith_query::stats::daily_load::Loads;
use metrolith_query::stats::tenant_load::{Load, OTHER_TENANTS};
use metrolith_query::stats::usage::{Usage, UsageRequest, UsageRow, Volume};
use metrolith_query::{QueryJob, QueryKind};

const COMMON_PARAMETERS: [&str; 4] = ["start", "end", "sort", "include_heads"];
const DEFAULT_DAYS: i64 = 7;
/// From 0001-01-01 to 9999-12-30. The answer cannot express other times, so the range is clipped to these.
const CALENDAR_MS: (i64, i64) = (-62_135_596_800_000, 253_402_128_000_000);

/// A validated request.
struct UsageReport {
    request: UsageRequest,
    by: &'static str,
    sort: &'static str,
    page: Page,
    /// The load of queries by day. Series and labels have no share in it, so a report on those has none.
    queries: Option<BTreeMap<i64, Loads>>,
}

/// `GET /api/v1/status/usage`.
pub(super) async fn of_tenant(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    let mut report = UsageReport::of(&app, &params, &["by", "label", "selector"])?;
    report.add_queries(&app, &|name| name == tenant.as_str());
    let (limits, range) = (app.config.limits_of(&tenant), &mut report.request.range);
    range.start = range.start.max(QueryScope::of(&limits, app.queries.now_ms()).oldest_ms);
    let TimeRange { start, end } = *range;
    if report.request.opens_blocks() {
        check_length(&limits, start, end).map_err(|e| ApiError::of(&e))?;
    }
    let text = params.get("selector").unwrap_or_default().to_owned();
    let job = QueryJob { tenant, kind: QueryKind::Statistics, text, times: None, reach: Default::default() };
    let lookup = app.queries.look_up(&reader, job, move |querier, active| {
        Box::pin(async move {
            let usage = querier.usage(&active.job.tenant, &report.request, &active.budget).await?;
            Ok(report.describe(usage))
        })
    });
    let found = lookup.await.map_err(|e| ApiError::of(&e))?;
    Ok(success_of(&found.value, found.active))
}

/// `GET /api/v1/admin/usage`.
pub(in crate::http) async fn of_all_tenants(
    State(app): State<App>,
    AsReader(reader): AsReader,
    params: Params,
) -> Result<Response, ApiError> {
    let mut report = UsageReport::of(&app, &params, &["tenant"])?;
    let chosen = params.all("tenant").map(|name| TenantId::new(name).map_err(|e| ApiError::parameter("tenant", e)));
    let chosen: BTreeSet<TenantId> = chosen.collect_tree::<Result<_, _>>()?;
    let is_chosen = |name: &str| chosen.is_empty() || chosen.iter().any(|tenant| tenant.as_str() == name);
    report.add_queries(&app, &|name| name != OTHER_TENANTS && is_chosen(name));
    let tenants = match chosen.is_empty() {
        true => all_tenants(&app).await?,
        false => chosen,
    };
    let job = QueryJob {
        tenant: TenantId::admin(),
        kind: QueryKind::Statistics,
        text: String::new(),
        times: None,
        reach: Default::default(),
    };
    let scope = (report.request.range, report.request.includes_heads);
    let lookup = app.queries.look_up(&reader, job, move |querier, active| {
        async move { Ok(report.describe(querier.usage_by_tenant(&tenants, scope, &active.budget).await?)) }.boxed()
    });
    let found = lookup.await.map_err(|e| ApiError::of(&e))?;
    Ok(success_of(&found.value, found.active))
}

/// Fails rather than leave out a tenant that only an unreachable shard knows.
async fn all_tenants(app: &App) -> Result<BTreeSet<TenantId>, ApiError> {
    let survey = TenantSurvey::take(app, None).await;
    if !survey.has_all_shards {
        let message =
            "cannot list all tenants, because a shard has no reachable leader: try again, or name them in `tenant`";
        return Err(ApiError::new(ErrorType::Unavailable, message));
    }
    Ok(survey.tenants.into_keys().collect_tree())
}

impl UsageReport {
    fn of(app: &App, params: &Params, own_parameters: &[&str]) -> Result<Self, ApiError> {
        let page = Page::of(params, &[own_parameters, &COMMON_PARAMETERS].concat())?;
        let choose = |name, allowed: &[&'static str]| {
            choices(params, name, allowed).map(|chosen| chosen.first().copied().unwrap_or(allowed[0]))
        };
        let by = choose("by", &["tenant", "metric", "label"])?;
        let sort = choose("sort", &["bytes", "samples", "series", "query_cpu"])?;
        let label = match (by, params.get("label")) {
            ("label", None) => return Err(ApiError::parameter("label", "by=label needs the name of a label")),
            ("label", Some(label)) => Some(label.to_owned()),
            (_, Some(_)) => return Err(ApiError::parameter("label", "a label needs by=label")),
            (by, None) => (by == "metric").then(|| METRIC_NAME.to_owned()),
        };
        let matchers = params.get("selector").map(parse_selector).transpose();
        let matchers = matchers.map_err(|e| ApiError::parameter("selector", e))?.unwrap_or_default();
        let tomorrow = (app.queries.now_ms().div_euclid(DAY_MS) + 1) * DAY_MS;
        let start = params.time("start")?.unwrap_or(tomorrow - DEFAULT_DAYS * DAY_MS);
        let range = TimeRange::new(start, params.time("end")?.unwrap_or(tomorrow - 1));
        if range.is_empty() {
            return Err(ApiError::parameter("end", "end timestamp must not be before start time"));
        }
        let [start, end] = [range.start, range.end].map(|ms| ms.clamp(CALENDAR_MS.0, CALENDAR_MS.1));
        let range = TimeRange::new(start, end);
        let request = UsageRequest { label, matchers, range, includes_heads: params.boolean("include_heads", true)? };
        Ok(Self { request, by, sort, page, queries: None })
    }

    fn add_queries(&mut self, app: &App, is_chosen: &dyn Fn(&str) -> bool) {
        if !self.request.opens_blocks() {
            app.queries.daily_load.update(app.queries.now_ms());
            self.queries = Some(app.queries.daily_load.days(self.request.range, is_chosen));
        }
    }

    /// Sums the load of queries by tenant, and gives each tenant and day that has any a place in `usage`.
    fn queries_by_tenant(&mut self, usage: &mut Usage) -> Loads {
        for loads in self.queries.iter_mut().flat_map(BTreeMap::values_mut) {
            loads.retain(|name, _| usage.failed.iter().all(|(tenant, _)| tenant.as_str() != name));
        }
        let mut by_tenant = Loads::new();
        for (day, loads) in self.queries.iter().flatten() {
            usage.days.entry(*day).or_default();
            for (tenant, load) in loads {
                by_tenant.entry(tenant.clone()).or_default().add(*load);
            }
        }
        for tenant in by_tenant.keys() {
            usage.rows.entry_ref(tenant).or_default();
        }
        by_tenant
    }

    fn describe(mut self, mut usage: Usage) -> Value {
        let by_tenant = self.queries_by_tenant(&mut usage);
        let load_of = |name: &str| by_tenant.get(name).copied().unwrap_or_default();
        let weight = |(name, row): &(&String, &UsageRow)| match self.sort {
            "series" => row.series.max(row.head_series) as f64,
            "samples" => row.volume.samples(),
            "query_cpu" => load_of(name).cpu_seconds(),
            _ => row.volume.bytes(),
        };
        let mut all: Vec<(&String, &UsageRow)> = usage.rows.iter().collect();
        all.cold_sort_by(|a, b| weight(b).total_cmp(&weight(a)).then_with(|| a.0.cmp(b.0)));
        let rows = self.page.slice(&all).iter();
        let rows = rows.map(|(name, row)| self.describe_row(json!({ "name": name }), row, load_of(name)));
        let days = usage.days.iter().map(|(start, volume)| {
            let midnight = format_timestamp(*start);
            let load = self.queries.as_ref().and_then(|days| days.get(start)).map(sum_of).unwrap_or_default();
            self.with_queries(with_volume(json!({"day": midnight.split('T').next()}), volume), load)
        });
        let TimeRange { start, end } = self.request.range;
        let is_cut = |day: &i64| *day < start || day + DAY_MS - 1 > end;
        let has_cut_queries = self.queries.iter().flatten().any(|(day, _)| is_cut(day));
        let sum = usage.sum();
        let has_shares = self.request.opens_blocks() && sum.volume.bytes() > sum.volume.head_bytes;
        let notes = [
            (has_shares, "The bytes of a block are divided among its series by estimate."),
            (usage.has_cut_bytes, "Some blocks or chunks cross an end of the range. They count in proportion to time."),
            (usage.has_divided_days, "Some blocks span several days. They are divided in proportion to time."),
            (usage.has_pending_deletes, "Deleted samples may count until compaction removes them."),
            (sum.head_series > 0, "Head bytes are the compressed samples of one replica, without the index."),
            (has_cut_queries, "Queries count by whole days (UTC), also at the ends of the range."),
            (!usage.failed.is_empty(), "Some tenants could not be read and are missing from all figures."),
        ];
        let failed = usage.failed.iter().map(|(tenant, e)| json!({"tenant": tenant.as_str(), "error": e.message}));
        json!({
            "by": self.by,
            "start": format_timestamp(self.request.range.start),
            "end": format_timestamp(self.request.range.end),
            "total": all.len(),
            "sum": self.describe_row(json!({}), &sum, sum_of(&by_tenant)),
            "rows": rows.collect::<Vec<_>>(),
            "days": days.collect::<Vec<_>>(),
            "failed": failed.collect::<Vec<_>>(),
            "estimated": {
                "samples": usage.has_cut_samples || usage.has_pending_deletes,
                "bytes": usage.has_cut_bytes || has_shares,
                "days": usage.has_cut_bytes || usage.has_divided_days,
                "queries": has_cut_queries,
            },
            "notes": notes.iter().filter(|(applies, _)| *applies).map(|(_, note)| note).collect::<Vec<_>>(),
        })
    }

    fn describe_row(&self, mut fields: Value, row: &UsageRow, load: Load) -> Value {
        fields["series"] = self.request.opens_blocks().then_some(row.series).into();
        fields["headSeries"] = row.head_series.into();
        self.with_queries(with_volume(fields, &row.volume), load)
    }

    fn with_queries(&self, mut fields: Value, load: Load) -> Value {
        if self.queries.is_some() {
            fields["queries"] = load.queries.into();
            fields["queryCpuSeconds"] = load.cpu_seconds().into();
            fields["querySamples"] = load.samples.into();
            fields["queryBucketBytes"] = load.bucket_bytes.into();
        }
        fields
    }
}

fn sum_of(loads: &Loads) -> Load {
    let mut sum = Load::default();
    loads.values().for_each(|load| sum.add(*load));
    sum
}

fn with_volume(mut fields: Value, volume: &Volume) -> Value {
    for (name, amount) in [
        ("samples", volume.samples()),
        ("headSamples", volume.head_samples),
        ("bytes", volume.bytes()),
        ("headBytes", volume.head_bytes),
        ("bucketBytes", volume.block_bytes + volume.rollup_bytes),
        ("rollupBytes", volume.rollup_bytes),
    ] {
        fields[name] = (amount.round() as u64).into();
    }
    fields
}
