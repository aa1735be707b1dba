//! Sends a request on pooled connections, follows redirects and reads the response.
//!
//! *Invariants:*
//! - When TLS files change, the pool is replaced, so no new request uses a connection with the old certificates.
//! - Files that are missing or do not fit together, as in the middle of a renewal, leave the last valid ones in use.
//! - A redirect never changes the method, so a success always means that a server got the body.
//!
//! *Not here:* opening connections (`connector`), timeouts and credentials (`http_client`).

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, LOCATION, PROXY_AUTHORIZATION};
use hyper::http::Extensions;
use hyper::{StatusCode, Uri};
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use tokio::sync::Mutex;
use url::{Position, Url};

use super::buffer::Buffer;
use super::connector::{Connector, HasAnswered};
use super::credentials::Credentials;
use super::guard::AddressGuard;
use super::message::{Request, Response};
use super::proxy::Proxies;
use super::tls::{Tls, TlsPems};
use metrolith_config::http::{ProxyConfig, TlsConfig, within};
use metrolith_env::memory::{Memory, Need, Shortage};
use metrolith_model::error::root_cause;

const MAX_REDIRECTS: usize = 10;
/// An HTTP/2 connection outlives the requests that time out on it, so only a ping finds a server that has vanished.
/// This is both the silence before a ping and the time allowed for its answer.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// An idle HTTP/1 connection keeps its buffer, and there is one for each scrape target. Headers must fit into it.
const MAX_BUFFER_BYTES: usize = 32 << 10;

type Pool = Client<Connector, Full<Bytes>>;

/// Which redirects are followed.
#[derive(Clone, Copy)]
pub(super) enum Redirects {
    Never,
    SameOrigin,
    All,
}

pub(super) struct Transport {
    tls: Arc<TlsConfig>,
    proxies: Arc<Proxies>,
    enable_http2: bool,
    redirects: Redirects,
    guard: Option<AddressGuard>,
    current: Mutex<CurrentPool>,
    buffered_bytes: Arc<AtomicUsize>,
    pub(super) memory: Memory,
}

struct CurrentPool {
    pool: Pool,
    tls: Arc<Tls>,
    /// Valid or not, so that each change is loaded or reported once.
    last_read: Result<TlsPems, String>,
}

impl Transport {
    pub(super) fn new(
        tls: &TlsConfig,
        proxy: &ProxyConfig,
        enable_http2: bool,
        redirects: Redirects,
        guard: Option<AddressGuard>,
    ) -> Result<Self, String> {
        if guard.is_some() && proxy.from_environment {
            return Err("proxy_from_environment is not allowed in a tenant's configuration".into());
        }
        let proxies = Arc::new(Proxies::new(proxy, |name| std::env::var(name).ok())?);
        let pems = TlsPems::read(tls).map_err(within("tls_config"))?;
        let loaded = Arc::new(Tls::new(tls, &pems, enable_http2).map_err(within("tls_config"))?);
        let pool = new_pool(&loaded, &proxies, &guard, None);
        let current = Mutex::new(CurrentPool { pool, tls: loaded, last_read: Ok(pems) });
        Ok(Self {
            tls: Arc::new(tls.clone()),
            proxies,
            enable_http2,
            redirects,
            guard,
            current,
            buffered_bytes: Arc::default(),
            memory: Memory::default(),
        })
    }

    pub(super) async fn send(&self, request: &Request, credentials: &Credentials) -> Result<Response, String> {
        Ok(self.read(self.open(request, credentials).await?, request.max_response_bytes, credentials).await)
    }

