//! One receiver of remote write: its client, what its answers mean, and what has gone wrong lately.
//!
//! *Invariants:* a request is given up only if the receiver refuses its content. A wrong path or password can be
//! corrected, so its samples wait.
//!
//! *Not here:* which requests there are (`delivery`).

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, sleep};

use super::metrics::DestinationMetrics;
use super::wire::{Body, Families};
use crate::config::environment::process_variable;
use crate::config::sending::DestinationConfig;
use crate::env::Backoff;
use crate::http_client::aws::Aws;
use crate::http_client::{HttpClient, Request, Response};
use crate::model::Labels;
use crate::proto::outbox::Parcel;
use crate::relabel::Relabeller;

/// Has the id of the sending cluster, which refuses such a request with [`LOOP`].
pub(crate) const CLUSTER_HEADER: &str = "x-metrolith-cluster";
pub(crate) const LOOP: &str = "this URL leads back to the cluster that sends: remove it from remote_write";
/// Marks the requests of a mirror, with [`RELABELLED`] if its rules can change labels.
pub(crate) const MIRROR_HEADER: &str = "x-metrolith-mirror";
pub(crate) const RELABELLED: &str = "relabelled";
/// They count the stored floats, histograms and exemplars.
pub(crate) const WRITTEN_HEADERS: [&str; 3] = [
    "x-prometheus-remote-write-samples-written",
    "x-prometheus-remote-write-histograms-written",
    "x-prometheus-remote-write-exemplars-written",
];
const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// A loss is reported for so long, which lets its alerts fire.
const TROUBLE_MEMORY: Duration = Duration::from_secs(600);

pub(crate) struct Destination {
    pub(super) config: Arc<DestinationConfig>,
    pub(super) external_labels: Labels,
    pub(super) relabeller: Relabeller,
    pub(super) metadata: ArcSwap<Families>,
    pub(super) metrics: DestinationMetrics,
    pub(super) failure: Trouble,
    pub(super) loss: Trouble,
    cluster: HeaderValue,
    /// Built on first use, because a certificate may be missing for a while.
    client: OnceCell<(HttpClient, Option<Aws>)>,
    in_flight: Semaphore,
}

/// The last reason, when it was seen, and when one was last logged.
#[derive(Default)]
pub(super) struct Trouble(Mutex<Option<(String, Instant, Instant)>>);

impl Trouble {
    /// Returns whether it is time to log.
    fn record(&self, reason: &str) -> bool {
        let (mut last, now) = (self.0.lock(), Instant::now());
        let logged = last.as_ref().map(|(.., logged)| *logged).filter(|at| at.elapsed() < LOG_INTERVAL);
        *last = Some((reason.to_owned(), now, logged.unwrap_or(now)));
        logged.is_none()
    }

    pub(super) fn recent(&self) -> Option<String> {
        self.0.lock().as_ref().filter(|(_, at, _)| at.elapsed() < TROUBLE_MEMORY).map(|(reason, ..)| reason.clone())
    }
}

#[derive(Debug, PartialEq)]
pub(super) enum Outcome {
    Stored,
    /// With the number of samples that are stored nevertheless.
    Refused(String, u64),
    /// With the pause that the receiver asks for.
    Failed(String, Duration),
}

impl Destination {
    pub(super) fn new(
        config: &Arc<DestinationConfig>,
        external_labels: Labels,
        cluster: &str,
        metrics: DestinationMetrics,
    ) -> Result<Self, String> {
        Ok(Self {
            config: Arc::clone(config),
            external_labels,
            relabeller: Relabeller::new(&config.write_relabel_configs)?,
            metadata: ArcSwap::default(),
            metrics,
            failure: Trouble::default(),
            loss: Trouble::default(),
            cluster: HeaderValue::from_str(cluster).map_err(|e| format!("the cluster's id: {e}"))?,
            client: OnceCell::new(),
            in_flight: Semaphore::new(config.queue_config.max_shards.into()),
        })
    }

    pub(super) fn samples_in(&self, parcel: &Parcel) -> u64 {
        if self.config.mirror { parcel.samples } else { parcel.own_samples }
    }

    pub(super) fn record_failure(&self, error: &str) {
        if self.failure.record(error) {
            tracing::warn!(
                name = self.config.name,
                url = self.config.shown_url(),
                tenant = self.config.tenant,
                error,
                "remote write fails, and its samples wait"
            );
        }
    }

