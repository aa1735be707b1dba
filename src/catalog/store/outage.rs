//! Lets the requests of a command wait while the bucket is away. A node repeats whole operations instead.
//!
//! *Invariants:* a write of the owner marker never waits, because the bucket may have another owner afterwards.
//!
//! *Not here:* throttling and timeouts (`transport`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::Method;
use object_store::client::{HttpClient, HttpError, HttpRequest, HttpResponse, HttpService};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use tokio::time::{Instant, sleep};

use super::layout;
use metrolith_env::Backoff;

/// As long as a command waits for a node. The signature of a request is valid for 15 minutes.
const MAX_WAIT: Duration = Duration::from_secs(120);
/// For a server that has never answered, whose address may be wrong.
const MAX_FIRST_WAIT: Duration = Duration::from_secs(10);
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(2));

/// What a request does while the bucket is away.
#[derive(Debug, Clone, Copy)]
pub(super) enum InOutage {
    Fail,
    Wait,
}

#[derive(Debug)]
pub(super) struct WaitOutOutages {
    client: HttpClient,
    has_answered: AtomicBool,
    /// The first failure since the last answer. Requests share it, so that their waits do not add up.
    away_since: Mutex<Option<Instant>>,
}

impl WaitOutOutages {
    pub(super) fn new(client: HttpClient) -> Self {
        Self { client, has_answered: AtomicBool::new(false), away_since: Mutex::new(None) }
    }

    async fn attempt(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // The store's client resumes the download of an object, but no other body, such as that of a listing.
        let is_download = request.method() == Method::GET && request.uri().query().is_none();
        let (head, body) = self.client.execute(request).await?.into_parts();
        let body = if is_download { body } else { body.bytes().await?.into() };
        Ok(HttpResponse::from_parts(head, body))
    }

    /// Notes a failure of a request that began at `start`, and warns once in each outage.
    fn may_wait(&self, request: &HttpRequest, start: Instant, problem: &str) -> bool {
        let limit = if self.has_answered.load(Ordering::Relaxed) { MAX_WAIT } else { MAX_FIRST_WAIT };
        let since = *self.away_since.lock().get_or_insert_with(|| {
            let host = request.uri().host().unwrap_or("the bucket");
            eprintln!("warning: {host}: {problem}; retrying for up to {} s", limit.as_secs());
            Instant::now()
        });
        since.min(start).elapsed() < limit
    }
}

#[async_trait::async_trait]
impl HttpService for WaitOutOutages {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_marker = percent_decode_str(request.uri().path()).decode_utf8_lossy().ends_with(layout::OWNER);
        if is_marker && !request.method().is_safe() {
            return self.client.execute(request).await;
        }
        let (start, mut backoff) = (Instant::now(), BACKOFF);
        loop {
            let outcome = self.attempt(request.clone()).await;
            let problem = match outcome.as_ref().map(HttpResponse::status) {
                Ok(status) if matches!(status.as_u16(), 408 | 429 | 500 | 502..=504) => status.to_string(),
                Err(e) => e.to_string(),
                Ok(_) => {
                    self.has_answered.store(true, Ordering::Relaxed);
                    *self.away_since.lock() = None;
                    return outcome;
                }
            };
            if !self.may_wait(&request, start, &problem) {
                return outcome;
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use bytes::Bytes;
    use object_store::client::HttpErrorKind;

    use super::*;

    /// Answers `/up` always. Until some time, other requests get this status or no connection.
    #[derive(Debug)]
    struct Away(Option<u16>, Instant);

    #[async_trait::async_trait]
    impl HttpService for Away {
        async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
            let status = if request.uri().path() != "/up" && Instant::now() < self.1 { self.0 } else { Some(200) };
            let status = status.ok_or_else(|| HttpError::new(HttpErrorKind::Connect, io::Error::other("refused")))?;
            Ok(hyper::Response::builder().status(status).body(Bytes::new().into()).unwrap())
        }
    }

    async fn put(client: &WaitOutOutages, path: &str) -> Option<u16> {
        let request: HttpRequest = hyper::Request::put(path).body(Bytes::new().into()).unwrap();
        client.call(request).await.ok().map(|response| response.status().as_u16())
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_waited_out_but_not_a_refusal_or_a_wrong_address() {
        for (has_answered, path, failure, seconds, expected, waited) in [
            (true, "/a", None, 100, Some(200), 100),
            (true, "/a", Some(503), 100, Some(200), 100),
            (true, "/a", Some(503), 999, Some(503), 120),
            (true, "/a", Some(403), 999, Some(403), 0),
            (true, "/a/_metrolith/cluster", None, 4, None, 0),
            (false, "/a", None, 4, Some(200), 4),
            (false, "/a", None, 999, None, 10),
        ] {
            let start = Instant::now();
            let client = WaitOutOutages::new(HttpClient::new(Away(failure, start + Duration::from_secs(seconds))));
            if has_answered {
                assert_eq!(put(&client, "/up").await, Some(200));
            }
            for _ in 0..2 {
                assert_eq!(put(&client, path).await, expected, "{failure:?} for {seconds} s");
            }
            assert!((waited..waited + 3).contains(&start.elapsed().as_secs()), "{failure:?} for {seconds} s");
        }
    }
}
