//! The shared bucket: a real S3 server (`s3s-fs`) with fault injection.
//!
//! *Invariants:*
//! - Exactly one of several conditional creates of a key succeeds. `s3s-fs` does not check and write atomically, so
//!   this module serialises the changes to each key.
//! - A request that returns an error may still have taken effect.
//! - The server runs on its own thread, so it does not slow down the rest of the run.
//!
//! *Not here:* when faults are injected (`faults`).

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{self, Poll};
use std::time::Duration;

use anyhow::{Context, Result};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use s3s::Body;
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

const NAME: &str = "metrics";
/// Serves as both access key and secret key.
const KEY: &str = "chaos";
/// Latency added to each response of a slow bucket.
const SLOW_DELAY: Duration = Duration::from_millis(2_500);
/// The pause between two bytes of a throttled read.
const TRICKLE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BucketFault {
    /// Connections are closed as soon as they are opened or used.
    Unavailable,
    /// Every response is delayed by [`SLOW_DELAY`].
    Slow,
    /// Requests cycle through: reject with 503; execute but return 500; execute but close the connection; succeed.
    Failing,
}

/// A handle to the bucket; clones share it.
#[derive(Debug, Clone)]
pub struct Bucket {
    address: SocketAddr,
    state: Arc<FaultState>,
}

#[derive(Debug, Default)]
struct FaultState {
    fault: Mutex<Option<BucketFault>>,
    /// Number of requests and connections affected by the current fault.
    hit: AtomicU64,
    /// The tenant whose data files are sent byte by byte.
    throttled: watch::Sender<Option<&'static str>>,
}

/// The error that closes a connection without a response.
#[derive(Debug)]
struct ConnectionLost;

impl std::fmt::Display for ConnectionLost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the connection is lost")
    }
}

impl std::error::Error for ConnectionLost {}

/// A body that is fed through a channel.
struct Chunks(mpsc::Receiver<Bytes>);

