//! The HTTP server: accepts connections up to a limit, serves their requests, and closes idle or stalled ones.
//!
//! *Terms:*
//! - *head*: the request line and headers (unrelated to a shard's head).
//! - *crowded*: at least half of the allowed connections are open.
//!
//! *Flow:*
//! 1. Accept a connection, or respond with 503 at the limit.
//! 2. Complete the TLS handshake, if configured.
//! 3. Serve requests with hyper, and check the connection's timeouts periodically.
//!
//! *Invariants:* the connection limit leaves file descriptors for the log, the cache and other nodes: a quarter of the
//! process's limit or [`RESERVED_DESCRIPTORS`], whichever is more, but at most half. If descriptors run out, the server
//! logs a warning and keeps accepting.
//!
//! *Not here:* routes (`api::http::router`), how long a query may take (`query`).

mod activity;
mod framing;
pub(super) mod grpc;
mod request_body;
mod stream;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use futures::FutureExt;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::task::TaskTracker;
use tower::ServiceExt;

use super::access::{WebConfig, authenticate};
use super::prefix::with_prefix;
use super::request::{ClientAddress, ExtractedQuery};
use activity::ConnectionActivity;
use metrolith_env::descriptors;
use metrolith_env::machine::Machine;
use request_body::RequestBody;
use stream::{CutQueries, HttpStream};

/// File descriptors that HTTP connections leave free, unless the limit is low. The disk cache alone has 256 files.
const RESERVED_DESCRIPTORS: u64 = 512;
/// Fraction of the connection limit, as numerator and denominator, from which the server is crowded and closes idle
/// connections sooner.
const CROWDED_SHARE: (usize, usize) = (1, 2);
/// How often a connection's timeouts are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum interval between warnings about rejected or failed connections.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Response sent at the connection limit.
const TOO_MANY_CONNECTIONS: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 5\r\nConnection: close\r\n\
    Content-Type: text/plain\r\nContent-Length: 26\r\n\r\ntoo many open connections\n";

/// Response to plain HTTP on a TLS port, worded as in Go's server.
const PLAIN_HTTP_RESPONSE: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves `routes` on `listener` with the TLS and authentication of `web`. After `stop`, waits for requests in flight.
pub async fn serve(
    listener: TcpListener,
    routes: Router,
    web: WebConfig,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    serve_with_prefix(listener, routes, web, Vec::new(), stop).await
}

/// Like [`serve`], and also serves the routes below each of `prefixes`, which are URLs or paths.
pub async fn serve_with_prefix(
    listener: TcpListener,
    routes: Router,
    web: WebConfig,
    prefixes: Vec<String>,
    stop: impl Future<Output = ()>,
) -> io::Result<()> {
    let max_open = usize::try_from(max_connections(descriptors::limit())).unwrap_or(usize::MAX);
    accept_connections(listener, Server::new(routes, web, &prefixes, max_open), stop).await;
    Ok(())
}

async fn accept_connections(listener: TcpListener, server: Arc<Server>, stop: impl Future<Output = ()>) {
    let (shutdown_sender, shutdown) = watch::channel(false);
    let connections = TaskTracker::new();
    let mut warnings = ThrottledWarning::every(LOG_INTERVAL);
    let mut stop = pin!(stop.fuse());
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut stop => break,
        };
        match accepted {
            Ok((socket, _)) if server.open.load(Ordering::Relaxed) >= server.max_open => {
                let (open, files) = (server.max_open, descriptors::limit());
                warnings.log(|| format!("refused a connection: {open} are open, file limit is {files}"));
                refuse(socket);
            }
            Ok((socket, client)) => server.spawn(&connections, socket, ClientAddress(client.ip()), shutdown.clone()),
            // The client has already disconnected.
            Err(e) if matches!(e.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) => {}
            Err(e) => {
                warnings.log(|| format!("cannot accept connections, trying again: {e}"));
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
            }
        }
    }
    drop(listener);
    // Sending fails only if no connection is left.
    let _ = shutdown_sender.send(true);
    connections.close();
    connections.wait().await;
}

