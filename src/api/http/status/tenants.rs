//! Tenants with their limits and their use of them.
//!
//! *Invariants:* the limits are those of the node that responds; the use is that of the whole cluster.
//!
//! *Not here:* measuring the use (`tenant_survey`), origins and changes of limits (`tenant_limits`).

use axum::extract::State;
use axum::response::Response;
use serde::Serialize;
use serde_json::{Value, json};

use super::tenant_survey::{TenantSurvey, TenantUse};
use crate::http::admin::tenant_limits;
use crate::http::app::App;
use crate::http::listing::{Page, TextSearch};
use crate::http::params::Params;
use crate::http::reply::{ApiError, success};
use crate::http::team::Team;
use crate::http::tenant::Tenant;
use metrolith_config::Limits;
use metrolith_model::TenantId;
use metrolith_model::cold::ColdSort;

#[derive(Clone, Copy)]
enum Order {
    Utilisation,
    Series,
    Name,
}

const SORT_ORDERS: [(&str, Order); 3] =
    [("utilisation", Order::Utilisation), ("series", Order::Series), ("name", Order::Name)];

/// A limit beside its use.
#[derive(Serialize)]
struct LimitUse {
    name: &'static str,
    used: f64,
    /// `None` means unlimited.
    limit: Option<f64>,
}

/// `GET /api/v1/status/tenant`.
pub(super) async fn own(State(app): State<App>, Tenant(tenant): Tenant, team: Team) -> Response {
    if team.is_restricted() {
        // A graph needs these two. Other limits, and their use, tell of other teams.
        let all = tenant_limits::describe(&app, &tenant);
        let limits = ["max_query_lookback", "max_total_query_length"].map(|name| (name, all["limits"][name].clone()));
        return success(&json!({"tenant": tenant.as_str(), "limits": Value::from_iter(limits)}));
    }
    let mut survey = TenantSurvey::take(&app, Some(&tenant)).await;
    let mut description = describe(&app, &tenant, &survey.tenants.remove(&tenant).unwrap_or_default());
    description["retention"] = app.config.limits_of(&tenant).describe_retention();
    description["complete"] = survey.is_complete.into();
    success(&description)
}

/// `GET /api/v1/admin/tenants`.
pub(in crate::http) async fn list(State(app): State<App>, params: Params) -> Result<Response, ApiError> {
    let order = params.choices("sort", &SORT_ORDERS)?.first().copied().unwrap_or(Order::Utilisation);
    let (page, search) = (Page::of(&params, &["search", "sort", "api_limit"])?, TextSearch::of(&params));
    let survey = TenantSurvey::take(&app, None).await;
    let sort_key = |tenant: &TenantId, used: &TenantUse| match order {
        Order::Utilisation => utilisation(&usage(&app.config.limits_of(tenant), used)),
        Order::Series => used.active_series as f64,
        Order::Name => 0.0,
    };
    let has_limit = |tenant: &TenantId| {
        params.get("api_limit").is_none_or(|name| app.config.limit_layers(tenant).api.contains_key(name))
    };
    let matches = survey.tenants.iter().filter(|(tenant, _)| search.matches([tenant.as_str()]) && has_limit(tenant));
    let mut tenants: Vec<_> = matches.map(|(tenant, used)| (sort_key(tenant, used), tenant, used)).collect();
    // The sort is stable, so equal tenants stay in the order of their names.
    tenants.cold_sort_by(|(a, ..), (b, ..)| b.total_cmp(a));
    let page = page.slice(&tenants).iter().map(|(_, tenant, used)| describe(&app, tenant, used));
    Ok(success(&json!({"total": tenants.len(), "complete": survey.is_complete, "tenants": page.collect::<Vec<_>>()})))
}

fn describe(app: &App, tenant: &TenantId, used: &TenantUse) -> Value {
    let usage = usage(&app.config.limits_of(tenant), used);
    let mut description = tenant_limits::describe(app, tenant);
    description["utilisation"] = utilisation(&usage).into();
    description["usage"] = json!(usage);
    description
}

fn usage(limits: &Limits, used: &TenantUse) -> [LimitUse; 5] {
    let rate = |name, used: f64, limit: f64| LimitUse { name, used, limit: (limit > 0.0).then_some(limit) };
    let count = |name, used: u64, limit: u64| rate(name, used as f64, limit as f64);
    [
        count("max_global_series_per_user", used.active_series, limits.max_global_series_per_user),
        rate("ingestion_rate", used.samples_per_second, limits.ingestion_rate),
        rate("request_rate", used.requests_per_second, limits.request_rate),
        count("ruler_max_rule_groups_per_tenant", used.rule_groups, limits.ruler_max_rule_groups_per_tenant),
        count("ruler_max_rules_per_rule_group", used.rules_in_largest_group, limits.ruler_max_rules_per_rule_group),
    ]
}

/// The highest share of a limit that is in use.
fn utilisation(usage: &[LimitUse]) -> f64 {
    usage.iter().filter_map(|entry| Some(entry.used / entry.limit?)).fold(0.0, f64::max)
}
