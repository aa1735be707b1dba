//! Gets a target's body: the seam, and its implementation over HTTP.
//!
//! *Invariants:* an error never quotes the body, because a tenant who sees it may have no access to the target.
//!
//! *Not here:* the timeout (`scraper`), decompression (`body`).

use std::time::Duration;

use futures::future::BoxFuture;
use hyper::StatusCode;
use hyper::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue};

use super::body::{Body, FetchError, size_limit};
use crate::job::Job;
use crate::target::Target;
use metrolith_env::memory::Memory;
use metrolith_net::http_client::{HttpClient, Request};

/// Room for gzip's header and trailer, which can make a small body larger.
const GZIP_OVERHEAD_BYTES: usize = 1024;

/// A source of bodies.
pub trait Fetch: Send + Sync {
    fn fetch<'a>(&'a self, job: &'a Job, target: &'a Target) -> BoxFuture<'a, Result<Body, FetchError>>;
}

/// The connections and credentials of one job.
pub struct HttpFetch(HttpClient);

impl HttpFetch {
    /// Reads the job's TLS files.
    pub fn new(job: &Job, memory: &Memory) -> Result<Self, String> {
        // Each target has a timeout of its own.
        HttpClient::new(job.config.http_config(), Duration::MAX).map(|client| Self(client.within(memory)))
    }
}

impl Fetch for HttpFetch {
    fn fetch<'a>(&'a self, job: &'a Job, target: &'a Target) -> BoxFuture<'a, Result<Body, FetchError>> {
        Box::pin(async move {
            let request = request(job, target).map_err(FetchError::Failed)?;
            let response = self.0.send(&request).await.map_err(FetchError::Unanswered)?;
            if response.status != StatusCode::OK {
                return Err(FetchError::Failed(format!("server returned HTTP status {}", response.status)));
            }
            if response.is_too_large {
                return Err(FetchError::TooLarge(size_limit(job)));
            }
            let header = |name| response.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
            let failure = if response.lacks_memory { FetchError::NoMemory } else { FetchError::Failed };
            let mut body = Body::new(header(CONTENT_TYPE), response.body.map_err(failure)?);
            body.is_gzip = header(CONTENT_ENCODING).eq_ignore_ascii_case("gzip");
            Ok(body)
        })
    }
}

fn request(job: &Job, target: &Target) -> Result<Request, String> {
    let mut request = Request::get(&target.url)?;
    request.max_response_bytes = size_limit(job) + GZIP_OVERHEAD_BYTES;
    request.unix_socket.clone_from(&target.unix_socket);
    let timeout = target.timeout.as_secs_f64().to_string();
    for (name, value) in [
        (ACCEPT, job.accept.as_str()),
        (ACCEPT_ENCODING, if job.config.enable_compression { "gzip" } else { "identity" }),
        (HeaderName::from_static("x-prometheus-scrape-timeout-seconds"), timeout.as_str()),
    ] {
        let value = HeaderValue::from_str(value).map_err(|e| format!("header {name}: {e}"))?;
        request.headers.insert(name, value);
    }
    Ok(request)
}