/// Like [`serve`], on a simulated machine, which passes requests without connections.
pub async fn serve_on_machine(
    machine: &'static dyn Machine,
    address: SocketAddr,
    routes: Router,
    web: WebConfig,
    stop: impl Future,
) -> io::Result<()> {
    let routes: Router = authenticated(routes, web).layer(axum::Extension(ClientAddress(address.ip()))).with_state(());
    futures::future::select(machine.serve(address, routes), pin!(stop)).await;
    Ok(())
}

fn authenticated(routes: Router, web: WebConfig) -> Router {
    routes.layer(from_fn_with_state(web, authenticate))
}

fn max_connections(descriptors: u64) -> u64 {
    descriptors - (descriptors / 4).max(RESERVED_DESCRIPTORS).min(descriptors / 2)
}

/// Rate-limits a recurring warning.
struct ThrottledWarning {
    interval: Duration,
    last: Option<tokio::time::Instant>,
}

impl ThrottledWarning {
    fn every(interval: Duration) -> Self {
        Self { interval, last: None }
    }

    fn log(&mut self, text: impl FnOnce() -> String) {
        if self.last.is_none_or(|last| last.elapsed() >= self.interval) {
            self.last = Some(tokio::time::Instant::now());
            tracing::warn!("{}", text());
        }
    }
}

/// Performs the TLS handshake. A client that sends plain HTTP gets an error response.
async fn tls_handshake(tls: TlsAcceptor, mut socket: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let mut first = [0];
    socket.peek(&mut first).await?;
    if first[0].is_ascii_uppercase() {
        socket.write_all(PLAIN_HTTP_RESPONSE).await?;
        socket.shutdown().await?;
        return Err(io::Error::other("the client sent plain HTTP"));
    }
    tls.accept(socket).await
}

fn refuse(socket: TcpStream) {
    // Best effort: the response fits in a new socket's send buffer, and the client may already be gone.
    // Tokio would put the write off once this task has used up its turn, as it does in a burst.
    let _ = socket.into_std().and_then(|mut socket| io::Write::write_all(&mut socket, TOO_MANY_CONNECTIONS));
}

/// One type for both kinds of connection, because hyper compiles its server once per type.
type Socket = Either<TcpStream, Box<TlsStream<TcpStream>>>;

struct Server {
    routes: Router,
    web: WebConfig,
    max_open: usize,
    open: AtomicUsize,
    /// Bytes of incomplete request heads across all connections.
    buffered: Arc<AtomicUsize>,
}

// `new` and `spawn` are plain functions, so that the generic `serve` does not make its caller compile hyper.
impl Server {
    fn new(routes: Router, web: WebConfig, prefixes: &[String], max_open: usize) -> Arc<Self> {
        // Without `with_state`, axum builds the layers of a handler anew for every request.
        let routes = with_prefix(authenticated(routes, web.clone()).with_state(()), prefixes);
        Arc::new(Self { routes, web, max_open, open: AtomicUsize::new(0), buffered: Arc::default() })
    }

    fn spawn(
        self: &Arc<Self>,
        tasks: &TaskTracker,
        socket: TcpStream,
        client: ClientAddress,
        shutdown: watch::Receiver<bool>,
    ) {
        // A busy node accepts many connections before their tasks start, so they count from here.
        let open = ConnectionGuard::acquire(self);
        tasks.spawn(async move { open.0.connection(socket, client, shutdown).await });
    }

    async fn connection(&self, socket: TcpStream, client: ClientAddress, shutdown: watch::Receiver<bool>) {
        // Responses are written in full, so Nagle's algorithm would only delay them.
        let _ = socket.set_nodelay(true);
        let Some(tls) = self.web.tls() else {
            return self.serve_requests(Either::Left(socket), client, shutdown).await;
        };
        match tokio::time::timeout(HANDSHAKE_TIMEOUT, tls_handshake(tls, socket)).await {
            Ok(Ok(socket)) => self.serve_requests(Either::Right(Box::new(socket)), client, shutdown).await,
            Ok(Err(e)) => {
                tracing::debug!(error = %e, "TLS handshake failed");
                self.web.record_handshake_failure(client.0, &e);
            }
            Err(_) => tracing::debug!("TLS handshake timed out"),
        }
    }

