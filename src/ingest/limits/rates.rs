//! Cluster-wide rate limits per tenant.
//!
//! *Terms:* a tenant's *demand* on a node is the rate it sends there, admitted or not, averaged over ten seconds.
//!
//! *Invariants:* a node admits the part of the rate that the other nodes' demand leaves unused, and at least an equal
//! share. A request is admitted or rejected in full. It is admitted if the token bucket has any tokens, so it may
//! overdraw the bucket; later requests are then rejected until the bucket has tokens again.
//!
//! *Not here:* the node's own capacity (`limits::gate`), series limits (`limits::series_quota`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;

use crate::IngestError;
use metrolith_catalog::meta::Views;
use metrolith_config::Limits;
use metrolith_env::Clock;
use metrolith_env::clock::until_next;
use metrolith_formats::proto::v1::TenantRate;
use metrolith_model::{NodeId, TenantId};
use metrolith_raft::peers::Peers;

/// Time constant of the moving average of demand.
const DEMAND_WINDOW: Duration = Duration::from_secs(10);
/// How often nodes poll each other's demand.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// A tenant's state is dropped after this long without a request or an overdraft to repay.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The default burst, in seconds of the rate. Senders send an entire scrape at once.
const DEFAULT_BURST_S: f64 = 10.0;
/// Maximum retry delay returned to a tenant, seconds.
const MAX_WAIT_S: f64 = 3600.0;

#[derive(Debug, Clone, Copy)]
struct RateLimit {
    per_second: f64,
    /// Cluster-wide token capacity; 0 selects the default.
    burst: f64,
}

/// A token bucket for one limit of one tenant, with the demand that determines its refill rate.
#[derive(Debug, Default)]
struct TokenBucket {
    /// Negative after an overdraft; `None` before the first request.
    tokens: Option<f64>,
    demand: f64,
    /// When `tokens` and `demand` were last updated.
    updated_at: Duration,
    /// When tokens are available again.
    available_at: Duration,
    /// The demand on each of the other nodes, ascending.
    peer_demand: Vec<f64>,
}

#[derive(Debug, Default)]
struct TenantTokenBuckets {
    samples: TokenBucket,
    requests: TokenBucket,
}

/// Enforces the tenants' rate limits.
pub struct RateLimiter {
    clock: Arc<dyn Clock>,
    tenants: Mutex<HashMap<TenantId, TenantTokenBuckets>>,
    /// Only measures the demand where there is no limit. It is kept apart, because no other node needs to poll it.
    unlimited: Mutex<HashMap<TenantId, TenantTokenBuckets>>,
}

/// This node's max-min fair share of `rate`, given the ascending demand on the other nodes.
fn fair_share(rate: f64, peer_demand: &[f64]) -> f64 {
    let (mut left, mut remaining_nodes) = (rate, peer_demand.len() as f64 + 1.0);
    for demand in peer_demand.iter().take_while(|demand| **demand < rate) {
        if *demand >= left / remaining_nodes {
            break;
        }
        (left, remaining_nodes) = (left - demand, remaining_nodes - 1.0);
    }
    left / remaining_nodes
}

impl TokenBucket {
    fn demand_at(&self, now: Duration) -> f64 {
        let elapsed_s = now.saturating_sub(self.updated_at).as_secs_f64();
        self.demand * (-elapsed_s / DEMAND_WINDOW.as_secs_f64()).exp()
    }

    fn add_demand(&mut self, n: f64, now: Duration) {
        (self.demand, self.updated_at) = (self.demand_at(now) + n / DEMAND_WINDOW.as_secs_f64(), now);
    }

    /// Takes `n` tokens, or returns how long to wait.
    fn take(&mut self, n: f64, rate: RateLimit, now: Duration) -> Result<(), Duration> {
        let local_rate = fair_share(rate.per_second, &self.peer_demand);
        let elapsed_s = now.saturating_sub(self.updated_at).as_secs_f64();
        let burst = if rate.burst > 0.0 { rate.burst } else { rate.per_second * DEFAULT_BURST_S };
        let capacity = burst * local_rate / rate.per_second;
        let tokens = self.tokens.map_or(capacity, |tokens| (tokens + local_rate * elapsed_s).min(capacity));
        self.add_demand(n, now);
        let is_admitted = tokens > 0.0;
        let tokens = if is_admitted { tokens - n } else { tokens };
        let wait = Duration::from_secs_f64((-tokens / local_rate).clamp(0.0, MAX_WAIT_S));
        (self.tokens, self.available_at) = (Some(tokens), now + wait);
        if is_admitted { Ok(()) } else { Err(wait) }
    }

