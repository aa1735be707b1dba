//! One receiver of remote write: its client, and what has gone wrong lately.
//!
//! *Invariants:* a node has at most `max_shards` requests in flight to it, probes included. A request with zstd is refused
//! only by a receiver that has understood it; otherwise it is repeated with snappy.
//!
//! *Not here:* which requests there are (`delivery`), what an answer means (`answer`), retries (`sender`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::FutureExt;
use hyper::header::{CONTENT_ENCODING, HeaderValue};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;

use super::answer::{Answer, Attempt, Outcome};
use super::metrics::DestinationMetrics;
use super::negotiation::{Negotiation, Offer, VM_HANDSHAKE, has_understood_zstd};
use super::probe::Prober;
use super::run::{Run, samples_in};
use super::sender::Budget;
use super::wire::{Body, Families, samples_message};
use metrolith_config::environment::process_variable;
use metrolith_config::sending::DestinationConfig;
use metrolith_env::problems::{Problem, Register, kinds};
use metrolith_env::work::run_blocking;
use metrolith_ingest::decode::Compression;
use metrolith_ingest::relabel::Relabeller;
use metrolith_model::Labels;
use metrolith_net::http_client::aws::Aws;
use metrolith_net::http_client::{HttpClient, Request, Response};
use metrolith_storage::head::messages::Parcel;

/// Has the id of the sending cluster, which refuses such a request with [`LOOP`].
pub const CLUSTER_HEADER: &str = "x-metrolith-cluster";
pub const LOOP: &str = "this URL leads back to the cluster that sends: remove it from remote_write";
/// Marks the requests of a mirror, with [`RELABELLED`] if its rules can change labels.
pub const MIRROR_HEADER: &str = "x-metrolith-mirror";
pub const RELABELLED: &str = "relabelled";
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// A loss is reported for so long, which lets its alerts fire.
const TROUBLE_MEMORY: Duration = Duration::from_secs(600);

/// Builds the uncompressed message of a request. It is built again for each encoding, so that it need not be kept.
pub(super) type Encode = Arc<dyn Fn() -> Vec<u8> + Send + Sync>;

pub struct Destination {
    pub(super) config: Arc<DestinationConfig>,
    pub(super) external_labels: Labels,
    pub(super) relabeller: Relabeller,
    pub(super) metadata: ArcSwap<Families>,
    pub(super) metrics: DestinationMetrics,
    /// The last failure, and when one was last logged.
    last_failure: Mutex<Option<(String, Instant)>>,
    pub(super) problems: Register,
    cluster: HeaderValue,
    /// Built on first use, because a certificate may be missing for a while.
    client: OnceCell<(HttpClient, Option<Aws>)>,
    in_flight: Semaphore,
    negotiation: Negotiation,
    pub(super) budget: Mutex<Budget>,
    pub(super) prober: Prober,
}

impl Destination {
    pub(super) fn new(
        config: &Arc<DestinationConfig>,
        external_labels: Labels,
        cluster: &str,
        metrics: DestinationMetrics,
        problems: Register,
    ) -> Result<Self, String> {
        Ok(Self {
            config: Arc::clone(config),
            external_labels,
            relabeller: Relabeller::new(&config.write_relabel_configs)?,
            metadata: ArcSwap::default(),
            metrics,
            last_failure: Mutex::default(),
            problems,
            cluster: HeaderValue::from_str(cluster).map_err(|e| format!("the cluster's id: {e}"))?,
            client: OnceCell::new(),
            in_flight: Semaphore::new(config.queue_config.max_shards.into()),
            negotiation: Negotiation::default(),
            budget: Budget::full(),
            prober: Prober::default(),
        })
    }

    pub(super) fn samples_in(&self, parcel: &Parcel) -> u64 {
        if self.config.mirror { parcel.samples } else { parcel.own_samples }
    }

    /// `state` completes a sentence about the destination.
    pub(super) fn problem(&self, state: &str) -> Problem {
        let DestinationConfig { tenant, name, .. } = &*self.config;
        let text = format!("Remote write: {} of tenant {tenant} {state}.", self.config.shown_url());
        Problem::new(&kinds::REMOTE_WRITE_FAILING, text).about(format!("{tenant}/{name}"))
    }

    pub(super) fn recent_failure(&self) -> Option<String> {
        self.last_failure.lock().clone().filter(|(_, at)| at.elapsed() < TROUBLE_MEMORY).map(|(error, _)| error)
    }

