//! The rule configuration API at Mimir's and Cortex's paths, and reloading of rule files.
//!
//! The parameter `replaces` renames a group in one request, so it works even at the tenant's limit of groups.
//!
//! *Invariants:* a success response means that the change is committed. Groups from rule files or Kubernetes objects
//! are read-only, and only Grafana finds them in lists: a tool that syncs would try to delete them.
//!
//! *Not here:* the state of rules (`state`).

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use axum::Json;
use axum::extract::{Extension, Path, RawQuery, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::json;

use crate::http::access::WebConfig;
use crate::http::app::App;
use crate::http::audit;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorType, read_error};
use crate::http::tenant::Tenant;
use crate::http::version::{self, IF_VERSION};
use crate::operator::RULE_NAMESPACE_PREFIX;
use metrolith_alerting::replicated::command::DeleteGroups;
use metrolith_alerting::replicated::state::CommandRejection;
use metrolith_alerting::ruler::group_task::RulerContext;
use metrolith_alerting::ruler::posted::{check_group_count, define, set_group};
use metrolith_alerting::ruler::rule_files::{RuleFiles, ignores_rule_files};
use metrolith_alerting::{Definition, GroupKey, GroupOrigin};
use metrolith_config::LiveConfig;
use metrolith_config::yaml::to_yaml;
use metrolith_model::TenantId;
use metrolith_model::cold::CollectTree;
use metrolith_model::error::{Error, Kind};
use metrolith_rules::file::{FileOptions, GroupSpec, read_posted};
use metrolith_rules::serialize::SerializedGroup;

