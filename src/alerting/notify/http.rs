//! Requests to Alertmanagers.
//!
//! *Invariants:* a failure is either permanent or retryable. Secret files are read before each request.
//!
//! *Not here:* when requests are made (`notify::target`).

use std::path::Path;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use reqwest::StatusCode;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE};
use serde_json::Value;

pub(crate) use crate::alerting::delivery::DeliveryError;
use crate::config::alerting::{Alertmanagers, TlsConfig};
use crate::model::TenantId;

/// Posts a tenant's alerts to a URL.
pub(crate) type PostAlerts =
    Arc<dyn Fn(String, TenantId, Vec<Value>) -> BoxFuture<'static, Result<(), DeliveryError>> + Send + Sync>;

/// Builds the transport for one Alertmanager configuration. An error names the invalid setting.
pub(crate) type TransportFactory<'a> = &'a dyn Fn(&Alertmanagers) -> Result<PostAlerts, String>;

/// Builds the HTTP transport.
pub(crate) fn http_transport(config: &Alertmanagers) -> Result<PostAlerts, String> {
    let (client, config) = (client(config)?, Arc::new(config.clone()));
    Ok(Arc::new(move |url, tenant, alerts| {
        let (client, config) = (client.clone(), Arc::clone(&config));
        async move { send(&client, &config, &url, &tenant, &alerts).await }.boxed()
    }))
}

async fn send(
    client: &reqwest::Client,
    config: &Alertmanagers,
    url: &str,
    tenant: &TenantId,
    alerts: &[Value],
) -> Result<(), DeliveryError> {
    let body = serde_json::to_vec(alerts).map_err(|e| DeliveryError::Refused(e.to_string()))?;
    let mut request = client.post(url).header(CONTENT_TYPE, "application/json").body(body);
    // Multi-tenant Alertmanagers, such as Mimir's, read the tenant from this header.
    request = request.header("X-Scope-OrgID", tenant.as_str());
    if let Some(basic) = &config.basic_auth {
        let password =
            read_secret(&basic.password.0, basic.password_file.as_deref()).await.map_err(DeliveryError::Failed)?;
        request = request.basic_auth(&basic.username, Some(password));
    }
    if let Some(auth) = &config.authorization {
        let credentials =
            read_secret(&auth.credentials.0, auth.credentials_file.as_deref()).await.map_err(DeliveryError::Failed)?;
        request = request.header(AUTHORIZATION, format!("{} {credentials}", auth.kind));
    }
    let response = request.send().await.map_err(|e| DeliveryError::Failed(crate::error::root_cause(&e)))?;
    match response.status() {
        status if status.is_success() => Ok(()),
        status => {
            let message = format!("answered {status}: {}", response.text().await.unwrap_or_default().trim());
            let is_permanent = status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS;
            Err(if is_permanent { DeliveryError::Refused(message) } else { DeliveryError::Failed(message) })
        }
    }
}

/// Returns the current content of `file` if set, otherwise `text`.
async fn read_secret(text: &str, file: Option<&Path>) -> Result<String, String> {
    let Some(file) = file else { return Ok(text.to_owned()) };
    let read = tokio::fs::read_to_string(file).await;
    read.map(|text| text.trim().to_owned()).map_err(|e| format!("read {}: {e}", file.display()))
}

fn client(config: &Alertmanagers) -> Result<reqwest::Client, String> {
    let TlsConfig { ca_file, cert_file, key_file, insecure_skip_verify } = &config.tls_config;
    let read = |file: &Path| std::fs::read(file).map_err(|e| format!("read {}: {e}", file.display()));
    let describe = |e: reqwest::Error| crate::error::root_cause(&e);
    let mut builder = reqwest::Client::builder().timeout(config.timeout).no_proxy();
    if !config.follow_redirects {
        builder = builder.redirect(reqwest::redirect::Policy::none());
    }
    if !config.enable_http2 {
        builder = builder.http1_only();
    }
    if let Some(file) = ca_file {
        let ca_certs = reqwest::Certificate::from_pem_bundle(&read(file)?).map_err(describe)?;
        builder = builder.tls_certs_only(ca_certs);
    }
    if let (Some(cert), Some(key)) = (cert_file, key_file) {
        let identity_pem = [read(cert)?, read(key)?].concat();
        builder = builder.identity(reqwest::Identity::from_pem(&identity_pem).map_err(describe)?);
    }
    builder.tls_danger_accept_invalid_certs(*insecure_skip_verify).build().map_err(describe)
}
