//! The rule configuration API at Mimir's and Cortex's paths, and reloading of rule files.
//!
//! *Invariants:* a success response means that the change is committed. The configuration API neither lists nor
//! changes groups from rule files.
//!
//! *Not here:* the state of rules (`api::http::rules`).

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::{Extension, Path, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use super::params::Params;
use super::reply::{ApiError, ErrorType, read_error, success};
use super::tenant::Tenant;
use super::{App, WebConfig};
use crate::alerting::backfill::Backfills;
use crate::alerting::command::{AdoptGroup, Command, DeleteGroups, SetGroup};
use crate::alerting::group_task::RulerContext;
use crate::alerting::rule_files::RuleFiles;
use crate::alerting::state::{CommandRejection, RuleState};
use crate::alerting::{Client, Definition, GroupKey, GroupOrigin};
use crate::config::LiveConfig;
use crate::error::{Error, Kind};
use crate::meta::protocol;
use crate::model::TenantId;
use crate::rules::file::{FileOptions, GroupSpec, read_group};
use crate::rules::serialize::SerializedGroup;

/// Timeout for a rule change; clients do not wait longer.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Ruler components used by the handlers.
pub struct RulerHandles {
    pub context: std::sync::Arc<RulerContext>,
    pub files: RuleFiles,
    pub backfills: Backfills,
}

/// Proposes a change. After a timeout the change may still be committed.
async fn propose<C: Command>(app: &App, command: &C) -> Result<Result<C::CommandReply, CommandRejection>, ApiError> {
    let result = tokio::time::timeout(CHANGE_TIMEOUT, app.rules.context.client.propose(command)).await;
    let timed_out = |_| {
        let message = "no majority of the alerting group responded in time: the change may take effect later; retry it";
        Err(Error::new(Kind::Unavailable, message))
    };
    result.unwrap_or_else(timed_out).map_err(|e| ApiError::of(&e))
}

fn yaml(data: &impl Serialize) -> Response {
    match serde_saphyr::to_string(data) {
        Ok(text) => ([(header::CONTENT_TYPE, "application/yaml")], text).into_response(),
        Err(e) => ApiError::new(ErrorType::Internal, format!("encode response: {e}")).into_response(),
    }
}

fn not_found(message: &str) -> Response {
    read_error(&Error::new(Kind::NotFound, message))
}

/// Middleware that holds a request while a new node starts its replica of the alerting group. Readiness does not wait
/// for that replica, because writes and queries need none.
pub(super) async fn wait_for_replica(State(app): State<App>, request: Request, next: Next) -> Response {
    match app.rules.context.client.wait_for_replica().await {
        Ok(()) => next.run(request).await,
        Err(e) => ApiError::of(&e).into_response(),
    }
}

/// The groups of a tenant by namespace.
async fn groups(app: &App, tenant: &TenantId) -> Result<BTreeMap<String, Vec<GroupSpec>>, ApiError> {
    let client = &app.rules.context.client;
    client.barrier().await.map_err(|e| ApiError::of(&e))?;
    let state = client.state.read();
    let mut groups: BTreeMap<String, Vec<GroupSpec>> = BTreeMap::new();
    for (key, group) in state.groups.iter().filter(|(key, _)| key.tenant == *tenant && key.origin == GroupOrigin::Api) {
        groups.entry(key.namespace.clone()).or_default().push(group.definition.group.clone());
    }
    Ok(groups)
}

fn groups_response(groups: &BTreeMap<String, Vec<GroupSpec>>) -> Response {
    let serialized =
        groups.iter().map(|(namespace, groups)| (namespace, groups.iter().map(SerializedGroup::from).collect()));
    yaml(&serialized.collect::<BTreeMap<&String, Vec<SerializedGroup<'_>>>>())
}

/// Lists a tenant's groups. Returns an empty map if there are none, as Mimir does: Alloy treats 404 as a failure and
/// then uploads no rules.
pub(super) async fn list(State(app): State<App>, Tenant(tenant): Tenant) -> Result<Response, ApiError> {
    Ok(groups_response(&groups(&app, &tenant).await?))
}

/// The groups of a namespace.
pub(super) async fn namespace(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path(namespace): Path<String>,
) -> Result<Response, ApiError> {
    let mut groups = groups(&app, &tenant).await?;
    groups.retain(|name, _| *name == namespace);
    Ok(if groups.is_empty() { not_found("no rule groups found") } else { groups_response(&groups) })
}

/// One group: as YAML, or with `format=json` in the envelope of the read API.
pub(super) async fn group(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path((namespace, name)): Path<(String, String)>,
    params: Params,
) -> Result<Response, ApiError> {
    let is_json = params.choices("format", &[("yaml", false), ("json", true)])?.contains(&true);
    let groups = groups(&app, &tenant).await?;
    let group = groups.get(&namespace).and_then(|groups| groups.iter().find(|group| group.name == name));
    Ok(match group.map(SerializedGroup::from) {
        None => not_found("group does not exist"),
        Some(group) if is_json => success(&group),
        Some(group) => yaml(&group),
    })
}

fn accepted() -> Response {
    let body = "{\"status\":\"success\",\"data\":null,\"errorType\":\"\",\"error\":\"\"}";
    (StatusCode::ACCEPTED, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Creates or replaces a group in a namespace.
pub(super) async fn set(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path(namespace): Path<String>,
    body: String,
) -> Result<Response, ApiError> {
    let context = &app.rules.context;
    let invalid = |reason: String| ApiError::new(ErrorType::BadData, reason.replace('\n', ", "));
    let options = FileOptions { allows_mimir_fields: true, parse: context.parse, ..FileOptions::default() };
    let group = read_group(&body, options).map_err(invalid)?;
    if !group.source_tenants.is_empty() {
        return Err(invalid("source_tenants: only groups of the nodes' rule files may read other tenants".into()));
    }
    if group.rules.is_empty() {
        return Err(invalid(format!("rule group '{}' has no rules", group.name)));
    }
    let key = GroupKey { tenant, origin: GroupOrigin::Api, namespace, name: group.name.clone() };
    check_limits(&app, &key, &group).await?;
    let definition = Definition::new(group, app.rules.files.defaults, context.parse).map_err(invalid)?;
    let supports_adoption = context.client.meta.views.current().protocol_level() >= protocol::ADOPTED_ALERTS;
    context.client.barrier().await.map_err(|e| ApiError::of(&e))?;
    // With `AdoptGroup`, new rules inherit the alerts of identical rules in other groups. A second `AdoptGroup` before
    // the first evaluation would overwrite the inherited alerts, so `SetGroup` is proposed in that case.
    let has_unevaluated_alerts = |rule: &RuleState| rule.evaluated_at.is_none() && !rule.alerts.is_empty();
    let has_adopted =
        context.client.state.group(&key).is_some_and(|group| group.rules.iter().any(has_unevaluated_alerts));
    let command = SetGroup { key, definition };
    let result = match supports_adoption && !has_adopted {
        true => propose(&app, &AdoptGroup(command)).await?,
        false => propose(&app, &command).await?,
    };
    result.map_err(|rejection| invalid(rejection.to_string()))?;
    Ok(accepted())
}

/// Rejects a group that exceeds its tenant's limits.
async fn check_limits(app: &App, key: &GroupKey, group: &GroupSpec) -> Result<(), ApiError> {
    let limits = app.ingest.config.limits_of(&key.tenant);
    let limit_error = |resource: &str, setting: &str, max: u64, count: u64| {
        let reason = format!("per-user {resource} limit (limit: {max} actual: {count}) exceeded: limits.{setting}");
        Err(ApiError::new(ErrorType::BadData, reason))
    };
    let (max, rules) = (limits.ruler_max_rules_per_rule_group, group.rules.len() as u64);
    if max > 0 && rules > max {
        return limit_error("rules per rule group", "ruler_max_rules_per_rule_group", max, rules);
    }
    let max = limits.ruler_max_rule_groups_per_tenant;
    if max == 0 {
        return Ok(());
    }
    let groups = groups(app, &key.tenant).await?;
    let exists = groups.get(&key.namespace).is_some_and(|groups| groups.iter().any(|group| group.name == key.name));
    let count = groups.values().map(Vec::len).sum::<usize>() as u64 + 1;
    match exists || count <= max {
        true => Ok(()),
        false => limit_error("rule groups", "ruler_max_rule_groups_per_tenant", max, count),
    }
}

async fn remove(app: &App, command: DeleteGroups, not_found_message: &str) -> Result<Response, ApiError> {
    match propose(app, &command).await?.map_err(|rejection| ApiError::new(ErrorType::BadData, rejection.to_string()))? {
        0 => Ok(not_found(not_found_message)),
        _ => Ok(accepted()),
    }
}

pub(super) async fn delete_group(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path((namespace, name)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    let command = DeleteGroups { tenant, namespace: Some(namespace), name: Some(name) };
    remove(&app, command, "group does not exist").await
}

/// Removes a namespace.
pub(super) async fn clear(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path(namespace): Path<String>,
) -> Result<Response, ApiError> {
    let command = DeleteGroups { tenant, namespace: Some(namespace), name: None };
    remove(&app, command, "group namespace does not exist").await
}

/// `POST /-/reload`: reloads this node's web configuration, settings and rule files. The rules then apply to the whole
/// cluster.
pub(super) async fn reload(State(app): State<App>, web: Option<Extension<WebConfig>>) -> Response {
    let web = web.map(|Extension(web)| web).unwrap_or_default();
    match reload_all(&web, &app.rules.files, &app.ingest.config, &app.rules.context.client).await {
        Ok(()) => {
            "Reloaded. The log lists the changes, warnings, and the settings that need a restart.\n".into_response()
        }
        Err(e) => {
            let status = if e.kind == Kind::Invalid {
                StatusCode::INTERNAL_SERVER_ERROR
            } else {
                StatusCode::SERVICE_UNAVAILABLE
            };
            (status, format!("failed to reload config: {e}\n")).into_response()
        }
    }
}

/// The web configuration comes first and stands alone: a revocation needs neither valid rules nor a majority.
pub(crate) async fn reload_all(
    web: &WebConfig,
    files: &RuleFiles,
    config: &LiveConfig,
    client: &Client,
) -> Result<(), Error> {
    let (web_result, result) = (web.reload().await, files.reload(config, client).await);
    let Err(web_error) = web_result else { return result };
    files.metrics.record_reload(None);
    Err(match result {
        Ok(()) => Error::new(Kind::Invalid, web_error.to_string()),
        Err(e) => Error::new(e.kind, format!("{e}\n{web_error}")),
    })
}
