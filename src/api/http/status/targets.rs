//! Prometheus' endpoints about scrape targets, answered for the whole cluster.
//!
//! *Invariants:* a tenant sees only its own jobs, and of their settings only the relabelling rules. An answer that
//! lacks a node's part says so in `warnings`. A team sees the active targets whose labels it owns.
//!
//! *Not here:* asking the other nodes (`scrape`) and servers (`reported`), the pages of the web UI (`target_list`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Extension;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use serde_json::{Value, json};

use crate::http::app::App;
use crate::http::body::{ChunkedBody, Concatenation, JsonList};
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, enveloped, success};
use crate::http::reported;
use crate::http::restriction::AsReader;
use crate::http::rules::state::{format_evaluation_time, label_map};
use crate::http::team::Team;
use crate::http::tenant::Tenant;
use crate::operator::namespace_of_warning;
use metrolith_config::relabel::Relabel;
use metrolith_config::value::SettingValue;
use metrolith_env::work::run_blocking;
use metrolith_model::cold::Tree;
use metrolith_model::matcher::all_match;
use metrolith_model::time::DAY_MS;
use metrolith_model::{Labels, METRIC_NAME, TenantId, TimeRange};
use metrolith_promql::parse_selector;
use metrolith_query::reader::Reader;
use metrolith_query::{QueryJob, QueryKind};
use metrolith_scrape::{ActiveTarget, DroppedTarget, Manager, TargetMetadata, Targets};

/// Limits of the labels to trace, which the answer repeats for each rule. A Kubernetes object has at most 256 KiB of
/// annotations.
const MAX_TRACED_BYTES: usize = 1 << 20;
const MAX_TRACED_LABELS: usize = 2000;

pub(super) type Scrapes = Extension<Arc<Manager>>;

/// Extracts what it takes to list the caller's targets, here and on the tenant's servers.
pub(super) struct TargetSource {
    app: App,
    reader: Reader,
    scrapes: Arc<Manager>,
    tenant: TenantId,
    pub team: Team,
}

impl FromRequestParts<App> for TargetSource {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, Response> {
        let found = <(AsReader, Scrapes, Tenant, Team)>::from_request_parts(parts, app).await;
        let (AsReader(reader), Extension(scrapes), Tenant(tenant), team) =
            found.map_err(IntoResponse::into_response)?;
        Ok(Self { app: Arc::clone(app), reader, scrapes, tenant, team })
    }
}

impl TargetSource {
    /// `active` and `dropped` say which targets to list.
    pub(super) async fn targets(&self, pool: Option<&str>, active: bool, dropped: bool) -> Result<Targets, ApiError> {
        let mut found = self.scrapes.targets(&self.tenant, pool, active, dropped).await;
        reported::targets::add(&self.app, (&self.reader, &self.tenant), (pool, active, dropped), &mut found).await?;
        Ok(own_targets(&self.team, found))
    }

    /// The pools of the caller's `active` targets, and the tenant's others unless it is a team.
    pub(super) fn pools(&self, active: &[ActiveTarget]) -> Vec<String> {
        let configured = if self.team.is_restricted() { Vec::new() } else { self.scrapes.pools(&self.tenant) };
        BTreeSet::of(active.iter().map(|target| &target.pool).chain(&configured)).into_iter().cloned().collect()
    }
}

/// Leaves a team its own targets. A dropped target has no labels that say whose it is.
fn own_targets(team: &Team, mut found: Targets) -> Targets {
    if !team.is_restricted() {
        return found;
    }
    found.active.retain(|target| team.owns(&target.labels));
    // A limit on series blames whatever has filled it.
    for error in found.active.iter_mut().filter_map(|target| target.last_scrape.as_mut()?.write_error.as_mut()) {
        *error = "not all samples are stored: a caller with access to the whole tenant sees why".to_owned();
    }
    Targets { active: found.active, warnings: own_warnings(team, found.warnings), ..Targets::default() }
}

/// Warnings name jobs and targets of any team. A team sees those about the objects of its namespaces.
fn own_warnings(team: &Team, mut warnings: Vec<String>) -> Vec<String> {
    if !team.is_restricted() {
        return warnings;
    }
    let count = warnings.len();
    // A selector that only excludes others' labels does not make a namespace the team's.
    let is_by_label = !team.owns(&Labels::empty());
    let is_own = |namespace: &str| is_by_label && team.owns(&Labels::from_pairs([("namespace", namespace)]));
    warnings.retain(|warning| namespace_of_warning(warning).is_some_and(is_own));
    if warnings.len() < count {
        warnings.push("targets may be missing: a caller with access to the whole tenant sees why".to_owned());
    }
    warnings
}