    /// Returns the response as soon as its head has arrived.
    pub(super) async fn open(
        &self,
        request: &Request,
        credentials: &Credentials,
    ) -> Result<hyper::Response<Incoming>, String> {
        let pool = self.pool(request.unix_socket.as_deref()).await;
        let (mut url, mut has_left_host) = (request.url.clone(), false);
        for _ in 0..=MAX_REDIRECTS {
            // Credentials stay off after a detour, or the other server could choose a path that receives them.
            has_left_host |= !may_get_credentials(&request.url, &url);
            let mut message = self.message(request, &url)?;
            let own_authorization = message.headers_mut().remove(AUTHORIZATION);
            if !has_left_host {
                message.headers_mut().extend(credentials.headers.clone());
                if let Some(value) = own_authorization {
                    message.headers_mut().insert(AUTHORIZATION, value);
                }
            }
            // Set beforehand, because a timeout drops this future.
            request.may_have_arrived.store(true, Ordering::Relaxed);
            let response = self.exchange(&pool, request.unix_socket.as_deref(), message).await.map_err(|error| {
                request.may_have_arrived.store(!error.is_connect(), Ordering::Relaxed);
                root_cause(&error)
            })?;
            let Some(next) = self.redirect(request, &url, &response) else { return Ok(response) };
            url = next;
        }
        Err(format!("stopped after {MAX_REDIRECTS} redirects"))
    }

    /// A server may close an idle connection just as it is reused. RFC 9112, 9.3.1 allows repeating a GET then.
    async fn exchange(
        &self,
        pool: &Pool,
        unix_socket: Option<&Path>,
        message: hyper::Request<Full<Bytes>>,
    ) -> Result<hyper::Response<Incoming>, legacy::Error> {
        let spare = message.method().is_safe().then(|| message.clone());
        let response = match (pool.request(message).await, spare) {
            (Err(error), Some(message)) if is_of_reused_connection(&error) => {
                // The pool's other connections may be just as old.
                let fresh = new_pool(&self.current.lock().await.tls, &self.proxies, &self.guard, unix_socket);
                fresh.request(message).await?
            }
            (response, _) => response?,
        };
        if let Some(HasAnswered(has_answered)) = response.extensions().get() {
            has_answered.store(true, Ordering::Relaxed);
        }
        Ok(response)
    }

    pub(super) async fn read(
        &self,
        response: hyper::Response<Incoming>,
        max_bytes: usize,
        credentials: &Credentials,
    ) -> Response {
        let (head, body) = response.into_parts();
        let body = read_body(body, Buffer::new(&self.buffered_bytes, max_bytes), max_bytes, &self.memory).await;
        let is_too_large = matches!(body, Err(BodyError::TooLarge(_)));
        let lacks_memory = matches!(body, Err(BodyError::NoMemory(_)));
        let body = body.map_err(|error| error.to_string());
        let secrets = credentials.secrets.iter().cloned().chain(self.proxies.secrets()).collect();
        Response { status: head.status, headers: head.headers, body, is_too_large, lacks_memory, secrets }
    }

    fn message(&self, request: &Request, url: &Url) -> Result<hyper::Request<Full<Bytes>>, String> {
        let scheme @ ("http" | "https") = url.scheme() else {
            return Err(format!("expected the scheme http or https, got {:?}", url.scheme()));
        };
        let without_login = format!("{scheme}://{}", &url[Position::BeforeHost..Position::AfterQuery]);
        let uri: Uri = without_login.parse().map_err(|e| format!("invalid URL: {e}"))?;
        let mut message = hyper::Request::new(Full::new(request.body.clone()));
        *message.headers_mut() = request.headers.clone();
        if let Some(proxy) =
            self.proxies.find(&uri).filter(|proxy| request.unix_socket.is_none() && proxy.forwards(&uri))
        {
            message.headers_mut().extend(proxy.authorization.clone().map(|value| (PROXY_AUTHORIZATION, value)));
        }
        (*message.method_mut(), *message.uri_mut()) = (request.method.clone(), uri);
        Ok(message)
    }

    /// The URL at which to repeat the request, if any.
    fn redirect(&self, request: &Request, url: &Url, response: &hyper::Response<Incoming>) -> Option<Url> {
        let may_repeat = match response.status() {
            StatusCode::MOVED_PERMANENTLY | StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT => true,
            // These ask for a GET, often of a login page, whose 200 says nothing about a POST.
            StatusCode::FOUND | StatusCode::SEE_OTHER => request.method.is_safe(),
            _ => false,
        };
        let next = url.join(response.headers().get(LOCATION)?.to_str().ok()?).ok()?;
        let is_allowed = match self.redirects {
            Redirects::Never => false,
            Redirects::SameOrigin => next.origin() == url.origin(),
            Redirects::All => true,
        };
        (may_repeat && is_allowed).then_some(next)
    }

