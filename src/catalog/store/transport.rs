//! The HTTP transport of the object store clients: it waits out throttling, and times out only stalled transfers.
//!
//! *Invariants:* only a response that asks the client to slow down is retried here. Every other failure is passed on
//! at once, so that a bucket that is down or mistyped is reported after the few retries of `cloud`.
//!
//! *Not here:* the shorter timeout of queries (`fail_fast`), the patience of commands (`outage`).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::header::RETRY_AFTER;
use hyper::{Method, StatusCode};
use object_store::ClientOptions;
use object_store::client::{
    DnsFuture, DnsResolver, HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService, ReqwestConnector,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::outage::{InOutage, WaitOutOutages};
use super::policies::FollowPolicies;
use metrolith_env::names;
use metrolith_env::{Backoff, Rng, SystemRng};

/// How long a throttled request is repeated. Its signature is valid for 15 minutes.
const THROTTLING_TIMEOUT: Duration = Duration::from_secs(90);
/// After a throttled request.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(200), Duration::from_secs(8));
/// The error codes of throttling: that of S3 and Google, and that of Azure.
const THROTTLING_CODES: [&str; 2] = ["SlowDown", "ServerBusy"];
/// Maximum wait for a response, and for each further part of its body.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The client does not report the progress of an upload, so a large one gets the time that it needs at this rate.
const MIN_UPLOAD_BYTES_PER_SECOND: u64 = 32 << 10;

/// The attempts at requests, and those among them that the store failed or throttled.
pub(super) type RequestCounts = Arc<Mutex<(u64, u64)>>;

#[derive(Debug, Clone)]
pub(super) struct Connector {
    /// Whether the operator has set a timeout for entire requests, which replaces the timeouts of this module.
    has_total_timeout: bool,
    counts: RequestCounts,
    in_outage: InOutage,
}

impl Connector {
    /// `timeout_variable` is the environment variable from which the store's client reads its timeout.
    pub(super) fn from_env(timeout_variable: &str, counts: &RequestCounts, in_outage: InOutage) -> Self {
        Self { has_total_timeout: std::env::var_os(timeout_variable).is_some(), counts: Arc::clone(counts), in_outage }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let (reqwest, options) = (ReqwestConnector::default(), &options.clone().with_dns_resolver(Arc::new(Names)));
        let client = match self.has_total_timeout {
            true => reqwest.connect(options)?,
            false => HttpClient::new(IdleTimeout(reqwest.connect(&options.clone().with_timeout_disabled())?)),
        };
        let counted = HttpClient::new(Counted(client, Arc::clone(&self.counts)));
        let client = HttpClient::new(RetryThrottled(counted));
        let client = match self.in_outage {
            InOutage::Fail => client,
            InOutage::Wait => HttpClient::new(WaitOutOutages::new(client)),
        };
        Ok(HttpClient::new(FollowPolicies::new(client)))
    }
}

#[derive(Debug)]
struct Names;

impl DnsResolver for Names {
    fn resolve(&self, host: &str) -> DnsFuture {
        let host = host.to_owned();
        Box::pin(async move {
            let mut addresses = Vec::from_iter(names::lookup(&host, 0).await?.iter().map(|address| address.ip()));
            // S3 limits the requests to each of its addresses.
            let first = SystemRng.below(addresses.len() as u64);
            addresses.rotate_left(first as usize);
            Ok(addresses)
        })
    }
}

/// Lies below all retries, which hide a failing store from their callers.
#[derive(Debug)]
struct Counted(HttpClient, RequestCounts);

#[async_trait::async_trait]
impl HttpService for Counted {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.execute(request).await;
        // 501 is the normal answer of a store without conditional puts.
        let is_served =
            response.as_ref().is_ok_and(|response| !matches!(response.status().as_u16(), 429 | 500 | 502..));
        let mut counts = self.1.lock();
        *counts = (counts.0 + 1, counts.1 + u64::from(!is_served));
        response
    }
}

#[derive(Debug)]
struct RetryThrottled(HttpClient);

#[async_trait::async_trait]
impl HttpService for RetryThrottled {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (deadline, mut backoff) = (Instant::now() + THROTTLING_TIMEOUT, BACKOFF);
        loop {
            let response = self.0.execute(request.clone()).await?;
            if !matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            let body = body.bytes().await?;
            // A proxy in front of a dead store also answers 503. A response to HEAD has no body to tell them apart.
            let is_throttled = head.status == StatusCode::TOO_MANY_REQUESTS
                || head.headers.contains_key(RETRY_AFTER)
                || request.method() == Method::HEAD
                || THROTTLING_CODES.iter().any(|code| String::from_utf8_lossy(&body).contains(code));
            if !is_throttled || Instant::now() >= deadline {
                return Ok(HttpResponse::from_parts(head, body.into()));
            }
            let delay = backoff.next_delay();
            tracing::debug!(path = request.uri().path(), ?delay, "the bucket throttles requests, backing off");
            // Jitter keeps concurrent requests from returning together.
            sleep(delay * (50 + SystemRng.next_u64() % 51) as u32 / 100).await;
        }
    }
}