    pub(super) fn record_failure(&self, error: &str) {
        let mut last = self.last_failure.lock();
        let logged_at = last.take().map(|(_, at)| at).filter(|at| at.elapsed() < LOG_INTERVAL);
        *last = Some((error.to_owned(), logged_at.unwrap_or_else(Instant::now)));
        if logged_at.is_none() {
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
        if samples > 0 {
            let problem = self.problem(&format!("has lost samples: {reason}"));
            self.problems.report(problem.after(Duration::ZERO), TROUBLE_MEMORY);
        }
    }

    pub(super) fn over_http(self: Arc<Self>) -> Arc<Attempt> {
        Arc::new(move |runs| Arc::clone(&self).attempt_runs(runs).boxed())
    }

    async fn attempt_runs(self: Arc<Self>, runs: Vec<Run>) -> Answer {
        let (is_v2, families) = (self.config.is_v2(), self.metadata.load_full());
        self.attempt(samples_in(&runs), Arc::new(move || samples_message(&runs, is_v2, &families))).await
    }

    pub(super) async fn attempt(&self, samples: u64, encode: Encode) -> Answer {
        let mut allows_zstd = self.negotiation.allows_zstd();
        let mut is_ambiguous = false;
        loop {
            let encode = Arc::clone(&encode);
            let body = match run_blocking(move || Body::new(&encode(), samples, allows_zstd)).await {
                Ok(Ok(body)) => body,
                Ok(Err(reason)) => return Answer::failure(reason),
                Err(error) => return Answer::failure(error.to_string()),
            };
            let (mut answer, is_understood) = self.send(&body).await;
            answer.is_ambiguous |= is_ambiguous;
            // After an outage, the caller waits and repeats the request.
            if is_understood || answer.outcome == Outcome::Failed {
                return answer;
            }
            is_ambiguous = answer.is_ambiguous || matches!(answer.outcome, Outcome::Stored(_));
            allows_zstd = false;
        }
    }

    /// Also returns whether the answer is about the content, and not perhaps about its encoding.
    async fn send(&self, body: &Body) -> (Answer, bool) {
        let _permit = self.in_flight.acquire().await;
        let may_have_arrived = Arc::new(AtomicBool::new(false));
        let response = Box::pin(self.post(body, None, Arc::clone(&may_have_arrived))).await;
        let answer = match &response {
            Ok(response) => Answer::of(response, &self.config, body.samples),
            Err(reason) => {
                Answer { is_ambiguous: may_have_arrived.load(Ordering::Relaxed), ..Answer::failure(reason.clone()) }
            }
        };
        if body.compression == Compression::Zstd && !response.as_ref().is_ok_and(has_understood_zstd) {
            tracing::debug!(name = self.config.name, reason = answer.reason, "remote write falls back to snappy");
            self.negotiation.fall_back();
            return (answer, false);
        }
        if let (Ok(response), Outcome::Stored(_)) = (&response, answer.outcome) {
            self.metrics.bytes.inc_by(body.bytes.len() as u64);
            Box::pin(self.negotiate(response)).await;
        }
        (answer, true)
    }

    async fn negotiate(&self, success: &Response) {
        let takes_zstd = match self.negotiation.next_offer(success) {
            None => false,
            Some(Offer::Zstd) => true,
            Some(Offer::VmHandshake) => self.vm_handshake().await.unwrap_or_else(|reason| {
                tracing::debug!(name = self.config.name, reason, "cannot ask VictoriaMetrics whether it takes zstd");
                false
            }),
        };
        if takes_zstd {
            self.negotiation.use_zstd();
        }
    }

    /// To a receiver that lacks the handshake, this is a valid write without samples.
    async fn vm_handshake(&self) -> Result<bool, String> {
        let response = self.post(&Body::new(&[], 0, false)?, Some(VM_HANDSHAKE), Arc::default()).await?;
        Ok(response.into_success()? == "1")
    }

    /// `flag` is a parameter to set in the URL.
    async fn post(
        &self,
        body: &Body,
        flag: Option<&str>,
        may_have_arrived: Arc<AtomicBool>,
    ) -> Result<Response, String> {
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
        let mut request =
            Request { may_have_arrived, ..Request::post(&config.url.0, content_type, body.bytes.clone())? };
        if let Some(flag) = flag {
            request.url.query_pairs_mut().append_pair(flag, "1");
        }
        request.headers.insert(CONTENT_ENCODING, HeaderValue::from_static(body.compression.name()));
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
}
