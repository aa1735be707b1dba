//! Authentication and authorisation of HTTP requests, as set in the web configuration file.
//!
//! *Terms:* a *caller* is a user with a password, a named token or the holder of a JWT. It has *roles*, and may be
//! restricted to some tenants and series.
//!
//! *Invariants:* a node that has never had logins allows every request. Otherwise only the health and readiness paths
//! are open, and what is not granted is denied. A caller restricted to tenants gets no data of other tenants, no access
//! to `/metrics`, the configuration or the cluster status, and changes nothing of the cluster.
//!
//! *Not here:* the file and TLS (`raw`, `file`, `reload`, `tls`), other nodes (`peers::tls`).

mod alt_names;
pub(super) mod caller;
mod claims;
mod client_auth;
mod credentials;
mod entry;
mod file;
mod grants;
mod issuer_keys;
mod issuers;
mod memory;
mod passwords;
mod rate_limit;
mod raw;
mod refusals;
mod refused_changes;
mod reload;
mod remains;
mod restrictions;
pub(super) mod selectors;
mod sign_in;
mod start;
mod tls;
mod tls_section;
mod upgrade;
mod yaml;

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::OnceLock;

use arc_swap::ArcSwap;
use axum::extract::{Request, State};
use axum::http::{Extensions, HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use prometheus_client::metrics::gauge::Gauge;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::reply::{ApiError, ErrorType, ForbiddenReason};
use super::request::{ClientAddress, named_tenant};
#[cfg(any(test, feature = "testkit"))]
pub use alt_names::read_arbitrary_certificate;
pub(super) use caller::{Caller, Role};
pub use file::WebError;
use file::WebFile;
use issuers::TokenError;
use metrolith_config::Config;
use metrolith_model::{Matcher, TenantId};
use passwords::{LoginError, Passwords};
use refusals::{Attempt, Code, Refusals};
use refused_changes::RefusedChanges;
use restrictions::Restrictions;
use sign_in::SignIn;

/// Paths served without authentication, because health probes have no credentials.
const PUBLIC_PATHS: [&str; 6] =
    ["/-/healthy", "/-/ready", "/health", "/ready", "/alertmanager/-/healthy", "/alertmanager/-/ready"];

/// The current web configuration, shared between clones.
#[derive(Clone, Default, metrolith_macros::SendSync)]
pub struct WebConfig(Arc<WebConfigState>);

#[derive(Default)]
struct WebConfigState {
    path: Option<Arc<Path>>,
    key_dir: OnceLock<Box<Path>>,
    /// Set once the restrictions are stored there.
    data_dir: OnceLock<Box<Path>>,
    sign_in: OnceLock<SignIn>,
    current: ArcSwap<WebFile>,
    /// Held from reading the file to applying it, so that an older text cannot replace a newer one. Holds the
    /// restrictions that the data directory has.
    loading: tokio::sync::Mutex<Option<Restrictions>>,
    reload_successful: Gauge,
    passwords: Arc<Passwords>,
    refusals: Refusals,
    refused_changes: RefusedChanges,
}

impl WebConfig {
    /// Resolves once another version of the file is in force.
    pub fn replaced(&self) -> WaitForCancellationFutureOwned {
        self.0.current.load().replaced.clone().cancelled_owned()
    }

    /// From now on, a browser whose token is refused gets a link to `ui.sign_in_url`.
    pub fn offer_sign_in(&self, config: &Config) {
        self.0.sign_in.get_or_init(|| SignIn::of(config));
    }

    pub(super) fn sign_out_url(&self) -> Option<&str> {
        self.0.sign_in.get().map(|sign_in| sign_in.sign_out_url.as_str()).filter(|url| !url.is_empty())
    }

    /// The matchers that decide what some caller may read or write in `tenant`.
    pub(super) fn access_matchers(&self, tenant: &TenantId) -> Vec<Matcher> {
        let file = self.0.current.load();
        let mut matchers = file.grants.matchers(tenant);
        matchers.extend(file.issuers.iter().flat_map(|issuer| issuer.matchers(tenant)));
        matchers
    }

    /// Whether requests must authenticate.
    pub fn requires_authentication(&self) -> bool {
        self.0.current.load().requires_authentication
    }

    /// Whether clients need a login or a certificate.
    pub fn authenticates_clients(&self) -> bool {
        let file = self.0.current.load();
        file.requires_authentication || file.server_tls.as_ref().is_some_and(|tls| tls.requires_certificates)
    }

    /// The TLS acceptor for new connections, if TLS is enabled.
    pub fn tls(&self) -> Option<TlsAcceptor> {
        self.0.current.load().server_tls.as_ref().map(|server_tls| server_tls.acceptor.clone())
    }

    /// Counts and logs a failed TLS handshake, if the client's certificate is the cause.
    pub(super) fn record_handshake_failure(&self, client: IpAddr, error: &std::io::Error) {
        if let Some(reason) = client_auth::refusal(error) {
            self.0.refusals.record(Code::Certificate, &Attempt::to_connect(client), &reason);
        }
    }

    /// Applies the rate limit, and attaches the caller to the request.
    async fn admit(&self, request: &mut Request, attempt: &mut Attempt) -> Result<(), Response> {
        if PUBLIC_PATHS.contains(&request.uri().path()) {
            return Ok(());
        }
        if self.0.current.load().rate_limit.as_ref().is_some_and(|limit| !limit.admit()) {
            let message = "this node gets more requests than rate_limit allows (web configuration file)";
            self.0.refusals.record(Code::RateLimited, attempt, message);
            // On 429, Prometheus drops its samples.
            let is_remote_write = request.headers().contains_key("x-prometheus-remote-write-version");
            let kind = if is_remote_write { ErrorType::Unavailable } else { ErrorType::TooManyRequests };
            return Err(ApiError::new(kind, message).into_response());
        }
        if self.0.current.load().lacks_tls {
            let message = "the web configuration file has lost a part of tls_server_config: the node's log names it";
            return Err(ApiError::new(ErrorType::Unavailable, message).into_response());
        }
        if !self.requires_authentication() {
            return Ok(());
        }
        let caller = match self.holder(request.headers()).await {
            None => self.caller(request.headers(), attempt).await,
            Some(Ok(caller)) => Ok(caller),
            Some(Err(TokenError::NoKeys)) => {
                let message = "this node has not got the keys of the token's issuer yet: its log says why";
                return Err(ApiError::new(ErrorType::Unavailable, message).into_response());
            }
            Some(Err(TokenError::Invalid(reason))) => {
                self.0.refusals.record(Code::Unauthorized, attempt, &reason);
                let challenge = [(header::WWW_AUTHENTICATE, "Bearer error=\"invalid_token\"")];
                let page = self.0.sign_in.get().and_then(|sign_in| sign_in.page(request, &reason));
                let body = page.unwrap_or_else(|| format!("Unauthorized: {reason}\n").into_response());
                return Err((StatusCode::UNAUTHORIZED, challenge, body).into_response());
            }
        };
        match caller {
            Ok(caller) => {
                attempt.caller = Some(caller.name.clone());
                request.extensions_mut().insert(Arc::new(caller));
                Ok(())
            }
            // Not 429, on which Prometheus drops its samples.
            Err(LoginError::Busy) => {
                let message = "too many failed logins with this user name from this address: try again later";
                Err(ApiError::new(ErrorType::Unavailable, message).into_response())
            }
            Err(LoginError::Rejected) => {
                let reason = match (&attempt.caller, request.headers().contains_key(header::AUTHORIZATION)) {
                    (Some(_), _) => "wrong password",
                    (None, true) => "unknown user or token",
                    (None, false) => "no credentials",
                };
                self.0.refusals.record(Code::Unauthorized, attempt, reason);
                let challenge = [(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic"))];
                Err((StatusCode::UNAUTHORIZED, challenge, "Unauthorized\n").into_response())
            }
        }
    }

    fn key_dir(&self) -> Option<&Path> {
        self.0.key_dir.get().map(|dir| &**dir)
    }

    /// Authenticates a request by its JWT, if it has one. A forwarded identity replaces the login of its proxy.
    async fn holder(&self, headers: &HeaderMap) -> Option<Result<Caller, TokenError>> {
        let file = self.0.current.load_full();
        let is_forwarded = file.restrictions.headers.iter().any(|name| headers.contains_key(name));
        let mut verdict = is_forwarded.then(|| Err(TokenError::Invalid("the token is of no known issuer".into())));
        for issuer in &file.issuers {
            if let Some(token) = issuer.token(headers, is_forwarded)
                && !matches!(verdict, Some(Ok(_)))
            {
                verdict = Some(Box::pin(issuer.caller(token, self.key_dir())).await);
            }
        }
        verdict
    }

    /// Authenticates a request by its `Authorization` header. Notes a known user in `attempt`.
    async fn caller(&self, headers: &HeaderMap, attempt: &mut Attempt) -> Result<Caller, LoginError> {
        let authorization = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let (scheme, credentials) = authorization.and_then(|text| text.split_once(' ')).ok_or(LoginError::Rejected)?;
        let mut current = self.0.current.load_full();
        let credentials = credentials.trim();
        let token_name = || current.credentials.token_name(credentials).map(str::to_owned);
        let (mut name, login) = match scheme.to_ascii_lowercase().as_str() {
            "basic" => (None, passwords::parse_basic_auth(credentials)),
            "bearer" => (token_name(), None),
            // Clients of InfluxDB send a token or `user:password`.
            "token" => {
                (token_name(), credentials.split_once(':').map(|(user, password)| (user.into(), password.into())))
            }
            _ => (None, None),
        };
        if name.is_none()
            && let Some((user, password)) = login
        {
            let hash = current.credentials.users.get(&user).cloned();
            attempt.caller = hash.is_some().then(|| user.clone());
            self.0.passwords.verify(attempt.client, &user, password, hash.clone()).await?;
            // The user may have been revoked while the login waited.
            current = self.0.current.load_full();
            name = (current.credentials.users.get(&user) == hash.as_ref()).then_some(user);
        }
        name.map(|name| current.grants.caller(name)).ok_or(LoginError::Rejected)
    }
}

/// Middleware that authenticates the request, passes the [`WebConfig`] to its handler and adds the configured
/// response headers.
pub(super) async fn authenticate(State(web): State<WebConfig>, mut request: Request, next: Next) -> Response {
    request.extensions_mut().insert(web.clone());
    let mut attempt = Attempt::of(&request, request.extensions().get::<ClientAddress>().map(|client| client.0));
    let (mut response, caller) = match web.admit(&mut request, &mut attempt).await {
        Ok(()) => (next.run(request).await, attempt.caller.as_deref()),
        Err(refusal) => (refusal, None),
    };
    web.0.refused_changes.record(&attempt, caller, &response);
    if response.status() == StatusCode::FORBIDDEN {
        let reason = response.extensions().get().map_or("no permission", |ForbiddenReason(reason)| reason);
        web.0.refusals.record(Code::Forbidden, &attempt, reason);
    }
    for (name, value) in &web.0.current.load().headers {
        response.headers_mut().insert(name, value.clone());
    }
    response
}

/// The answer to a request if its caller has selectors for the role that the route needs.
#[derive(Clone)]
pub(super) struct IfRestricted(pub ApiError);

/// From here on, the caller of the request has the tenants and selectors that go with `role`.
async fn require(role: Role, mut request: Request, next: Next) -> Response {
    if let Some(caller) = request.extensions().get::<Arc<Caller>>() {
        // The routes that need a tenant refuse an invalid header.
        let caller =
            match caller.acting_as(role, named_tenant(request.headers(), request.extensions()).unwrap_or_default()) {
                Ok(caller) => caller,
                Err(refusal) => return refusal.into_response(),
            };
        if let Some(IfRestricted(refusal)) =
            request.extensions().get::<IfRestricted>().filter(|_| caller.selectors.is_some())
        {
            return refusal.clone().into_response();
        }
        request.extensions_mut().insert(caller);
    }
    // What needs this role concerns all tenants.
    if role == Role::Admin
        && let Err(refusal) = check_all_tenants(request.extensions())
    {
        return refusal.into_response();
    }
    next.run(request).await
}

pub(super) async fn require_read(request: Request, next: Next) -> Response {
    require(Role::Read, request, next).await
}

pub(super) async fn require_push(request: Request, next: Next) -> Response {
    require(Role::Push, request, next).await
}

/// Requires the read role for GET, HEAD and OPTIONS, and the write role otherwise.
pub(super) async fn require_role_by_method(request: Request, next: Next) -> Response {
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
    require(if is_read { Role::Read } else { Role::Write }, request, next).await
}

pub(super) async fn require_receivers(request: Request, next: Next) -> Response {
    require(Role::Receivers, request, next).await
}

pub(super) async fn require_tenant_admin(request: Request, next: Next) -> Response {
    require(Role::TenantAdmin, request, next).await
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

#[cfg(test)]
mod lost_lines;
#[cfg(test)]
mod tests;
