//! Who may ask this node for what, where a web configuration file says that not everybody may.
//!
//! *Terms:* a *caller* is a user with a password or a named token. Its *roles* are to read, to write and to administer; it may be limited to
//! some tenants.
//!
//! *Invariants:* without users and tokens everybody may do everything. With them only the paths for probes are open. A caller that is
//! limited to tenants gets no answer about other tenants, nor about the node as a whole.
//!
//! *Not here:* the file and TLS (`file`, `keys`), other nodes (`peers::tls`).

mod file;
mod keys;
mod passwords;

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tokio_rustls::TlsAcceptor;

use super::reply::{ApiError, ErrorType};
use crate::model::TenantId;
pub use file::{Role, WebError};
use file::{WebFile, read};
use passwords::Passwords;

/// How often the files are looked at.
const LOOK_AGAIN: Duration = Duration::from_secs(5);

/// Paths that answer without a login: probes have none.
const OPEN: [&str; 3] = ["/-/healthy", "/-/ready", "/ready"];

/// A user or a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// Its name.
    pub name: String,
    /// What it may do.
    pub roles: Vec<Role>,
    /// Whose samples it may read and write; empty: all tenants'.
    pub tenants: Vec<TenantId>,
}

/// The web configuration file; clones share what it says now.
#[derive(Clone, Default)]
pub struct WebConfig(Arc<Shared>);

#[derive(Default)]
struct Shared {
    path: Option<Box<Path>>,
    now: ArcSwap<WebFile>,
    passwords: Passwords,
}

impl WebConfig {
    /// Reads the file; an empty path is none.
    pub fn open(path: &str) -> Result<Self, WebError> {
        if path.is_empty() {
            return Ok(Self::default());
        }
        let path: Box<Path> = Path::new(path).into();
        let now = ArcSwap::from_pointee(read(&path)?);
        Ok(Self(Arc::new(Shared { path: Some(path), now, passwords: Passwords::default() })))
    }

    /// Takes up new files, as Prometheus does; does not end.
    pub async fn watch(self) -> Infallible {
        let Some(path) = self.0.path.clone() else { return std::future::pending().await };
        let mut before = None;
        loop {
            tokio::time::sleep(LOOK_AGAIN).await;
            let path = path.clone();
            let Ok(found) = tokio::task::spawn_blocking(move || read(&path)).await else { continue };
            match found {
                Ok(found) if found != **self.0.now.load() => {
                    tracing::info!("the web configuration file has changed and is in force");
                    self.0.now.store(Arc::new(found));
                    before = None;
                }
                Ok(_) => before = None,
                Err(e) if before.as_ref() != Some(&e) => {
                    tracing::error!(error = %e, "the web configuration file is wrong, the one before stays in force");
                    before = Some(e);
                }
                Err(_) => {}
            }
        }
    }

    /// Whether callers have to say who they are.
    pub fn needs_login(&self) -> bool {
        self.0.now.load().needs_login()
    }

    /// What connections from now on are secured with.
    pub fn tls(&self) -> Option<TlsAcceptor> {
        self.0.now.load().keys.as_ref().map(|keys| keys.acceptor.clone())
    }

    /// Who asks.
    async fn caller(&self, headers: &HeaderMap) -> Option<Caller> {
        let now = self.0.now.load_full();
        let said = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
        let (scheme, rest) = said.split_once(' ')?;
        let name = match scheme.to_ascii_lowercase().as_str() {
            "basic" => {
                let (name, password) = passwords::basic(rest)?;
                let hash = now.basic_auth_users.get(&name).cloned();
                self.0.passwords.are_right(&name, password, hash).await.then_some(name)?
            }
            "bearer" => now.token_name(rest.trim())?.to_owned(),
            _ => return None,
        };
        Some(now.caller(name))
    }
}

/// Lets a request in whose caller is known, and adds the headers that the file names to the answer.
pub async fn admit(State(web): State<WebConfig>, mut request: Request, next: Next) -> Response {
    let mut response = if web.needs_login() && !OPEN.contains(&request.uri().path()) {
        match web.caller(request.headers()).await {
            Some(caller) => {
                request.extensions_mut().insert(Arc::new(caller));
                next.run(request).await
            }
            None => {
                let challenge = HeaderValue::from_static("Basic");
                (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, challenge)], "Unauthorized\n").into_response()
            }
        }
    } else {
        next.run(request).await
    };
    for (name, value) in &web.0.now.load().headers {
        response.headers_mut().insert(name, value.clone());
    }
    response
}

async fn require(role: Role, request: Request, next: Next) -> Response {
    match request.extensions().get::<Arc<Caller>>() {
        Some(caller) if !caller.roles.contains(&role) => {
            let what = format!("{:?} has no role {:?} (web configuration file)", caller.name, role.as_str());
            ApiError::new(ErrorType::Forbidden, what).into_response()
        }
        _ => next.run(request).await,
    }
}

/// For routes that read.
pub async fn reads(request: Request, next: Next) -> Response {
    require(Role::Read, request, next).await
}

/// For routes that write.
pub async fn writes(request: Request, next: Next) -> Response {
    require(Role::Write, request, next).await
}

/// For routes that read what they are asked for by GET, and change it otherwise.
pub async fn reads_or_writes(request: Request, next: Next) -> Response {
    let reads = matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
    require(if reads { Role::Read } else { Role::Write }, request, next).await
}

/// For routes of operators.
pub async fn administers(request: Request, next: Next) -> Response {
    require(Role::Admin, request, next).await
}

/// For routes about the whole node.
pub async fn sees_all(request: Request, next: Next) -> Response {
    match request.extensions().get::<Arc<Caller>>() {
        Some(caller) if !caller.tenants.is_empty() => {
            let what = format!("{:?} may only ask about its tenants (web configuration file)", caller.name);
            ApiError::new(ErrorType::Forbidden, what).into_response()
        }
        _ => next.run(request).await,
    }
}

impl Caller {
    /// The tenant of a request that names `tenant`, or none.
    pub fn tenant(&self, tenant: Option<TenantId>) -> Result<TenantId, ApiError> {
        match (&self.tenants[..], tenant) {
            ([], tenant) => Ok(tenant.unwrap_or_else(TenantId::anonymous)),
            ([only], None) => Ok(only.clone()),
            (known, tenant) => {
                let tenant = tenant.unwrap_or_else(TenantId::anonymous);
                let what = || format!("{:?} may not ask as tenant {tenant} (web configuration file)", self.name);
                let is_known = known.contains(&tenant);
                if is_known { Ok(tenant) } else { Err(ApiError::new(ErrorType::Forbidden, what())) }
            }
        }
    }
}