/// `GET /api/v1/scrape_pools`.
pub(super) async fn pools(source: TargetSource) -> Result<Response, ApiError> {
    let needs_targets = source.team.is_restricted() || source.app.config.is_remote(&source.tenant);
    let found = if needs_targets { source.targets(None, true, false).await? } else { Targets::default() };
    Ok(success(&json!({ "scrapePools": source.pools(&found.active) })))
}

/// `GET /api/v1/targets`. The answer is streamed, because Kubernetes jobs drop targets by the hundred thousand.
pub(super) async fn targets(source: TargetSource, params: Params) -> Result<Response, ApiError> {
    let state = params.get("state").unwrap_or("any").to_lowercase();
    let [active, dropped] = ["active", "dropped"].map(|wanted| state == wanted || state == "any");
    let found = source.targets(params.get("scrapePool"), active, dropped).await?;
    let counts = if dropped { json!(found.dropped_counts) } else { json!({}) };
    let data = Concatenation::default()
        .then("{\"activeTargets\":".to_owned())
        .then(json_list(found.active.into_iter().map(|target| describe_active(&target))))
        .then(",\"droppedTargets\":".to_owned())
        .then(json_list(found.dropped.into_iter().map(|target| describe_dropped(&target))))
        .then(format!(",\"droppedTargetCounts\":{counts}}}"));
    Ok(enveloped(data, &found.warnings, &[], None))
}

/// `GET /api/v1/targets/metadata`.
pub(super) async fn metadata(
    State(app): State<App>,
    AsReader(reader): AsReader,
    Extension(scrapes): Scrapes,
    Tenant(tenant): Tenant,
    team: Team,
    params: Params,
) -> Result<Response, ApiError> {
    let limit = params.get("limit").map(str::parse::<i64>).transpose();
    let limit = limit.map_err(|_| ApiError::new(ErrorType::BadData, "limit must be a number"))?;
    // A negative limit is none.
    let limit = limit.and_then(|limit| usize::try_from(limit).ok());
    let matchers = params.get("match_target").map(parse_selector).transpose();
    let matchers = matchers.map_err(|e| ApiError::parameter("match_target", e))?.unwrap_or_default();
    let is_wanted = |target: &Labels| team.owns(target) && all_match(&matchers, target.canonical());
    let (mut found, warnings) = scrapes.metadata(&tenant, is_wanted, params.get("metric"), limit).await;
    if team.is_restricted() {
        // One target may expose the metrics of many teams, as that of pushed groups does.
        let names = recent_metrics(&app, &reader, tenant).await?;
        found.retain(|found| found.row.series_names().any(|name| names.contains(&name)));
    }
    let names_metric = params.get("metric").is_none();
    let entries = found.into_iter().map(move |TargetMetadata { target, row }| {
        let mut entry =
            json!({"target": label_map(&target), "type": row.kind.as_str(), "help": row.help, "unit": row.unit});
        if names_metric {
            entry["metric"] = json!(row.metric);
        }
        entry
    });
    Ok(enveloped(json_list(entries), &own_warnings(&team, warnings), &[], None))
}

async fn recent_metrics(app: &App, reader: &Reader, tenant: TenantId) -> Result<BTreeSet<String>, ApiError> {
    let job = QueryJob {
        tenant,
        kind: QueryKind::Statistics,
        text: "targets/metadata".to_owned(),
        times: None,
        reach: Default::default(),
    };
    let found = app.queries.look_up(reader, job, move |querier, active| {
        async move {
            let recent = TimeRange::new(active.budget.now_ms().saturating_sub(DAY_MS), i64::MAX);
            querier.label_values(&active.job.tenant, METRIC_NAME, &[], recent, &active.budget).await
        }
        .boxed()
    });
    Ok(found.await.map_err(|e| ApiError::of(&e))?.value)
}