#[derive(Debug)]
struct IdleTimeout(HttpClient);

#[async_trait::async_trait]
impl HttpService for IdleTimeout {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let upload = Duration::from_secs(request.body().content_length() as u64 / MIN_UPLOAD_BYTES_PER_SECOND);
        let response = within(IDLE_TIMEOUT.max(upload), self.0.execute(request)).await??;
        let next_frame = |mut body: HttpResponseBody| async move {
            let frame = within(IDLE_TIMEOUT, body.frame()).await?.transpose()?;
            Ok::<_, HttpError>(frame.map(|frame| (frame, body)))
        };
        Ok(response.map(|body| HttpResponseBody::new(StreamBody::new(stream::try_unfold(body, next_frame)))))
    }
}

async fn within<T>(limit: Duration, step: impl Future<Output = T>) -> Result<T, HttpError> {
    timeout(limit, step).await.map_err(|_| {
        let reason = format!("timed out: no data received for {} seconds", limit.as_secs());
        HttpError::new(HttpErrorKind::Timeout, io::Error::new(io::ErrorKind::TimedOut, reason))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use bytes::Bytes;
    use futures::StreamExt;
    use hyper::body::Frame;

    use super::*;

    /// Answers with `status` and `body` for some time, and then with 200.
    #[derive(Debug)]
    struct Refusing {
        status: u16,
        body: &'static str,
        until: Instant,
        requests: Arc<AtomicU32>,
    }

    #[async_trait::async_trait]
    impl HttpService for Refusing {
        async fn call(&self, _: HttpRequest) -> Result<HttpResponse, HttpError> {
            self.requests.fetch_add(1, Ordering::Relaxed);
            let status = if Instant::now() < self.until { self.status } else { 200 };
            Ok(hyper::Response::builder().status(status).body(Bytes::from(self.body).into()).unwrap())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_throttling_is_waited_out() {
        for (status, body, seconds, expected, attempts) in [
            (503, "<Code>SlowDown</Code>", 60, 200, 10..25),
            (503, "<Code>ServerBusy</Code>", 60, 200, 10..25),
            (429, "", 60, 200, 10..25),
            (503, "<Code>SlowDown</Code>", 120, 503, 10..35),
            (503, "no healthy upstream", 60, 503, 1..2),
            (404, "<Code>NoSuchBucket</Code>", 60, 404, 1..2),
        ] {
            let (until, requests) = (Instant::now() + Duration::from_secs(seconds), Arc::new(AtomicU32::new(0)));
            let client = RetryThrottled(HttpClient::new(Refusing { status, body, until, requests: requests.clone() }));
            let response = client.call(HttpRequest::new(Bytes::new().into())).await.unwrap();
            assert_eq!(response.status(), expected, "{status} {body}");
            assert_eq!(response.into_body().bytes().await.unwrap(), body);
            assert!(attempts.contains(&requests.load(Ordering::Relaxed)), "{status} {body}: {requests:?}");
        }
    }

    /// Responds after `latency`, and sends ten bytes with `pause` before each.
    #[derive(Debug)]
    struct Slow {
        latency: Duration,
        pause: Duration,
    }

    #[async_trait::async_trait]
    impl HttpService for Slow {
        async fn call(&self, _: HttpRequest) -> Result<HttpResponse, HttpError> {
            sleep(self.latency).await;
            let frames = stream::iter([self.pause; 10]).then(sleep).map(|()| Ok(Frame::data(Bytes::from("x"))));
            Ok(HttpResponse::new(HttpResponseBody::new(StreamBody::new(frames))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_stalled_transfers_time_out() {
        let timed_out = Err(HttpErrorKind::Timeout);
        for (upload_bytes, latency, pause, expected) in [
            (0, 0, 59, Ok(10)),
            (0, 0, 61, timed_out),
            (0, 61, 0, timed_out),
            (8 << 20, 200, 0, Ok(10)),
            (8 << 20, 300, 0, timed_out),
        ] {
            let [latency, pause] = [latency, pause].map(Duration::from_secs);
            let client = IdleTimeout(HttpClient::new(Slow { latency, pause }));
            let request = HttpRequest::new(vec![0_u8; upload_bytes].into());
            let body = async { client.call(request).await?.into_body().bytes().await }.await;
            assert_eq!(body.map(|body| body.len()).map_err(|e| e.kind()), expected, "{latency:?} {pause:?}");
        }
    }
}