/// Timeout for a rule change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for a proposal. After a timeout the change may still be committed.
async fn in_time<T>(app: &App, proposal: impl Future<Output = Result<T, Error>>) -> Result<T, ApiError> {
    let result = tokio::time::timeout(app.cluster.deadline(CHANGE_TIMEOUT), proposal).await;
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

/// Grafana's requests, and no others, have this parameter.
const GRAFANA_PARAMETER: &str = "subtype";

/// Groups by namespace, each with its version.
type Groups = BTreeMap<String, Vec<(GroupSpec, u64)>>;

/// The wanted groups of a tenant.
async fn groups(app: &App, tenant: &TenantId, is_wanted: impl Fn(&GroupKey) -> bool) -> Result<Groups, ApiError> {
    let client = &app.rules.context.client;
    client.barrier().await.map_err(|e| ApiError::of(&e))?;
    let state = client.state.read();
    let mut groups = Groups::new();
    for (key, group) in state.groups.iter().filter(|(key, _)| key.tenant == *tenant && is_wanted(key)) {
        // A posted group may have the namespace and name of a file's. Clients must read the one that they would change.
        let is_file = key.origin == GroupOrigin::File;
        if is_file && state.groups.contains_key(&GroupKey { origin: GroupOrigin::Api, ..key.clone() }) {
            continue;
        }
        // A change would create a posted group beside that of the file.
        let version = if is_file { 0 } else { group.version };
        groups.entry(key.namespace.clone()).or_default().push((group.definition.group.clone(), version));
    }
    Ok(groups)
}

/// Whether a list has the group. Grafana shows a running group that its list lacks as being deleted.
fn is_listed(app: &App, params: &Params, key: &GroupKey) -> bool {
    params.get(GRAFANA_PARAMETER).is_some() || (key.origin == GroupOrigin::Api && !is_of_object(app, &key.namespace))
}

fn groups_response(groups: &Groups) -> Response {
    let serialized =
        groups.iter().map(|(namespace, groups)| (namespace, groups.iter().map(|(it, _)| it.into()).collect()));
    yaml(&serialized.collect_tree::<BTreeMap<&String, Vec<SerializedGroup<'_>>>>())
}

/// Lists a tenant's groups. Returns an empty map if there are none, as Mimir does: Alloy treats 404 as a failure and
/// then uploads no rules.
pub(super) async fn list(State(app): State<App>, Tenant(tenant): Tenant, params: Params) -> Result<Response, ApiError> {
    Ok(groups_response(&groups(&app, &tenant, |key| is_listed(&app, &params, key)).await?))
}

/// The groups of a namespace.
pub(super) async fn namespace(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path(namespace): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let groups = groups(&app, &tenant, |key| key.namespace == namespace && is_listed(&app, &params, key)).await?;
    Ok(if groups.is_empty() { not_found("no rule groups found") } else { groups_response(&groups) })
}

/// One group of any origin: as YAML, or with `format=json` in the envelope of the read API, beside its version.
pub(super) async fn group(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path((namespace, name)): Path<(String, String)>,
    params: Params,
) -> Result<Response, ApiError> {
    let is_json = params.choices("format", &[("yaml", false), ("json", true)])?.contains(&true);
    let groups = groups(&app, &tenant, |key| key.namespace == namespace && key.name == name).await?;
    let group = groups.values().flatten().next();
    Ok(match group.map(|(group, version)| (SerializedGroup::from(group), version.to_string())) {
        None => not_found("group does not exist"),
        Some((data, version)) if is_json => Json(VersionedGroup { status: "success", data, version }).into_response(),
        Some((group, _)) => yaml(&group),
    })
}

/// The version stands beside the group, so that a client can post that as it is.
#[derive(Serialize)]
struct VersionedGroup<'a> {
    status: &'static str,
    data: SerializedGroup<'a>,
    version: String,
}

/// Accepts a change that was rejected for its version, if the group is as `wanted` already.
async fn check_repeated(app: &App, key: &GroupKey, wanted: Option<&GroupSpec>) -> Result<(), ApiError> {
    let stored = groups(app, &key.tenant, |other| other == key).await?;
    let is_repeated = stored.values().flatten().next().map(|(group, _)| group) == wanted;
    is_repeated.then_some(()).ok_or_else(|| version::conflict("this rule group"))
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
            continue;
        }
        let definition = define(&app.rules.context, &app.config, &tenant, group.clone()).map_err(invalid)?;
        if posted.insert(key(&namespace, &group.name), definition).is_some() {
            return Err(invalid(format!(
                "two objects have a group '{}': post them to different namespaces",
                group.name
            )));
        }
    }
    if posted.is_empty() {
        return Err(invalid("the manifest has no rules"));
    }
    let query = query.unwrap_or_default();
    let seen = version::seen(&Params::of_query(query.as_bytes()))?;
    if seen.is_some() && posted.len() > 1 {
        return Err(ApiError::parameter(IF_VERSION, "it names the version of one group, but the body has several"));
    }
    let query: BTreeMap<_, _> = url::form_urlencoded::parse(query.as_bytes()).collect_tree();
    if seen.is_some() && query.contains_key("replaces") {
        let problem = "`replaces` changes two groups: post the new one, and then delete the old one with its version";
        return Err(ApiError::parameter(IF_VERSION, problem));
    }
    let old_namespace = query.get("replaces_namespace").map_or(namespace.as_str(), |name| &**name);
    check_namespace(&app, &namespace).and(check_namespace(&app, old_namespace))?;
    let replaced = query.get("replaces").map(|name| key(old_namespace, name)).filter(|old| !posted.contains_key(old));
    app.rules.context.client.barrier().await.map_err(|e| ApiError::of(&e))?;
    if query.contains_key(GRAFANA_PARAMETER) {
        for changed in posted.keys().chain(&replaced) {
            check_not_of_file(&app, &tenant, &changed.namespace, Some(changed.name.as_str()))?;
        }
    }
    check_group_limit(&app, &tenant, &posted, replaced.as_ref())?;
    for (key, definition) in posted {
        audit::note("group", &key.name);
        match in_time(&app, set_group(&app.rules.context.client, &key, definition.clone(), seen)).await? {
            Err(CommandRejection::Stale) => check_repeated(&app, &key, Some(&definition.group)).await?,
            reply => reply.map_err(invalid)?,
        }
    }
    if let Some(GroupKey { tenant, namespace, name, .. }) = replaced {
        audit::note("replaces", format_args!("{namespace}/{name}"));
        let command = DeleteGroups { tenant, namespace: Some(namespace), name: Some(name) };
        in_time(&app, app.rules.context.client.propose(&command)).await?.map_err(invalid)?;
    }
    if !warnings.is_empty() {
        // Most clients do not show the answer.
        tracing::warn!(%tenant, namespace, warnings = warnings.join("; "), "parts of posted rules have no effect");
    }
    Ok(accepted(&warnings))
}