    pub(super) fn record_loss(&self, samples: u64, reason: &str) {
        self.metrics.failed.inc_by(samples);
        if samples > 0 && self.loss.record(reason) {
            tracing::error!(
                name = self.config.name,
                url = self.config.shown_url(),
                tenant = self.config.tenant,
                samples,
                reason,
                "remote write has given up samples"
            );
        }
    }

    /// Returns once the request is stored or given up. `may_repeat` says that an earlier leader may have sent it.
    pub(super) async fn deliver(&self, body: &Body, mut may_repeat: bool) {
        let queue = &self.config.queue_config;
        let mut backoff = Backoff::doubling(queue.min_backoff.max(MIN_BACKOFF), queue.max_backoff.max(MIN_BACKOFF));
        loop {
            match self.attempt(body).await {
                Outcome::Stored => break,
                Outcome::Refused(reason, _) if may_repeat && reason.replace('-', " ").contains("out of order") => break,
                Outcome::Refused(reason, stored) => {
                    self.metrics.sent.inc_by(stored);
                    return self.record_loss(body.samples - stored, &reason);
                }
                Outcome::Failed(reason, pause) => {
                    self.record_failure(&reason);
                    self.metrics.retried.inc_by(body.samples);
                    may_repeat = true;
                    sleep(backoff.next_delay().max(pause)).await;
                }
            }
        }
        self.metrics.sent.inc_by(body.samples);
        self.metrics.bytes.inc_by(body.bytes.len() as u64);
    }

    pub(super) async fn attempt(&self, body: &Body) -> Outcome {
        let _permit = self.in_flight.acquire().await;
        match Box::pin(self.post(body)).await {
            Ok(response) => self.judge(&response, body.samples),
            Err(reason) => Outcome::Failed(reason, Duration::ZERO),
        }
    }

    async fn post(&self, body: &Body) -> Result<Response, String> {
        let config = &self.config;
        let connect = || async {
            let aws = match &config.sigv4 {
                Some(sigv4) => Some(Aws::new(sigv4.login(), &process_variable).await?),
                None => None,
            };
            HttpClient::new(config.http_config(), config.remote_timeout).map(|client| (client, aws))
        };
        let (client, aws) = self.client.get_or_try_init(connect).await?;
        let (content_type, version) = match config.is_v2() {
            true => ("application/x-protobuf;proto=io.prometheus.write.v2.Request", "2.0.0"),
            false => ("application/x-protobuf", "0.1.0"),
        };
        let mut request = Request::post(&config.url.0, content_type, body.bytes.clone())?;
        request.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("snappy"));
        request.headers.insert("x-prometheus-remote-write-version", HeaderValue::from_static(version));
        request.headers.insert(CLUSTER_HEADER, self.cluster.clone());
        if config.mirror {
            let labels = if self.relabeller.only_filters() { "unchanged" } else { RELABELLED };
            request.headers.insert(MIRROR_HEADER, HeaderValue::from_static(labels));
        }
        match aws.as_ref().zip(config.sigv4.as_ref()) {
            Some((aws, sigv4)) => aws.send(client, &sigv4.service_name, request).await,
            None => client.send(&request).await,
        }
    }

    pub(super) fn judge(&self, response: &Response, samples: u64) -> Outcome {
        let header = |name: &str| response.headers.get(name)?.to_str().ok();
        let number = |name: &str| header(name)?.parse::<u64>().ok();
        let stored = WRITTEN_HEADERS[..2].iter().filter_map(|name| number(name)).reduce(u64::saturating_add);
        let is_page = header(CONTENT_TYPE.as_str()).is_some_and(|kind| kind.starts_with("text/html"))
            && response.body.as_ref().is_ok_and(|body| body.trim_ascii().starts_with(b"<"));
        let pause = Duration::from_secs(number(RETRY_AFTER.as_str()).unwrap_or(0)).min(MAX_RETRY_AFTER);
        match response.status.as_u16() {
            200..300 if is_page => {
                Outcome::Failed("answered with a web page: check the path and the login".into(), pause)
            }
            // To a receiver of only 1.0, a request of 2.0 looks empty.
            200..300 if self.config.is_v2() && stored.is_none() => {
                Outcome::Failed("does not confirm remote write 2.0: remove protobuf_message".into(), pause)
            }
            200..300 => Outcome::Stored,
            429 if self.config.queue_config.retry_on_http_429 => Outcome::Failed(response.describe(), pause),
            413 => Outcome::Failed(format!("{}: lower max_samples_per_send", response.describe()), pause),
            400 | 409 | 422 | 429 => Outcome::Refused(response.describe(), stored.unwrap_or(0).min(samples)),
            _ => Outcome::Failed(response.describe(), pause),
        }
    }
}