/// `GET` and `POST /api/v1/targets/relabel_steps`.
pub(super) async fn relabel_steps(
    State(app): State<App>,
    Extension(scrapes): Scrapes,
    Tenant(tenant): Tenant,
    params: Params,
) -> Result<Response, ApiError> {
    let pool = params.get("scrapePool").unwrap_or_default();
    let unknown = || {
        ApiError::parameter("scrapePool", format!("this node's configuration has no job {pool:?} for tenant {tenant}"))
    };
    let Some(job) = scrapes.job(&tenant, pool) else {
        // Only the other server has the rules of its jobs.
        return if app.config.is_remote(&tenant) { Ok(success(&json!({"steps": null}))) } else { Err(unknown()) };
    };
    let steps = compute(move || -> Result<Vec<Value>, String> {
        let labels = parse_labels(params.get("labels").unwrap_or_default())?;
        let steps = job.target_relabeller.trace(labels.to_builder());
        Ok(steps.map(|(rule, output)| describe_step(rule, output.as_ref())).collect())
    });
    let steps = steps.await?.map_err(|reason| ApiError::parameter("labels", reason))?;
    let data = Concatenation::default().then("{\"steps\":".to_owned()).then(json_list(steps.into_iter()));
    Ok(enveloped(data.then("}".to_owned()), &[], &[], None))
}

/// Runs `work` off the async workers.
pub(super) async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    run_blocking(work).await.map_err(|e| ApiError::new(ErrorType::Internal, format!("describing targets: {e}")))
}

fn parse_labels(text: &str) -> Result<Labels, String> {
    let pairs: BTreeMap<String, String> =
        serde_json::from_str(text).map_err(|e| format!("expected a JSON object of strings: {e}"))?;
    if text.len() > MAX_TRACED_BYTES || pairs.len() > MAX_TRACED_LABELS {
        return Err(format!("at most {MAX_TRACED_LABELS} labels and {MAX_TRACED_BYTES} bytes are allowed"));
    }
    if pairs.contains_key("") { Err("a label name may not be empty".into()) } else { Ok(Labels::from_pairs(pairs)) }
}

fn json_list(items: impl Iterator<Item = Value> + Send + 'static) -> impl ChunkedBody {
    JsonList::new(items, |out, item: Value| out.extend_from_slice(item.to_string().as_bytes()))
}

pub(super) fn health(target: &ActiveTarget) -> &'static str {
    target.last_scrape.as_ref().map_or("unknown", |last| if last.error.is_some() { "down" } else { "up" })
}

/// Prometheus' fields, then Metrolith's own from `node` on.
pub(super) fn describe_active(target: &ActiveTarget) -> Value {
    let last = target.last_scrape.as_ref();
    json!({
        "discoveredLabels": label_map(&target.discovered_labels),
        "labels": label_map(&target.labels),
        "scrapePool": target.pool,
        "scrapeUrl": target.url,
        "globalUrl": target.url,
        "lastError": last.and_then(|last| last.error.as_deref()).unwrap_or_default(),
        "lastScrape": format_evaluation_time(last.map(|last| last.at_ms)),
        "lastScrapeDuration": last.map_or(0.0, |last| last.duration.as_secs_f64()),
        "health": health(target),
        "scrapeInterval": target.interval.show(),
        "scrapeTimeout": target.timeout.show(),
        "node": target.node,
        "lastSamples": last.and_then(|last| last.samples),
        "lastWriteError": last.and_then(|last| last.write_error.as_deref()).unwrap_or_default(),
    })
}

pub(super) fn describe_dropped(target: &DroppedTarget) -> Value {
    json!({"discoveredLabels": label_map(&target.discovered_labels), "scrapePool": target.pool})
}

fn describe_step(rule: &Relabel, output: Option<&Labels>) -> Value {
    json!({
        "rule": {
            "source_labels": rule.source_labels,
            "separator": rule.separator,
            "regex": rule.regex,
            "modulus": rule.modulus,
            "target_label": rule.target_label,
            "replacement": rule.replacement,
            "action": rule.action.name(),
        },
        "output": output.map(label_map).unwrap_or_default(),
        "keep": output.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::Selectors;

    #[test]
    fn a_team_sees_why_the_objects_of_its_namespace_are_invalid() {
        let seen_by = |selector: &str| {
            let team = Team(Some(Arc::new(Selectors::new([parse_selector(selector).unwrap()]).unwrap())));
            let all = ["AlertmanagerConfig shop/a: why", "PodMonitor bank/b: secret", "job shop/c: secret"];
            own_warnings(&team, all.map(String::from).into()).join("\n")
        };
        let own = seen_by("{namespace='shop'}");
        assert!(own.contains("shop/a: why") && !own.contains("secret"), "{own}");
        assert!(seen_by("{team='shop'}").starts_with("targets may be missing"));
    }
}