impl hyper::body::Body for Chunks {
    type Data = Bytes;
    type Error = ConnectionLost;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, ConnectionLost>>> {
        self.0.poll_recv(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}

type Locks = Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>;

/// The request handler, cloned for each connection.
#[derive(Clone)]
struct Server {
    objects: S3Service,
    /// One write lock per object key.
    keys: Arc<Locks>,
    state: Arc<FaultState>,
}

impl Bucket {
    /// Starts the server on `host`, storing objects under `dir`. It runs until this process exits.
    pub fn start(host: &str, dir: &Path) -> Result<Self> {
        std::fs::create_dir_all(dir.join(NAME))?;
        let objects = s3s_fs::FileSystem::new(dir).map_err(|e| anyhow::anyhow!("opening the bucket: {e:?}"))?;
        let mut builder = S3ServiceBuilder::new(objects);
        builder.set_auth(SimpleAuth::from_single(KEY, KEY));
        let listener = std::net::TcpListener::bind((host, 0)).context("listening for the bucket")?;
        listener.set_nonblocking(true)?;
        let bucket = Self { address: listener.local_addr()?, state: Arc::default() };
        let server = Server { objects: builder.build(), keys: Arc::default(), state: Arc::clone(&bucket.state) };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let serve = move || runtime.block_on(server.listen(listener));
        std::thread::Builder::new().name("bucket".to_owned()).spawn(serve).context("starting the bucket")?;
        Ok(bucket)
    }

    /// The nodes' `--bucket` value.
    pub fn url(&self) -> String {
        format!("s3://{NAME}/chaos")
    }

    /// The environment variables that nodes need to access the bucket.
    pub fn environment(&self) -> [(&'static str, String); 5] {
        [
            ("AWS_ENDPOINT_URL", format!("http://{}", self.address)),
            ("AWS_ALLOW_HTTP", "true".to_owned()),
            ("AWS_REGION", "us-east-1".to_owned()),
            ("AWS_ACCESS_KEY_ID", KEY.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", KEY.to_owned()),
        ]
    }

    /// Sets or clears the tenant whose data files are sent so slowly that reads neither end nor time out. This takes
    /// precedence over a fault.
    pub fn throttle_reads(&self, tenant: Option<&'static str>) {
        self.state.throttled.send_replace(tenant);
    }

    /// Sets or clears the fault, and returns how many requests the previous fault affected.
    pub fn set_fault(&self, fault: Option<BucketFault>) -> u64 {
        *self.state.fault.lock().unwrap_or_else(PoisonError::into_inner) = fault;
        self.state.hit.swap(0, Ordering::Relaxed)
    }
}

impl FaultState {
    /// Counts a request against the current fault; returns the fault and the request's sequence number.
    fn hit(&self) -> Option<(BucketFault, u64)> {
        let fault = *self.fault.lock().unwrap_or_else(PoisonError::into_inner);
        fault.map(|fault| (fault, self.hit.fetch_add(1, Ordering::Relaxed)))
    }

    fn is_unavailable(&self) -> bool {
        *self.fault.lock().unwrap_or_else(PoisonError::into_inner) == Some(BucketFault::Unavailable)
    }
}

impl Server {
    async fn listen(self, listener: std::net::TcpListener) -> Result<()> {
        let listener = TcpListener::from_std(listener)?;
        loop {
            // A failed accept affects one connection, which its client retries.
            let Ok((stream, _)) = listener.accept().await else { continue };
            if self.state.is_unavailable() {
                self.state.hit();
                continue;
            }
            tokio::spawn(self.clone().serve_connection(stream));
        }
    }

    async fn serve_connection(self, stream: TcpStream) {
        let handle = hyper::service::service_fn(|request| self.handle(request));
        let connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .serve_connection(TokioIo::new(stream), handle);
        // An error only means that the connection closed, often on purpose.
        let _ = connection.await;
    }

    async fn handle(&self, request: Request<Incoming>) -> Result<Response<Body>, ConnectionLost> {
        let path = request.uri().path();
        let is_throttled = self.state.throttled.borrow().is_some_and(|tenant| path.contains(tenant));
        if is_throttled && request.method() == Method::GET && path.ends_with(".parquet") {
            return self.trickle(self.execute(request).await).await;
        }
        match self.state.hit() {
            None => Ok(self.execute(request).await),
            Some((BucketFault::Unavailable, _)) => Err(ConnectionLost),
            Some((BucketFault::Slow, _)) => {
                tokio::time::sleep(SLOW_DELAY).await;
                Ok(self.execute(request).await)
            }
            Some((BucketFault::Failing, n)) => match n % 4 {
                0 => Ok(error_response(StatusCode::SERVICE_UNAVAILABLE)),
                1 => {
                    self.execute(request).await;
                    Ok(error_response(StatusCode::INTERNAL_SERVER_ERROR))
                }
                2 => {
                    self.execute(request).await;
                    Err(ConnectionLost)
                }
                _ => Ok(self.execute(request).await),
            },
        }
    }

    /// Sends a response's body byte by byte while reads are throttled, and then the rest.
    async fn trickle(&self, response: Response<Body>) -> Result<Response<Body>, ConnectionLost> {
        let (head, mut body) = response.into_parts();
        let mut rest = body.store_all_limited(usize::MAX).await.map_err(|_| ConnectionLost)?;
        let ((sender, chunks), state) = (mpsc::channel(1), Arc::clone(&self.state));
        tokio::spawn(async move {
            while rest.len() > 1 && state.throttled.borrow().is_some() {
                sender.send(rest.split_to(1)).await?;
                tokio::time::sleep(TRICKLE_INTERVAL).await;
            }
            sender.send(rest).await
        });
        Ok(Response::from_parts(head, Body::http_body(Chunks(chunks))))
    }

    /// Executes the S3 request.
    async fn execute(&self, request: Request<Incoming>) -> Response<Body> {
        let is_write = matches!(*request.method(), Method::PUT | Method::POST | Method::DELETE);
        let lock = is_write.then(|| {
            let mut keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(keys.entry(request.uri().path().to_owned()).or_default())
        });
        // Hold the lock until the response is ready, so that check and write are atomic.
        let _guard = match &lock {
            Some(lock) => Some(lock.lock().await),
            None => None,
        };
        match self.objects.call(request.map(Body::from)).await {
            Ok(response) => response,
            Err(_) => error_response(StatusCode::INTERNAL_SERVER_ERROR),
        }
    }
}

fn error_response(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn faults_affect_requests_until_cleared() {
        let dir = std::env::temp_dir().join(format!("chaos-bucket-{}", std::process::id()));
        let bucket = Bucket::start("127.0.0.1", &dir).unwrap();
        let client = reqwest::Client::new();
        let request = || async { client.get(format!("http://{}/{NAME}/none", bucket.address)).send().await };
        let status = |response: reqwest::Result<reqwest::Response>| response.unwrap().status().as_u16();
        // The request is unsigned.
        assert_eq!(status(request().await), 403);
        assert_eq!(bucket.set_fault(Some(BucketFault::Unavailable)), 0);
        assert!(request().await.is_err());
        assert_ne!(bucket.set_fault(Some(BucketFault::Failing)), 0);
        assert_eq!([status(request().await), status(request().await)], [503, 500]);
        assert_eq!(bucket.set_fault(None), 2);
        assert_eq!(status(request().await), 403);
        std::fs::remove_dir_all(dir).unwrap();
    }
}