fn is_of_object(app: &App, namespace: &str) -> bool {
    app.config.operator.enabled && namespace.starts_with(RULE_NAMESPACE_PREFIX)
}

/// The groups of Kubernetes objects would return at once, but without their alerts.
fn check_namespace(app: &App, namespace: &str) -> Result<(), ApiError> {
    match is_of_object(app, namespace) {
        true => Err(invalid(format!("namespace {namespace:?} belongs to a Kubernetes object: change that instead"))),
        false => Ok(()),
    }
}

/// Rejects a change to a rule file's namespace, or to its group `name`: a posted group would run beside the file's.
/// Only for Grafana, which offers to edit whatever it lists. Others post there to move rules from a file to the API.
/// Groups that are posted there already stay changeable, and may get new neighbours.
fn check_not_of_file(app: &App, tenant: &TenantId, namespace: &str, name: Option<&str>) -> Result<(), ApiError> {
    let state = app.rules.context.client.state.read();
    let keys = Vec::from_iter(state.groups.keys().filter(|key| key.tenant == *tenant && key.namespace == namespace));
    let has_any = |origin: GroupOrigin| keys.iter().any(|key| key.origin == origin);
    let has_group =
        |origin: GroupOrigin| keys.iter().any(|key| key.origin == origin && Some(key.name.as_str()) == name);
    let is_namespace_of_file = has_any(GroupOrigin::File) && !has_any(GroupOrigin::Api);
    let is_group_of_file = has_group(GroupOrigin::File) && !has_group(GroupOrigin::Api);
    if is_namespace_of_file || is_group_of_file {
        return Err(invalid(format!("namespace {namespace:?} belongs to a rule file: change that instead")));
    }
    Ok(())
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
    check_group_count(&app.config, tenant, count).map_err(invalid)
}

async fn remove(
    app: &App,
    params: &Params,
    command: DeleteGroups,
    not_found_message: &str,
) -> Result<Response, ApiError> {
    let namespace = command.namespace.as_deref().unwrap_or_default();
    check_namespace(app, namespace)?;
    let seen = version::seen(params)?;
    if seen.is_some() && command.name.is_none() {
        return Err(ApiError::parameter(IF_VERSION, "a namespace has no version: delete its groups one by one"));
    }
    let key = GroupKey {
        tenant: command.tenant.clone(),
        origin: GroupOrigin::Api,
        namespace: namespace.to_owned(),
        name: command.name.clone().unwrap_or_default(),
    };
    match in_time(app, app.rules.context.client.propose_if((&key, seen), &command)).await? {
        Err(CommandRejection::Stale) => check_repeated(app, &key, None).await.map(|()| accepted(&[])),
        Err(rejection) => Err(invalid(rejection)),
        Ok(0) => {
            // The command removes only posted groups.
            if params.get(GRAFANA_PARAMETER).is_some() {
                check_not_of_file(app, &command.tenant, namespace, command.name.as_deref())?;
            }
            Ok(not_found(not_found_message))
        }
        Ok(_) => Ok(accepted(&[])),
    }
}

pub(super) async fn delete_group(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path((namespace, name)): Path<(String, String)>,
    params: Params,
) -> Result<Response, ApiError> {
    let command = DeleteGroups { tenant, namespace: Some(namespace), name: Some(name) };
    remove(&app, &params, command, "group does not exist").await
}

/// Removes a namespace.
pub(super) async fn clear(
    State(app): State<App>,
    Tenant(tenant): Tenant,
    Path(namespace): Path<String>,
    params: Params,
) -> Result<Response, ApiError> {
    let command = DeleteGroups { tenant, namespace: Some(namespace), name: None };
    remove(&app, &params, command, "group namespace does not exist").await
}

/// `POST /-/reload`: reloads this node's web configuration, settings, rule files and Alertmanager file. The last two
/// then apply to the whole cluster.
pub(in crate::http) async fn reload(State(app): State<App>, web: Option<Extension<WebConfig>>) -> Response {
    let web = web.map(|Extension(web)| web).unwrap_or_default();
    match reload_all(&web, &app.rules.files, &app.config, &app.rules.context).await {
        Ok(()) if ignores_rule_files(&app.config) => {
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
#[metrolith_macros::boxed]
pub async fn reload_all(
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
