//! What this node knows of each server: what it is, whether it answers, and how quickly.
//!
//! *Invariants:*
//! - A description stays while its server is away, so that queries can still tell whether they need the server.
//! - A slow server is given up early only if it answers nothing at all. Further queries then fail at once.
//!
//! *Not here:* which servers a query asks (`replicas`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::description::{BUILD_INFO, Description};
use super::matrix::Matrix;
use super::server::{Form, Server, failure};
use crate::jobs::budget::{NodeBudget, QueryBudget};
use crate::jobs::slots::Slots;
use crate::probe::Probe;
use crate::querier::Querier;
use metrolith_config::remote_read::{RemoteRead, ServerConfig};
use metrolith_env::Clock;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{TenantId, TimeRange};
use metrolith_promql::exec::control::CancelToken;

/// How late a change of a server's labels is noticed.
const DESCRIPTION_INTERVAL: Duration = Duration::from_secs(30);
/// The settings of a Prometheus can take several megabytes.
const MAX_STATUS_BYTES: u64 = 256 << 20;
/// While a request is open, the server is asked this often whether it still answers.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A silent server is given up after this long if it has a twin, and otherwise after [`MAX_SILENCE`].
pub(super) const FAILOVER_SILENCE: Duration = Duration::from_secs(2);
pub(super) const MAX_SILENCE: Duration = Duration::from_secs(10);
/// For so long after it has used up its `remote_timeout`, a server is overloaded.
const OVERLOAD_DURATION: Duration = Duration::from_secs(300);
/// How often a waiting query checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The connections to the servers, and what is known of them.
pub(crate) struct Servers {
    pub(super) clock: Arc<dyn Clock>,
    known: Mutex<Vec<Arc<KnownServer>>>,
    /// Up to when the secondaries of a tenant are read, with the monotonic time at which that was found.
    pub(super) borders: Mutex<BTreeMap<TenantId, (Duration, i64)>>,
}

pub(super) struct KnownServer {
    pub server: Server,
    clock: Arc<dyn Clock>,
    description: Mutex<Option<Arc<Description>>>,
    describing: tokio::sync::Mutex<()>,
    /// The jobs that it scraped when it last told. Only the servers of a tenant that has several are asked.
    pub jobs: Mutex<Option<BTreeSet<String>>>,
    requests: Mutex<Requests>,
    probe: Probe,
    /// For the jobs that read only its replica set, and for those that read others too.
    pub slots: std::sync::OnceLock<[Slots; 2]>,
}

#[derive(Default)]
struct Requests {
    /// When the open ones began.
    open: Vec<Instant>,
    last_duration: Duration,
    /// The Unix milliseconds of the first of the failures in a row.
    failing_since_ms: Option<i64>,
    /// The last run of failures that has ended.
    outage: Option<TimeRange>,
    timed_out_at: Option<Instant>,
}

/// Counts a request as open until it is dropped.
struct OpenRequest<'a>(&'a KnownServer, Instant);

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        let mut requests = self.0.requests.lock();
        if let Some(at) = requests.open.iter().position(|began| *began == self.1) {
            requests.open.remove(at);
        }
        requests.last_duration = self.1.elapsed();
    }
}

impl Servers {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, known: Mutex::default(), borders: Mutex::default() }
    }

    /// The server of an entry of `section`. Forgets those that a reload has removed.
    pub(super) fn get(&self, config: &Arc<ServerConfig>, section: &RemoteRead) -> Arc<KnownServer> {
        let mut all = self.known.lock();
        let is_same = |known: &&Arc<KnownServer>| {
            Arc::ptr_eq(&known.server.config, config)
                || (known.server.config.url == config.url && known.server.config == *config)
        };
        if let Some(found) = all.iter().find(is_same) {
            return Arc::clone(found);
        }
        all.retain(|known| section.entries().any(|entry| *entry == known.server.config));
        let new = Arc::new(KnownServer {
            server: Server::new(Arc::clone(config)),
            clock: Arc::clone(&self.clock),
            description: Mutex::default(),
            describing: tokio::sync::Mutex::default(),
            jobs: Mutex::default(),
            requests: Mutex::default(),
            probe: Probe::default(),
            slots: std::sync::OnceLock::new(),
        });
        all.push(Arc::clone(&new));
        new
    }
}

impl Querier {
    /// The servers of a remote tenant, in the order of their entries.
    pub(super) fn servers_of(&self, tenant: &TenantId) -> Vec<Arc<KnownServer>> {
        let loaded = self.config.reloaded();
        let section = &loaded.config.scraping.remote_read;
        section
            .tenants
            .get(tenant)
            .into_iter()
            .flatten()
            .map(|config| self.remote.servers.get(config, section))
            .collect()
    }

    /// Keeps the descriptions of all remote tenants' servers up to date, until it is dropped.
    #[metrolith_macros::boxed]
    pub async fn watch_servers(self: Arc<Self>) {
        loop {
            let tenants = Vec::from_iter(self.config.remote_tenants().iter().map(|tenant| self.servers_of(tenant)));
            let refreshes = tenants.iter().flat_map(|all| all.iter().map(|known| known.watch(all.len() > 1)));
            tokio::join!(join_all(refreshes), sleep(DESCRIPTION_INTERVAL));
        }
    }
}

/// For requests that belong to no query.
pub(super) fn status_budget() -> QueryBudget {
    QueryBudget::new(NodeBudget::new(MAX_STATUS_BYTES), MAX_STATUS_BYTES, CancelToken::default())
}

impl KnownServer {
    pub(super) fn url(&self) -> String {
        self.server.config.shown_url()
    }