    /// The pool for the current content of the TLS files. A pool tells servers apart by URL, so each request to a Unix
    /// socket gets its own.
    async fn pool(&self, unix_socket: Option<&Path>) -> Pool {
        let mut current = self.current.lock().await;
        if [&self.tls.ca_file, &self.tls.cert_file, &self.tls.key_file].iter().any(|file| file.is_some()) {
            self.reload(&mut current).await;
        }
        if unix_socket.is_some() {
            new_pool(&current.tls, &self.proxies, &self.guard, unix_socket)
        } else {
            current.pool.clone()
        }
    }

    async fn reload(&self, current: &mut CurrentPool) {
        let tls = Arc::clone(&self.tls);
        let read = tokio::task::spawn_blocking(move || TlsPems::read(&tls)).await;
        let read = read.unwrap_or_else(|e| Err(e.to_string()));
        if read != current.last_read {
            match read.as_ref().map_err(String::clone).and_then(|pems| Tls::new(&self.tls, pems, self.enable_http2)) {
                Ok(tls) => {
                    current.tls = Arc::new(tls);
                    current.pool = new_pool(&current.tls, &self.proxies, &self.guard, None);
                }
                Err(error) => tracing::warn!(error, "the files of a tls_config are invalid, keeping the previous ones"),
            }
            current.last_read = read;
        }
    }
}

pub(super) fn may_get_credentials(asked: &Url, next: &Url) -> bool {
    next.host() == asked.host() && (next.scheme() == "https" || asked.scheme() == "http")
}

fn is_of_reused_connection(error: &legacy::Error) -> bool {
    let mut extras = Extensions::new();
    error.connect_info().inspect(|connection| connection.get_extras(&mut extras));
    extras.get().is_some_and(|HasAnswered(has_answered)| has_answered.load(Ordering::Relaxed))
}

fn new_pool(tls: &Arc<Tls>, proxies: &Arc<Proxies>, guard: &Option<AddressGuard>, unix_socket: Option<&Path>) -> Pool {
    Client::builder(TokioExecutor::new())
        .timer(TokioTimer::new())
        .pool_timer(TokioTimer::new())
        .http1_max_buf_size(MAX_BUFFER_BYTES)
        // As Go does, which is all that the servers in some devices were tested with.
        .http1_title_case_headers(true)
        .http1_allow_obsolete_multiline_headers_in_responses(true)
        .http1_allow_spaces_after_header_name_in_responses(true)
        .http2_keep_alive_interval(PING_INTERVAL)
        .http2_keep_alive_timeout(PING_INTERVAL)
        .build(Connector {
            tls: Arc::clone(tls),
            proxies: Arc::clone(proxies),
            guard: guard.clone(),
            unix_socket: unix_socket.map(Arc::from),
        })
}

#[derive(Debug, thiserror::Error)]
enum BodyError {
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
    #[error(transparent)]
    NoMemory(#[from] Shortage),
    #[error("{0}")]
    Failed(String),
}

/// Frames are copied as they arrive, so the connection reuses its buffer.
async fn read_body(
    mut body: Incoming,
    mut buffer: Buffer,
    max_bytes: usize,
    memory: &Memory,
) -> Result<Bytes, BodyError> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|e| BodyError::Failed(format!("read the response: {}", root_cause(&e))))?;
        let Some(data) = frame.data_ref() else { continue };
        if buffer.as_ref().len() + data.len() > max_bytes {
            return Err(BodyError::TooLarge(max_bytes));
        }
        memory.admit(buffer.as_ref().len() + data.len(), Need::Routine)?;
        buffer.push(data).map_err(BodyError::Failed)?;
    }
    Ok(Bytes::from_owner(buffer))
}
