//! What an answer of a receiver means.
//!
//! *Invariants:* the status and the headers decide, never the text of an error.
//!
//! *Not here:* what follows from an answer (`sender`).

use std::time::Duration;

use futures::future::BoxFuture;
use hyper::header::{CONTENT_TYPE, RETRY_AFTER};

use super::run::Run;
use metrolith_config::sending::DestinationConfig;
use metrolith_net::http_client::Response;

/// They count the stored floats, histograms and exemplars.
pub const WRITTEN_HEADERS: [&str; 3] = [
    "x-prometheus-remote-write-samples-written",
    "x-prometheus-remote-write-histograms-written",
    "x-prometheus-remote-write-exemplars-written",
];
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// Sends one request. Tests put a model of a receiver here.
pub(super) type Attempt = dyn Fn(Vec<Run>) -> BoxFuture<'static, Answer> + Send + Sync;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Outcome {
    /// A success, which confirms so many samples.
    Stored(u64),
    /// So many samples are stored, and the others are refused for good.
    Partial(u64),
    /// Something in the request is refused for good. The rest may be stored or not.
    Refused,
    TooLarge,
    /// Receivers use this status both for a series that they never take and while they take nothing.
    Unclear(u16),
    /// The receiver takes nothing at the moment.
    Failed,
}

pub(super) struct Answer {
    pub outcome: Outcome,
    pub reason: String,
    /// The pause that the receiver asks for.
    pub pause: Duration,
    /// The receiver may have stored the whole request, although the attempt has failed.
    pub is_ambiguous: bool,
}

impl Answer {
    pub(super) fn failure(reason: String) -> Self {
        Self { outcome: Outcome::Failed, reason, pause: Duration::ZERO, is_ambiguous: false }
    }

    /// `samples` is the number in the request.
    pub(super) fn of(response: &Response, config: &DestinationConfig, samples: u64) -> Self {
        let header = |name: &str| response.headers.get(name)?.to_str().ok();
        let number = |name: &str| header(name)?.parse::<u64>().ok();
        let written = WRITTEN_HEADERS[..2].iter().filter_map(|name| number(name)).reduce(u64::saturating_add);
        let stored = written.unwrap_or(0).min(samples);
        let is_page = header(CONTENT_TYPE.as_str()).is_some_and(|kind| kind.starts_with("text/html"))
            && response.body.as_ref().is_ok_and(|body| body.trim_ascii().starts_with(b"<"));
        let outcome = match response.status.as_u16() {
            200..300 if is_page => {
                return Self::failure("answered with a web page: check the path and the login".into());
            }
            200..300 if !config.is_v2() => Outcome::Stored(samples),
            // To a receiver of only 1.0, a request of 2.0 looks empty.
            200..300 if written.is_none() => {
                return Self::failure("does not confirm remote write 2.0: remove protobuf_message".into());
            }
            200..300 => Outcome::Stored(stored),
            400 | 409 | 422 if stored > 0 => Outcome::Partial(stored),
            400 | 409 | 422 => Outcome::Refused,
            413 => Outcome::TooLarge,
            429 if config.queue_config.retry_on_http_429 == Some(true) => Outcome::Failed,
            429 if config.queue_config.retry_on_http_429 == Some(false) => Outcome::Partial(stored),
            status @ 400..=500 => Outcome::Unclear(status),
            _ => Outcome::Failed,
        };
        Self {
            outcome,
            reason: response.describe(),
            pause: Duration::from_secs(number(RETRY_AFTER.as_str()).unwrap_or(0)).min(MAX_RETRY_AFTER),
            is_ambiguous: response.status.is_server_error(),
        }
    }
}