    /// `None` until the server has answered once.
    pub(super) fn last_description(&self) -> Option<Arc<Description>> {
        self.description.lock().clone()
    }

    /// Asks the server only if there is no description yet.
    pub(super) async fn description(&self, budget: &QueryBudget) -> Result<Arc<Description>, Error> {
        if let Some(found) = self.last_description() {
            return Ok(found);
        }
        let _alone = self.describing.lock().await;
        match self.last_description() {
            Some(found) => Ok(found),
            None => self.refresh(budget).await,
        }
    }

    pub(super) async fn refresh(&self, budget: &QueryBudget) -> Result<Arc<Description>, Error> {
        let found = Arc::new(self.server.describe(self.last_description().as_deref(), budget).await?);
        *self.description.lock() = Some(Arc::clone(&found));
        Ok(found)
    }

    async fn watch(self: &Arc<Self>, has_twins: bool) {
        let budget = &status_budget();
        let refresh = || async {
            self.refresh(budget).await?;
            if has_twins && let Err(error) = self.refresh_jobs(budget).await {
                tracing::debug!(url = self.url(), %error, "cannot tell which jobs a server of remote_read scrapes");
            }
            Ok(())
        };
        let until_answered = async {
            // Rules that read the results of other nodes must learn soon that the server has returned.
            while self.ask(MAX_SILENCE, budget, refresh()).await.is_err() {
                sleep(FAILOVER_SILENCE).await;
            }
        };
        if timeout(DESCRIPTION_INTERVAL, until_answered).await.is_err() {
            tracing::debug!(url = self.url(), "a server of remote_read keeps its last description");
        }
    }

    pub(super) async fn refresh_jobs(&self, budget: &QueryBudget) -> Result<(), Error> {
        let request = self.server.post(&["query"], &vec![("query", "group by (job) (up)".to_owned())])?;
        let (envelope, _parsed) = self.server.json::<Matrix>(request, budget).await?;
        *self.jobs.lock() = Some(envelope.data.result.iter().map(|row| row.metric.0.get("job").to_owned()).collect());
        Ok(())
    }

    pub(super) fn may_scrape(&self, job: &str) -> bool {
        self.jobs.lock().as_ref().is_none_or(|jobs| jobs.contains(job))
    }

    /// No request of this node has succeeded since, in Unix milliseconds.
    pub(super) fn failing_since_ms(&self) -> Option<i64> {
        self.requests.lock().failing_since_ms
    }

    /// The last run of failures. It ends at `i64::MAX` if it lasts.
    pub(super) fn last_outage(&self) -> Option<TimeRange> {
        let requests = self.requests.lock();
        requests.failing_since_ms.map(|ms| TimeRange::new(ms, i64::MAX)).or(requests.outage)
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.requests.lock().timed_out_at.is_some_and(|at| at.elapsed() < OVERLOAD_DURATION)
    }

    /// How long a request may be expected to take.
    pub(super) fn delay(&self) -> Duration {
        let requests = self.requests.lock();
        requests.open.first().map_or(Duration::ZERO, Instant::elapsed).max(requests.last_duration)
    }

    /// Awaits `answer` for the server's `remote_timeout`, unless it is silent for `patience` or the query is cancelled.
    pub(super) async fn ask<T>(
        self: &Arc<Self>,
        patience: Duration,
        budget: &QueryBudget,
        answer: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let (limit, open) = (self.server.config.remote_timeout, OpenRequest(self, Instant::now()));
        self.requests.lock().open.push(open.1);
        let too_late = || {
            self.requests.lock().timed_out_at = Some(Instant::now());
            failure(format!("no complete answer within {limit:?} (remote_timeout)"))
        };
        let cancellation = async {
            loop {
                sleep(POLL_INTERVAL).await;
                budget.check()?;
            }
        };
        let outcome = tokio::select! {
            biased;
            e = silence(self, patience) => Err(e),
            // The HTTP client has the same limit, and does not name the setting.
            answer = answer => match answer {
                Err(e) if e.kind == Kind::Unavailable && open.1.elapsed() >= limit => Err(too_late()),
                answer => answer,
            },
            () = sleep(limit) => Err(too_late()),
            cancelled = cancellation => cancelled,
        };
        self.record(outcome.as_ref().err());
        outcome
    }

    fn record(&self, error: Option<&Error>) {
        let Requests { failing_since_ms: since_ms, outage, .. } = &mut *self.requests.lock();
        match error {
            None => *outage = since_ms.take().map(|ms| TimeRange::new(ms, self.clock.now_ms())).or(*outage),
            Some(error) if error.kind == Kind::Unavailable && since_ms.is_none() => {
                *since_ms = Some(self.clock.now_ms());
                let tenant = &self.server.config.tenant;
                tracing::warn!(url = self.url(), tenant, %error, "a server of remote_read has failed");
            }
            Some(_) => {}
        }
    }
}

/// Ends once the server has answered no request for `duration`.
async fn silence(known: &Arc<KnownServer>, duration: Duration) -> Error {
    while !known.probe.is_silent_for(duration) {
        sleep(PROBE_INTERVAL).await;
        let server = Arc::downgrade(known);
        known.probe.start(move || ends_a_request(Weak::clone(&server)).boxed());
    }
    failure(format!("it has answered no request for {duration:?}"))
}

/// Whether a request that needs no work ends in time. Any status or error will do, because queries then end too.
async fn ends_a_request(known: Weak<KnownServer>) -> bool {
    let Some(known) = known.upgrade() else { return true };
    let request = async { known.server.open(known.server.get(BUILD_INFO, &Form::new())?).await };
    timeout(MAX_SILENCE, request).await.is_ok()
}
