//! Authentication and authorisation of HTTP requests, as set in the web configuration file.
//!
//! *Terms:* a *caller* is a user with a password or a named token. Its *roles* are read, write and admin; it may be
//! restricted to some tenants.
//!
//! *Invariants:* without users or tokens, every request is allowed. With them, only the health and readiness paths are
//! open. A caller restricted to tenants gets no data of other tenants, and no access to `/metrics`, the configuration
//! or the cluster status.
//!
//! *Not here:* the file and TLS (`file`, `tls`), other nodes (`peers::tls`).

mod file;
mod passwords;
mod tls;

use std::convert::Infallible;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::extract::{Request, State};
use axum::http::{Extensions, HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tokio_rustls::TlsAcceptor;

use super::reply::{ApiError, ErrorType};
use super::server::ClientAddress;
use crate::env::work::run_blocking;
use crate::model::TenantId;
pub(super) use file::Role;
pub use file::WebError;
use file::{WebFile, read};
use passwords::{LoginError, Passwords};

/// How often the web configuration file and its certificates are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// Paths served without authentication, because health probes have no credentials.
const PUBLIC_PATHS: [&str; 4] = ["/-/healthy", "/-/ready", "/health", "/ready"];

/// A user or a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Caller {
    pub name: String,
    pub roles: Vec<Role>,
    /// Tenants the caller may access; empty means all.
    pub tenants: Vec<TenantId>,
}

/// The current web configuration, shared between clones.
#[derive(Clone, Default)]
pub struct WebConfig(Arc<WebConfigState>);

#[derive(Default)]
struct WebConfigState {
    path: Option<Box<Path>>,
    current: ArcSwap<WebFile>,
    passwords: Arc<Passwords>,
}

/// Warns if `client_ca_file` has no effect. Prometheus rejects such a file, but earlier Metrolith releases accepted it.
fn warn_of_ignored_client_ca(file: &WebFile) {
    if file.server_tls.as_ref().is_some_and(|server_tls| server_tls.ignores_client_ca) {
        tracing::warn!(
            "tls_server_config.client_ca_file has no effect, and clients without a certificate are accepted: \
             set client_auth_type to RequireAndVerifyClientCert"
        );
    }
}

impl WebConfig {
    /// Reads the file. An empty path gives the default configuration.
    pub fn open(path: &str) -> Result<Self, WebError> {
        if path.is_empty() {
            return Ok(Self::default());
        }
        let path: Box<Path> = Path::new(path).into();
        let current = ArcSwap::from_pointee(read(&path)?);
        warn_of_ignored_client_ca(&current.load());
        Ok(Self(Arc::new(WebConfigState { path: Some(path), current, passwords: Arc::default() })))
    }

    /// Reloads the files when they change, as Prometheus does. Never returns.
    pub async fn watch(self) -> Infallible {
        let Some(path) = self.0.path.clone() else { return std::future::pending().await };
        let mut last_error = None;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let path = path.clone();
            let Ok(reloaded) = run_blocking(move || read(&path)).await else { continue };
            match reloaded.map_err(|e| e.to_string()).and_then(|reloaded| self.reject_if_emptied(reloaded)) {
                Ok(reloaded) if reloaded != **self.0.current.load() => {
                    tracing::info!("reloaded the web configuration file");
                    warn_of_ignored_client_ca(&reloaded);
                    self.0.current.store(Arc::new(reloaded));
                    last_error = None;
                }
                Ok(_) => last_error = None,
                Err(e) if last_error.as_ref() != Some(&e) => {
                    tracing::error!(error = %e, "invalid web configuration file, keeping the previous configuration");
                    last_error = Some(e);
                }
                Err(_) => {}
            }
        }
    }

    /// Rejects a file without users, tokens, TLS or headers while authentication or TLS is on. A file that is being
    /// rewritten can be empty for a moment.
    fn reject_if_emptied(&self, reloaded: WebFile) -> Result<WebFile, String> {
        let is_unprotected = |file: &WebFile| !file.requires_authentication() && file.server_tls.is_none();
        if is_unprotected(&reloaded) && reloaded.headers.is_empty() && !is_unprotected(&self.0.current.load()) {
            return Err("the file is empty: restart the node to turn off authentication and TLS".to_owned());
        }
        Ok(reloaded)
    }

    /// Whether requests must authenticate.
    pub fn requires_authentication(&self) -> bool {
        self.0.current.load().requires_authentication()
    }

    /// The TLS acceptor for new connections, if TLS is enabled.
    pub fn tls(&self) -> Option<TlsAcceptor> {
        self.0.current.load().server_tls.as_ref().map(|server_tls| server_tls.acceptor.clone())
    }

    /// Authenticates a request by its `Authorization` header.
    async fn caller(&self, headers: &HeaderMap, client: Option<IpAddr>) -> Result<Caller, LoginError> {
        let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let (scheme, credentials) = authorization.and_then(|text| text.split_once(' ')).ok_or(LoginError::Rejected)?;
        let mut current = self.0.current.load_full();
        let name = match scheme.to_ascii_lowercase().as_str() {
            "basic" => {
                let (name, password) = passwords::parse_basic_auth(credentials).ok_or(LoginError::Rejected)?;
                let hash = current.basic_auth_users.get(&name).cloned();
                self.0.passwords.verify(client, &name, password, hash.clone()).await?;
                // The user may have been revoked while the login waited.
                current = self.0.current.load_full();
                (current.basic_auth_users.get(&name) == hash.as_ref()).then_some(name)
            }
            "bearer" => current.token_name(credentials.trim()).map(str::to_owned),
            _ => None,
        };
        name.map(|name| current.caller(name)).ok_or(LoginError::Rejected)
    }
}

