//! Extracts the tenant of a request from `X-Scope-OrgID` and the header that `tenant_header` names.
//!
//! A request has several values if a proxy adds its header to the client's, or joins the two with a comma.
//!
//! *Invariants:* a header that is present must be valid; only its absence means `anonymous`. Multiple values must be
//! equal, or the request is rejected, because the server cannot tell which value to trust.
//!
//! A caller restricted to some tenants must use one of them, see `access`.
//!
//! *Not here:* tenant limits (`ingest::limits::admit`).

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Request};
use axum::http::HeaderName;
use axum::http::request::Parts;
use parking_lot::Mutex;

use super::access::Caller;
use super::reply::{ApiError, ErrorType};
use super::server::{ClientAddress, ThrottledWarning};
use crate::model::TenantId;

/// The header that names the tenant.
pub(super) const TENANT_HEADER: &str = "x-scope-orgid";

const THANOS_HEADER: HeaderName = HeaderName::from_static("thanos-tenant");
/// Minimum interval between warnings about an ignored [`THANOS_HEADER`].
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// Returns middleware that copies the header `second`, unless that is empty, to [`TENANT_HEADER`], so that the same
/// checks apply to both.
pub(super) fn merge_headers(second: &str) -> impl Fn(Request) -> Request + Clone + use<> {
    let second = second.parse::<HeaderName>().ok();
    let warning = Arc::new(Mutex::new(ThrottledWarning::every(WARNING_INTERVAL)));
    move |mut request| {
        let client = request.extensions().get::<ClientAddress>().copied();
        let headers = request.headers_mut();
        let values: Vec<_> = second.iter().flat_map(|name| headers.get_all(name)).cloned().collect();
        for value in values {
            headers.append(TENANT_HEADER, value);
        }
        if let Some(tenant) = headers.get(THANOS_HEADER)
            && headers.get_all(TENANT_HEADER).iter().all(|used| used != tenant)
        {
            warning.lock().log(|| {
                let client = client.map_or_else(|| "a client".to_owned(), |client| client.0.to_string());
                format!("ignored the header THANOS-TENANT of {client}: set tenant_header to keep its tenants apart")
            });
        }
        request
    }
}

/// The tenant of a request.
pub(super) struct Tenant(pub TenantId);

impl<S: Send + Sync> FromRequestParts<S> for Tenant {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        let invalid = |message: String| ApiError::new(ErrorType::BadData, format!("X-Scope-OrgID: {message}"));
        let mut tenant: Option<TenantId> = None;
        for header in parts.headers.get_all(TENANT_HEADER) {
            let text = header.to_str().map_err(|_| invalid("not valid ASCII".to_owned()))?;
            for name in text.split(',') {
                let id = TenantId::new(name.trim()).map_err(invalid)?;
                if let Some(other) = tenant.replace(id.clone()).filter(|other| *other != id) {
                    let message = format!(
                        "two tenants are named, {other} and {id}. A proxy in front must replace the client's header, not add \
                         to it"
                    );
                    return Err(invalid(message));
                }
            }
        }
        match parts.extensions.get::<Arc<Caller>>() {
            Some(caller) => caller.tenant(tenant).map(Self),
            None => Ok(Self(tenant.unwrap_or_else(TenantId::anonymous))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn tenant_of(values: &[&str]) -> Result<String, String> {
        let request = values.iter().fold(Request::builder(), |request, value| request.header("X-Scope-OrgID", *value));
        let (mut parts, ()) = request.body(()).unwrap().into_parts();
        let tenant = Tenant::from_request_parts(&mut parts, &()).await;
        tenant.map(|Tenant(id)| id.to_string()).map_err(|e| e.message)
    }

    #[tokio::test]
    async fn repeated_tenant_headers_must_agree() {
        for (values, tenant) in
            [(&[][..], "anonymous"), (&["a"], "a"), (&["a", "a"], "a"), (&["a, a"], "a"), (&["a,a", "a"], "a")]
        {
            assert_eq!(tenant_of(values).await.as_deref(), Ok(tenant), "{values:?}");
        }
        for values in
            [&["victim", "customer"][..], &["victim,customer"], &["victim, customer"], &["victim", "victim,customer"]]
        {
            let message = tenant_of(values).await.unwrap_err();
            assert!(message.starts_with("X-Scope-OrgID: two tenants are named, victim and customer."), "{message}");
        }
        for values in [&[""][..], &["a", ""], &["a,"], &["a|b"], &["a", "\u{e9}"]] {
            assert!(tenant_of(values).await.is_err(), "{values:?}");
        }
    }
}
