//! Reads, sets and removes the limits of one tenant.
//!
//! *Invariants:* a request with one invalid limit changes nothing.
//!
//! *Not here:* which limits the API may set (`config::api_limits`), the use of limits (`tenants`).

use std::collections::BTreeMap;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::Uri;
use axum::response::Response;
use serde_json::{Map, Value, json};

use crate::http::app::App;
use crate::http::audit;
use crate::http::params::Params;
use crate::http::reply::{ApiError, ErrorDetails, ErrorType, success};
use crate::http::version::{self, IF_VERSION};
use metrolith_catalog::meta::tenant_limits;
use metrolith_config::LimitValues;
use metrolith_config::api_limits::{FILE_ONLY_LIMITS, validate};
use metrolith_config::lists::is_list;
use metrolith_model::TenantId;
use metrolith_model::cold::CollectTree;

pub(super) const MAX_BODY_BYTES: usize = 512 << 10;

/// `GET /api/v1/admin/tenants/{tenant}/limits`.
pub(super) async fn get(State(app): State<App>, Path(tenant): Path<String>, uri: Uri) -> Result<Response, ApiError> {
    Ok(success(&describe(&app, &tenant_of(&tenant, &uri)?)))
}

/// `PUT /api/v1/admin/tenants/{tenant}/limits`.
pub(super) async fn set(
    State(app): State<App>,
    Path(tenant): Path<String>,
    uri: Uri,
    body: Bytes,
) -> Result<Response, ApiError> {
    replace(&app, tenant_of(&tenant, &uri)?, parse_limits(&body)?, &uri).await
}

/// `DELETE /api/v1/admin/tenants/{tenant}/limits`.
pub(super) async fn clear(State(app): State<App>, Path(tenant): Path<String>, uri: Uri) -> Result<Response, ApiError> {
    replace(&app, tenant_of(&tenant, &uri)?, LimitValues::new(), &uri).await
}

/// Parses the tenant. Other parameters are errors: a DELETE that names one limit must not remove all of them.
fn tenant_of(name: &str, uri: &Uri) -> Result<TenantId, ApiError> {
    Params::of_url(uri).check_known(&[IF_VERSION])?;
    TenantId::new(name).map_err(|reason| ApiError::parameter("tenant", reason))
}

fn parse_limits(body: &[u8]) -> Result<LimitValues, ApiError> {
    let fields: Map<String, Value> = serde_json::from_slice(body).map_err(|e| {
        let message = format!("expected a JSON object of limits, such as {{\"ingestion_rate\": 10000}}: {e}");
        ApiError::new(ErrorType::BadData, message)
    })?;
    let parse = |(name, value): (String, Value)| {
        let text = match value {
            Value::Null => Err("the value is null: omit the limit to remove it".to_owned()),
            Value::String(text) => validate(&name, &text),
            Value::Number(_) | Value::Bool(_) => validate(&name, &value.to_string()),
            Value::Array(_) if is_list(&name) => validate(&name, &value.to_string()),
            // A label name could be any text, so validation alone would accept this.
            _ => validate(&name, &value.to_string()).and(Err("expected a string, number or boolean".to_owned())),
        };
        match text {
            Ok(text) => Ok((name, text)),
            Err(reason) => Err(ApiError::new(ErrorType::BadData, format!("limit {name:?}: {reason}"))
                .with_details(ErrorDetails::InvalidLimit { limit: name })),
        }
    };
    fields.into_iter().map(parse).collect_tree()
}

async fn replace(app: &App, tenant: TenantId, values: LimitValues, uri: &Uri) -> Result<Response, ApiError> {
    let seen = version::seen(&Params::of_url(uri))?;
    audit::note_tenant(&tenant);
    values.iter().for_each(|(name, value)| audit::note(name, value));
    let set = tenant_limits::set(&app.cluster, &app.config, (tenant.clone(), values), seen);
    match set.await.map_err(|e| ApiError::of(&e))? {
        true => Ok(success(&describe(app, &tenant))),
        false => Err(version::conflict("a limit of this tenant")),
    }
}

/// The limits in effect on this node, and their origins.
pub(in crate::http) fn describe(app: &App, tenant: &TenantId) -> Value {
    let layers = app.config.limit_layers(tenant);
    let [defaults, mut configured, values] =
        [&layers.default, &layers.configured, &layers.effective].map(|l| l.values());
    let overridden = |values: &LimitValues| -> Vec<String> {
        values.keys().filter(|name| defaults.get(*name) != values.get(*name)).cloned().collect()
    };
    let from_file = overridden(&configured).into_iter().map(|name| (name, "overrides"));
    let origins: BTreeMap<String, &str> =
        from_file.chain(layers.api.keys().map(|name| (name.clone(), "api"))).collect_tree();
    configured.retain(|name, _| layers.api.contains_key(name));
    json!({
        "tenant": tenant.as_str(),
        "limits": values,
        "overridden": overridden(&values),
        "origins": origins,
        "apiLimits": *layers.api,
        "version": tenant_limits::version_of(&layers.api).to_string(),
        "configuredLimits": configured,
        "fileOnlyLimits": FILE_ONLY_LIMITS.map(|(name, _)| name),
    })
}
