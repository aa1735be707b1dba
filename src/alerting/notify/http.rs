//! Requests to Alertmanagers.
//!
//! *Invariants:* a failure is either permanent or retryable.
//!
//! *Not here:* when requests are made (`notify::queue`), credentials, TLS and proxies (`http_client`).

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::header::HeaderValue;
use hyper::{StatusCode, Uri};
use serde_json::Value;

pub use crate::delivery::DeliveryError;
use metrolith_config::alerting::Alertmanagers;
use metrolith_env::names;
use metrolith_model::TenantId;
use metrolith_net::http_client::{HttpClient, Request};

/// Posts a tenant's alerts to a URL. Without alerts, it only looks up the host.
pub type PostAlerts =
    Arc<dyn Fn(String, TenantId, Vec<Value>) -> BoxFuture<'static, Result<(), DeliveryError>> + Send + Sync>;

/// Builds the transport for one Alertmanager configuration. An error names the invalid setting.
pub type TransportFactory<'a> = &'a dyn Fn(&Alertmanagers) -> Result<PostAlerts, String>;

/// Builds the HTTP transport.
pub fn http_transport(config: &Alertmanagers) -> Result<PostAlerts, String> {
    let client = Arc::new(HttpClient::new(config.http_config(), config.timeout)?);
    Ok(Arc::new(move |url, tenant, alerts| {
        let client = Arc::clone(&client);
        match alerts.is_empty() {
            true => async move { look_up(&url).await.map_err(DeliveryError::Failed) }.boxed(),
            false => async move { send(&client, &url, &tenant, &alerts).await }.boxed(),
        }
    }))
}

async fn look_up(url: &str) -> Result<(), String> {
    let uri = url.parse::<Uri>().map_err(|e| e.to_string())?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    names::lookup(host, 0).await.map(drop).map_err(|e| e.to_string())
}

async fn send(client: &HttpClient, url: &str, tenant: &TenantId, alerts: &[Value]) -> Result<(), DeliveryError> {
    let request = request(url, tenant, alerts).map_err(DeliveryError::Failed)?;
    let response = client.send(&request).await.map_err(DeliveryError::Failed)?;
    match response.status {
        status if status.is_success() => Ok(()),
        // Only these are about the alerts. A 401 or 404 ends when a secret is renewed or a route appears.
        StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY => {
            Err(DeliveryError::Refused(response.describe()))
        }
        _ => Err(DeliveryError::Failed(response.describe())),
    }
}

fn request(url: &str, tenant: &TenantId, alerts: &[Value]) -> Result<Request, String> {
    let body = serde_json::to_vec(alerts).map_err(|e| e.to_string())?;
    let mut request = Request::post(url, "application/json", body)?;
    // Multi-tenant Alertmanagers, such as Mimir's, read the tenant from this header.
    request.headers.insert("x-scope-orgid", HeaderValue::from_str(tenant.as_str()).map_err(|e| e.to_string())?);
    Ok(request)
}