    fn is_idle(&self, now: Duration) -> bool {
        now.saturating_sub(self.available_at) >= IDLE_TIMEOUT
    }
}

impl RateLimiter {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, tenants: Mutex::default(), unlimited: Mutex::default() }
    }

    /// Applies the request rate limit. The error includes the retry delay.
    pub fn admit_request(&self, tenant: &TenantId, limits: &Limits) -> Result<(), IngestError> {
        let rate = RateLimit { per_second: limits.request_rate, burst: limits.request_burst_size as f64 };
        self.admit(tenant, limits, ("requests", "limits.request_rate"), 1, rate, |buckets| &mut buckets.requests)
    }

    /// Applies the sample rate limit. The error includes the retry delay.
    pub fn admit_samples(&self, tenant: &TenantId, limits: &Limits, samples: usize) -> Result<(), IngestError> {
        let rate = RateLimit { per_second: limits.ingestion_rate, burst: limits.ingestion_burst_size as f64 };
        self.admit(tenant, limits, ("samples", "limits.ingestion_rate"), samples, rate, |buckets| &mut buckets.samples)
    }

    fn admit(
        &self,
        tenant: &TenantId,
        limits: &Limits,
        (what, setting): (&'static str, &'static str),
        n: usize,
        rate: RateLimit,
        bucket: impl Fn(&mut TenantTokenBuckets) -> &mut TokenBucket,
    ) -> Result<(), IngestError> {
        if n == 0 {
            return Ok(());
        }
        let now = self.clock.monotonic();
        if rate.per_second <= 0.0 {
            bucket(self.unlimited.lock().entry(tenant.clone()).or_default()).add_demand(n as f64, now);
            return Ok(());
        }
        let mut tenants = self.tenants.lock();
        let result = match tenants.get_mut(tenant) {
            Some(buckets) => bucket(buckets).take(n as f64, rate, now),
            None => bucket(tenants.entry(tenant.clone()).or_default()).take(n as f64, rate, now),
        };
        result.map_err(|wait| IngestError::RateLimited {
            what,
            setting,
            per_second: rate.per_second,
            wait_s: wait.as_secs() + 1,
            respond_with_429: limits.rate_limits_answer_429,
        })
    }

    /// The demand on this node of each tenant that has a rate limit.
    pub fn demands(&self) -> Vec<TenantRate> {
        let (now, tenants) = (self.clock.monotonic(), self.tenants.lock());
        let demand = |(tenant, buckets): (&TenantId, &TenantTokenBuckets)| TenantRate {
            tenant: tenant.as_str().to_owned(),
            samples: buckets.samples.demand_at(now),
            requests: buckets.requests.demand_at(now),
        };
        tenants.iter().map(demand).collect()
    }

    /// The demand of each tenant, with or without a limit. Drops idle tenants without one.
    pub(crate) fn all_demands(&self) -> Vec<TenantRate> {
        let (now, mut demands) = (self.clock.monotonic(), BTreeMap::<TenantId, [f64; 2]>::new());
        let is_used =
            |bucket: &TokenBucket| bucket.demand > 0.0 && now.saturating_sub(bucket.updated_at) < IDLE_TIMEOUT;
        self.unlimited.lock().retain(|_, buckets| is_used(&buckets.samples) || is_used(&buckets.requests));
        for tenants in [&self.tenants, &self.unlimited] {
            for (tenant, buckets) in tenants.lock().iter() {
                let [samples, requests] = demands.entry(tenant.clone()).or_default();
                *samples += buckets.samples.demand_at(now);
                *requests += buckets.requests.demand_at(now);
            }
        }
        demands
            .iter()
            .map(|(tenant, &[samples, requests])| TenantRate { tenant: tenant.to_string(), samples, requests })
            .collect()
    }

    /// Records the demand that the other nodes reported, and drops idle tenants.
    fn update_peer_demand(&self, replies: &[Vec<TenantRate>]) {
        let mut peer_demand: BTreeMap<&str, (Vec<f64>, Vec<f64>)> = BTreeMap::new();
        for rate in replies.iter().flatten() {
            let (samples, requests) = peer_demand.entry(&rate.tenant).or_default();
            samples.push(rate.samples);
            requests.push(rate.requests);
        }
        let now = self.clock.monotonic();
        let mut tenants = self.tenants.lock();
        tenants.retain(|_, buckets| !(buckets.samples.is_idle(now) && buckets.requests.is_idle(now)));
        for (tenant, buckets) in tenants.iter_mut() {
            let (mut samples, mut requests) = peer_demand.remove(tenant.as_str()).unwrap_or_default();
            samples.sort_by(f64::total_cmp);
            requests.sort_by(f64::total_cmp);
            (buckets.samples.peer_demand, buckets.requests.peer_demand) = (samples, requests);
        }
    }

    /// Polls the other nodes' demand while any tenant has a rate limit, until dropped. Nodes that do not respond, or
    /// whose release lacks rate limits, count as having no demand.
    pub async fn poll_peers(self: Arc<Self>, me: NodeId, views: Views, peers: Peers) {
        loop {
            tokio::time::sleep(until_next(POLL_INTERVAL, &*self.clock)).await;
            if self.tenants.lock().is_empty() {
                continue;
            }
            let state = views.current();
            let others = state.nodes.keys().copied().filter(|node| *node != me);
            let polls = others.map(|node| {
                let (peers, limit) = (&peers, peers.timing().reply_deadline(node, POLL_TIMEOUT));
                async move { tokio::time::timeout(limit, peers.rates_of(node, limit)).await.ok()?.ok() }
            });
            let replies: Vec<Vec<TenantRate>> = join_all(polls).await.into_iter().flatten().collect();
            self.update_peer_demand(&replies);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::clock::ManualClock;
    use metrolith_model::error::{HasKind, Kind};

    fn limits() -> Limits {
        Limits { ingestion_rate: 1000.0, ..Limits::default() }
    }

    #[test]
    fn a_node_gets_the_rate_that_others_leave_unused() {
        assert_eq!(fair_share(900.0, &[]), 900.0);
        assert_eq!(fair_share(900.0, &[0.0, 100.0]), 800.0);
        assert_eq!(fair_share(900.0, &[100.0, 5000.0]), 400.0);
        assert_eq!(fair_share(900.0, &[900.0, 900.0]), 300.0);
    }

    #[test]
    fn enforces_the_rate_and_returns_a_retry_delay() {
        let (clock, tenant) = (Arc::new(ManualClock::at(0)), TenantId::anonymous());
        let rates = RateLimiter::new(clock.clone());
        let send = |samples| rates.admit_samples(&tenant, &limits(), samples);
        send(12_500).unwrap();
        let error = send(1).unwrap_err();
        assert_eq!(error.kind(), Kind::Unavailable);
        assert!(error.to_string().contains("limits.ingestion_rate (1000 per second): retry in 3 s"), "{error}");
        let mut admitted_samples = 12_500;
        for second in 1..=100 {
            clock.set(second * 1000);
            admitted_samples += (0..5).filter(|_| send(500).is_ok()).count() * 500;
        }
        assert!(
            (110_000..=110_500).contains(&admitted_samples),
            "a burst, and a thousand each second: {admitted_samples}"
        );
        let with_429 = Limits { rate_limits_answer_429: true, ..limits() };
        assert_eq!(rates.admit_samples(&tenant, &with_429, 1).unwrap_err().kind(), Kind::Limited);
        assert!(rates.admit_samples(&tenant, &Limits::default(), usize::MAX).is_ok(), "no limit");
    }

    #[test]
    fn an_explicit_burst_replaces_the_default() {
        for (ingestion_burst_size, admitted) in [(0, 100), (500, 5), (20_000, 200)] {
            let (rates, limits) =
                (RateLimiter::new(Arc::new(ManualClock::at(0))), Limits { ingestion_burst_size, ..limits() });
            let requests = (0..300).filter(|_| rates.admit_samples(&TenantId::anonymous(), &limits, 100).is_ok());
            assert_eq!(requests.count(), admitted);
        }
    }

    #[test]
    fn nodes_share_a_rate_by_demand() {
        let (clock, tenant) = (Arc::new(ManualClock::at(0)), TenantId::anonymous());
        let nodes = [(); 2].map(|()| RateLimiter::new(clock.clone()));
        let mut admitted_samples = [0, 0];
        for tick in 0..600 {
            clock.set(tick * 500);
            // The second node receives 200 samples per second, the first more than the limit.
            for (node, n) in [(0, 1000), (1, 100)] {
                admitted_samples[node] += if nodes[node].admit_samples(&tenant, &limits(), n).is_ok() { n } else { 0 };
            }
            nodes[0].update_peer_demand(&[nodes[1].demands()]);
            nodes[1].update_peer_demand(&[nodes[0].demands()]);
        }
        assert_eq!(admitted_samples[1], 60_000, "the second node rejects nothing");
        assert!((240_000..=262_000).contains(&admitted_samples[0]), "{admitted_samples:?}");
        clock.set(1_000_000);
        nodes[0].update_peer_demand(&[]);
        assert!(nodes[0].demands().is_empty(), "idle tenants are dropped");
    }
}
