//! The rule configuration API at Mimir's and Cortex's paths, and reloading of rule files.
//!
//! *Invariants:* a success response means that the change is committed. The configuration API neither lists nor
//! changes groups from rule files.
//!
//! *Not here:* the state of rules (`state`).

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use axum::extract::{Extension, Path, RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::json;

use crate::alerting::replicated::command::{AdoptGroup, Command, DeleteGroups, SetGroup};
use crate::alerting::replicated::definition::GroupDefaults;
use crate::alerting::replicated::state::{CommandRejection, RuleState};
use crate::alerting::ruler::group_task::RulerContext;
use crate::alerting::ruler::rule_files::{RuleFiles, ignores_rule_files};
use crate::alerting::{Definition, GroupKey, GroupOrigin};
use crate::api::http::access::WebConfig;
use crate::api::http::app::App;
use crate::api::http::audit;
use crate::api::http::params::Params;
use crate::api::http::reply::{ApiError, ErrorType, read_error, success};
use crate::api::http::tenant::Tenant;
use crate::config::LiveConfig;
use crate::error::{Error, Kind};
use crate::meta::protocol;
use crate::model::TenantId;
use crate::rules::file::{FileOptions, GroupSpec, read_posted};
use crate::rules::serialize::SerializedGroup;
use crate::yaml::to_yaml;

/// Timeout for a rule change; clients do not wait longer.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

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
    match to_yaml(data) {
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

fn accepted(warnings: &[String]) -> Response {
    let mut body = json!({"status": "success", "data": null, "errorType": "", "error": ""});
    if !warnings.is_empty() {
        body["warnings"] = json!(warnings);
    }
    (StatusCode::ACCEPTED, [(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}

fn invalid(reason: impl Display) -> ApiError {
    ApiError::new(ErrorType::BadData, reason.to_string().replace('\n', ", "))
}

/// Creates or replaces a group in a namespace, or all groups of a Kubernetes manifest. Sets none unless all are valid.
pub(super) async fn set(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path(namespace): Path<String>,
    RawQuery(query): RawQuery,
    body: String,
) -> Result<Response, ApiError> {
    let options = FileOptions { allows_extensions: true, parse: app.rules.context.parse, ..FileOptions::default() };
    let file = read_posted(&body, options).map_err(invalid)?;
    let key = |namespace: &str, name: &str| GroupKey {
        tenant: tenant.clone(),
        origin: GroupOrigin::Api,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
    };
    let (mut posted, mut warnings) = (BTreeMap::new(), file.warnings.clone());
    for (object, group) in file.all_groups() {
        if object.is_some() && group.rules.is_empty() {
            warnings.push(format!("group {:?} has no rules and is skipped", group.name));
        } else if posted.insert(key(&namespace, &group.name), define(&app, &tenant, group.clone())?).is_some() {
            return Err(invalid(format!(
                "two objects have a group '{}': post them to different namespaces",
                group.name
            )));
        }
    }
    if posted.is_empty() {
        return Err(invalid("the manifest has no rules"));
    }
    let query: BTreeMap<_, _> = url::form_urlencoded::parse(query.as_deref().unwrap_or_default().as_bytes()).collect();
    let old_namespace = query.get("replaces_namespace").map_or(namespace.as_str(), |name| &**name);
    let replaced = query.get("replaces").map(|name| key(old_namespace, name)).filter(|old| !posted.contains_key(old));
    app.rules.context.client.barrier().await.map_err(|e| ApiError::of(&e))?;
    check_group_limit(&app, &tenant, &posted, replaced.as_ref())?;
    for (key, definition) in posted {
        audit::note("group", &key.name);
        set_group(&app, key, definition).await?;
    }
    if let Some(GroupKey { tenant, namespace, name, .. }) = replaced {
        audit::note("replaces", format_args!("{namespace}/{name}"));
        propose(&app, &DeleteGroups { tenant, namespace: Some(namespace), name: Some(name) })
            .await?
            .map_err(invalid)?;
    }
    if !warnings.is_empty() {
        // Most clients do not show the answer.
        tracing::warn!(%tenant, namespace, warnings = warnings.join("; "), "parts of posted rules have no effect");
    }
    Ok(accepted(&warnings))
}

/// Checks a posted group, and resolves its defaults.
fn define(app: &App, tenant: &TenantId, mut group: GroupSpec) -> Result<Definition, ApiError> {
    let (context, config) = (&app.rules.context, &app.ingest.config);
    if !group.source_tenants.is_empty() {
        return Err(invalid("source_tenants: only groups of the nodes' rule files may read other tenants"));
    }
    if group.rules.is_empty() {
        return Err(invalid(format!("rule group '{}' has no rules", group.name)));
    }
    let max = config.limits_of(tenant).ruler_max_rules_per_rule_group;
    check_limit("rules per rule group", "ruler_max_rules_per_rule_group", max, group.rules.len())?;
    if context.client.meta.views.current().protocol_level() < protocol::ALERTING_SECTIONS {
        // Older nodes cannot decode them. The offset applies all the same.
        group.offset_fields.clear();
    }
    Definition::new(group, GroupDefaults::of(config, tenant), context.parse).map_err(invalid)
}

async fn set_group(app: &App, key: GroupKey, definition: Definition) -> Result<(), ApiError> {
    let context = &app.rules.context;
    let supports_adoption = context.client.meta.views.current().protocol_level() >= protocol::ADOPTED_ALERTS;
    // With `AdoptGroup`, new rules inherit the alerts of identical rules in other groups. A second `AdoptGroup` before
    // the first evaluation would overwrite the inherited alerts, so `SetGroup` is proposed in that case.
    let has_unevaluated_alerts = |rule: &RuleState| rule.evaluated_at.is_none() && !rule.alerts.is_empty();
    let has_adopted =
        context.client.state.group(&key).is_some_and(|group| group.rules.iter().any(has_unevaluated_alerts));
    let command = SetGroup { key, definition };
    let result = match supports_adoption && !has_adopted {
        true => propose(app, &AdoptGroup(command)).await?,
        false => propose(app, &command).await?,
    };
    result.map_err(invalid)
}

/// Rejects a change that raises the number of a tenant's groups above its limit.
fn check_group_limit(
    app: &App,
    tenant: &TenantId,
    posted: &BTreeMap<GroupKey, Definition>,
    replaced: Option<&GroupKey>,
) -> Result<(), ApiError> {
    let state = app.rules.context.client.state.read();
    let existing = state.groups.keys().filter(|key| key.tenant == *tenant && key.origin == GroupOrigin::Api);
    let count =
        existing.clone().filter(|key| !posted.contains_key(*key) && Some(*key) != replaced).count() + posted.len();
    if count <= existing.count() {
        return Ok(());
    }
    let max = app.ingest.config.limits_of(tenant).ruler_max_rule_groups_per_tenant;
    check_limit("rule groups", "ruler_max_rule_groups_per_tenant", max, count)
}

fn check_limit(resource: &str, setting: &str, max: u64, count: usize) -> Result<(), ApiError> {
    if max == 0 || count as u64 <= max {
        return Ok(());
    }
    Err(invalid(format!("per-user {resource} limit (limit: {max} actual: {count}) exceeded: limits.{setting}")))
}

async fn remove(app: &App, command: DeleteGroups, not_found_message: &str) -> Result<Response, ApiError> {
    match propose(app, &command).await?.map_err(invalid)? {
        0 => Ok(not_found(not_found_message)),
        _ => Ok(accepted(&[])),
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

/// `POST /-/reload`: reloads this node's web configuration, settings, rule files and Alertmanager file. The last two
/// then apply to the whole cluster.
pub(in crate::api::http) async fn reload(State(app): State<App>, web: Option<Extension<WebConfig>>) -> Response {
    let web = web.map(|Extension(web)| web).unwrap_or_default();
    match reload_all(&web, &app.rules.files, &app.ingest.config, &app.rules.context).await {
        Ok(()) if ignores_rule_files(&app.ingest.config) => {
            "Reloaded, except rule_files: reload them on a node with the role rule.\n".into_response()
        }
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
    ruler: &RulerContext,
) -> Result<(), Error> {
    let web_error = web.reload().await.err().map(|e| Error::new(Kind::Invalid, e.to_string()));
    let rules_error = files.reload(config, &ruler.client).await.err();
    let alertmanager_error = match ruler.notifier.built_in() {
        Some(service) => service.reload().await.err(),
        None => None,
    };
    if web_error.is_some() {
        files.metrics.record_reload(None);
    }
    let errors = [rules_error, alertmanager_error, web_error].into_iter().flatten();
    errors.reduce(|first, next| Error::new(first.kind, format!("{first}\n{next}"))).map_or(Ok(()), Err)
}