    async fn serve_requests(&self, socket: Socket, client: ClientAddress, mut shutdown: watch::Receiver<bool>) {
        let (activity, queries) = (Arc::new(ConnectionActivity::new()), CutQueries::default());
        let stream = HttpStream::new(socket, Arc::clone(&queries), Arc::clone(&activity), Arc::clone(&self.buffered));
        let dispatcher = RequestDispatcher {
            routes: self.routes.clone(),
            client,
            activity: Arc::clone(&activity),
            queries,
            number: AtomicU64::new(0),
        };
        let service = hyper::service::service_fn(move |request| dispatcher.dispatch(request));
        let builder = Builder::new(TokioExecutor::new());
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut is_closing = false;
        loop {
            tokio::select! {
                result = connection.as_mut() => {
                    if let Err(e) = result {
                        tracing::debug!(error = %e, "an HTTP connection ended early");
                    }
                    return;
                }
                // The sender lives as long as connections do.
                _ = shutdown.wait_for(|shutdown| *shutdown), if !is_closing => {
                    is_closing = true;
                    connection.as_mut().graceful_shutdown();
                }
                _ = checks.tick() => {
                    let crowded = self.open.load(Ordering::Relaxed) * CROWDED_SHARE.1 >= self.max_open * CROWDED_SHARE.0;
                    if let Some(reason) = activity.close_reason(crowded) {
                        tracing::debug!(reason, "closed an HTTP connection");
                        return;
                    }
                }
            }
        }
    }
}

/// Counts a connection as open until dropped.
struct ConnectionGuard(Arc<Server>);

impl ConnectionGuard {
    fn acquire(server: &Arc<Server>) -> Self {
        server.open.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(server))
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Dispatches the requests of one connection.
struct RequestDispatcher {
    routes: Router,
    client: ClientAddress,
    activity: Arc<ConnectionActivity>,
    /// The query strings that were cut out of this connection's request lines; see `ExtractedQuery`.
    queries: CutQueries,
    /// Number of the next request on this connection, which matches a request with its entry in `queries`.
    number: AtomicU64,
}

impl RequestDispatcher {
    fn dispatch(&self, request: hyper::Request<Incoming>) -> impl Future<Output = Result<Response, !>> + Send + use<> {
        let (head, body) = request.into_parts();
        let body = Body::new(RequestBody::new(&head.headers, body));
        let mut request = Request::from_parts(head, body);
        request.extensions_mut().insert(self.client);
        let number = self.number.fetch_add(1, Ordering::Relaxed);
        if let Some(cut) = self.queries.lock().pop_front_if(|cut| cut.request == number) {
            request.extensions_mut().insert(ExtractedQuery(cut.query.into()));
        }
        let guard = RequestGuard::begin(&self.activity);
        let routes = self.routes.clone();
        async move {
            let is_grpc = grpc::is_grpc(request.headers());
            let mut response = routes.oneshot(request).await.unwrap_or_else(|never| match never {});
            if is_grpc && !response.status().is_success() {
                response = Box::pin(grpc::error_response(response)).await;
            }
            Ok(response.map(|body| Body::new(ResponseBody { body, _guard: guard })))
        }
    }
}

/// Counts a request as in flight until dropped.
struct RequestGuard(Arc<ConnectionActivity>);

impl RequestGuard {
    fn begin(activity: &Arc<ConnectionActivity>) -> Self {
        activity.begin();
        Self(Arc::clone(activity))
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// A response body that keeps its request in flight until it is sent or dropped.
struct ResponseBody {
    body: Body,
    _guard: RequestGuard,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn each_connection_of_a_burst_beyond_the_limit_gets_a_503() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let (listener, mut clients) = (socket.listen(1024).unwrap(), Vec::new());
        // All wait before the server's first turn, and are more than Tokio lets a task handle in one.
        for _ in 0..200 {
            clients.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        }
        let server = Server::new(Router::new(), WebConfig::default(), &[], 2);
        tokio::spawn(accept_connections(listener, Arc::clone(&server), std::future::pending()));
        for client in clients[2..].iter_mut().rev() {
            let mut response = Vec::new();
            client.read_to_end(&mut response).await.unwrap();
            assert_eq!(response, TOO_MANY_CONNECTIONS);
            assert_eq!(server.open.load(Ordering::Relaxed), 2);
        }
    }
}