/// Middleware that authenticates the request and adds the configured response headers.
pub(super) async fn authenticate(State(web): State<WebConfig>, mut request: Request, next: Next) -> Response {
    let mut response = if web.requires_authentication() && !PUBLIC_PATHS.contains(&request.uri().path()) {
        let client = request.extensions().get::<ClientAddress>().map(|client| client.0);
        match web.caller(request.headers(), client).await {
            Ok(caller) => {
                request.extensions_mut().insert(Arc::new(caller));
                next.run(request).await
            }
            // Not 429, on which Prometheus drops its samples.
            Err(LoginError::Busy) => {
                let message = "too many failed logins with this user name from this address: try again later";
                ApiError::new(ErrorType::Unavailable, message).into_response()
            }
            Err(LoginError::Rejected) => {
                let challenge = HeaderValue::from_static("Basic");
                (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, challenge)], "Unauthorized\n").into_response()
            }
        }
    } else {
        next.run(request).await
    };
    for (name, value) in &web.0.current.load().headers {
        response.headers_mut().insert(name, value.clone());
    }
    response
}

async fn require(role: Role, request: Request, next: Next) -> Response {
    match request.extensions().get::<Arc<Caller>>() {
        Some(caller) if !caller.roles.contains(&role) => {
            let message = format!("{:?} has no role {:?} (web configuration file)", caller.name, role.as_str());
            ApiError::new(ErrorType::Forbidden, message).into_response()
        }
        _ => next.run(request).await,
    }
}

pub(super) async fn require_read(request: Request, next: Next) -> Response {
    require(Role::Read, request, next).await
}

pub(super) async fn require_write(request: Request, next: Next) -> Response {
    require(Role::Write, request, next).await
}

/// Requires the read role for GET, HEAD and OPTIONS, and the write role otherwise.
pub(super) async fn require_role_by_method(request: Request, next: Next) -> Response {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
    require(if is_read { Role::Read } else { Role::Write }, request, next).await
}

pub(super) async fn require_admin(request: Request, next: Next) -> Response {
    require(Role::Admin, request, next).await
}

/// Rejects callers restricted to tenants, for routes that expose node-wide data.
pub(super) async fn require_all_tenants(request: Request, next: Next) -> Response {
    match check_all_tenants(request.extensions()) {
        Ok(()) => next.run(request).await,
        Err(e) => e.into_response(),
    }
}

/// Fails if the caller of a request is restricted to tenants.
pub(super) fn check_all_tenants(request: &Extensions) -> Result<(), ApiError> {
    match request.get::<Arc<Caller>>() {
        Some(caller) if !caller.tenants.is_empty() => {
            let message = format!("{:?} may only access its own tenants (web configuration file)", caller.name);
            Err(ApiError::new(ErrorType::Forbidden, message))
        }
        _ => Ok(()),
    }
}

impl Caller {
    /// Resolves and authorises the tenant of a request; `tenant` is the one in its header, if any.
    pub(super) fn tenant(&self, tenant: Option<TenantId>) -> Result<TenantId, ApiError> {
        match (&self.tenants[..], tenant) {
            ([], tenant) => Ok(tenant.unwrap_or_else(TenantId::anonymous)),
            ([only], None) => Ok(only.clone()),
            (allowed, tenant) => {
                let tenant = tenant.unwrap_or_else(TenantId::anonymous);
                let message = || {
                    format!(
                        "{:?} may not access tenant {tenant} (web configuration file): check X-Scope-OrgID",
                        self.name
                    )
                };
                let is_allowed = allowed.contains(&tenant);
                if is_allowed { Ok(tenant) } else { Err(ApiError::new(ErrorType::Forbidden, message())) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emptied_file_does_not_turn_authentication_off() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let empty = read(file.path()).unwrap();
        std::fs::write(&file, format!("bearer_tokens: {{a: {}}}", "a".repeat(64))).unwrap();
        let web = WebConfig::open(file.path().to_str().unwrap()).unwrap();
        assert!(web.reject_if_emptied(empty).is_err());
        assert!(web.reject_if_emptied(read(file.path()).unwrap()).is_ok());
    }
}
