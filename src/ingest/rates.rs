//! Cluster-wide rate limits per tenant.
//!
//! *Terms:* a tenant's *demand* on a node is the rate it sends there, admitted or not, averaged over ten seconds.
//!
//! *Invariants:* a node admits the part of the rate that the other nodes' demand leaves unused, and at least an equal
//! share. A request is admitted or rejected in full. It may overdraw the tokens, in which case later requests wait
//! longer.
//!
//! *Not here:* the node's own capacity (`gate`), series limits (`rooms`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;

use super::IngestError;
use crate::config::Limits;
use crate::env::Clock;
use crate::meta::Views;
use crate::model::{NodeId, TenantId};
use crate::peers::Peers;
use crate::proto::v1::TenantRate;

/// Time constant of the moving average of demand.
const AVERAGED: Duration = Duration::from_secs(10);
/// How often nodes poll each other's demand.
const INTERVAL: Duration = Duration::from_secs(1);
const ANSWER: Duration = Duration::from_millis(500);
/// A tenant's state is dropped after this long without a request.
const FORGOTTEN: Duration = Duration::from_secs(60);

/// The default burst, in seconds of the rate. Senders send an entire scrape at once.
const DEFAULT_BURST_S: f64 = 10.0;
/// Maximum retry delay returned to a tenant, seconds.
const LONGEST_WAIT_S: f64 = 3600.0;

#[derive(Debug, Clone, Copy)]
struct Rate {
    per_second: f64,
    /// Cluster-wide token capacity; 0 selects the default.
    burst: f64,
}

/// A token bucket for one limit of one tenant, with the demand that determines its refill rate.
#[derive(Debug, Default)]
struct Flow {
    /// Negative after an overdraft; `None` before the first request.
    room: Option<f64>,
    demand: f64,
    /// When `tokens` and `demand` were last updated.
    at: Duration,
    /// When tokens are available again.
    free_at: Duration,
    /// The demand on each of the other nodes, ascending.
    elsewhere: Vec<f64>,
}

#[derive(Debug, Default)]
struct Flows {
    samples: Flow,
    requests: Flow,
}

/// Enforces the tenants' rate limits.
pub struct Rates {
    clock: Arc<dyn Clock>,
    tenants: Mutex<HashMap<TenantId, Flows>>,
}

/// This node's max-min fair share of `rate`, given the ascending demand on the other nodes.
fn share(rate: f64, elsewhere: &[f64]) -> f64 {
    let (mut left, mut sharers) = (rate, elsewhere.len() as f64 + 1.0);
    for demand in elsewhere.iter().take_while(|demand| **demand < rate) {
        if *demand >= left / sharers {
            break;
        }
        (left, sharers) = (left - demand, sharers - 1.0);
    }
    left / sharers
}

impl Flow {
    fn demand_at(&self, now: Duration) -> f64 {
        let passed = now.saturating_sub(self.at).as_secs_f64();
        self.demand * (-passed / AVERAGED.as_secs_f64()).exp()
    }

    /// Takes `n` tokens, or returns how long to wait.
    fn take(&mut self, n: f64, rate: Rate, now: Duration) -> Result<(), Duration> {
        let own = share(rate.per_second, &self.elsewhere);
        let passed = now.saturating_sub(self.at).as_secs_f64();
        let burst = if rate.burst > 0.0 { rate.burst } else { rate.per_second * DEFAULT_BURST_S };
        let most = burst * own / rate.per_second;
        let room = self.room.map_or(most, |room| (room + own * passed).min(most));
        (self.demand, self.at) = (self.demand_at(now) + n / AVERAGED.as_secs_f64(), now);
        let is_let_in = room > 0.0;
        let room = if is_let_in { room - n } else { room };
        let wait = Duration::from_secs_f64((-room / own).clamp(0.0, LONGEST_WAIT_S));
        (self.room, self.free_at) = (Some(room), now + wait);
        if is_let_in { Ok(()) } else { Err(wait) }
    }

    fn is_forgotten(&self, now: Duration) -> bool {
        now.saturating_sub(self.free_at) >= FORGOTTEN
    }
}

impl Rates {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, tenants: Mutex::default() }
    }

    /// Applies the request rate limit. The error includes the retry delay.
    pub fn admit_request(&self, tenant: &TenantId, limits: &Limits) -> Result<(), IngestError> {
        let rate = Rate { per_second: limits.request_rate, burst: limits.request_burst_size as f64 };
        self.admit(tenant, limits, ("requests", "limits.request_rate"), 1, rate, |flows| &mut flows.requests)
    }

    /// Applies the sample rate limit. The error includes the retry delay.
    pub fn admit_samples(&self, tenant: &TenantId, limits: &Limits, samples: usize) -> Result<(), IngestError> {
        let rate = Rate { per_second: limits.ingestion_rate, burst: limits.ingestion_burst_size as f64 };
        self.admit(tenant, limits, ("samples", "limits.ingestion_rate"), samples, rate, |flows| &mut flows.samples)
    }

    fn admit(
        &self,
        tenant: &TenantId,
        limits: &Limits,
        (what, setting): (&'static str, &'static str),
        n: usize,
        rate: Rate,
        flow: impl Fn(&mut Flows) -> &mut Flow,
    ) -> Result<(), IngestError> {
        if rate.per_second <= 0.0 || n == 0 {
            return Ok(());
        }
        let now = self.clock.monotonic();
        let mut tenants = self.tenants.lock();
        let taken = match tenants.get_mut(tenant) {
            Some(flows) => flow(flows).take(n as f64, rate, now),
            None => flow(tenants.entry(tenant.clone()).or_default()).take(n as f64, rate, now),
        };
        taken.map_err(|wait| IngestError::TooFast {
            what,
            setting,
            per_second: rate.per_second,
            wait_s: wait.as_secs() + 1,
            is_final: limits.rate_limits_answer_429,
        })
    }

    /// The demand of each rate-limited tenant on this node.
    pub fn demands(&self) -> Vec<TenantRate> {
        let (now, tenants) = (self.clock.monotonic(), self.tenants.lock());
        let demand = |(tenant, flows): (&TenantId, &Flows)| TenantRate {
            tenant: tenant.as_str().to_owned(),
            samples: flows.samples.demand_at(now),
            requests: flows.requests.demand_at(now),
        };
        tenants.iter().map(demand).collect()
    }

    /// Records the demand that the other nodes reported, and drops idle tenants.
    fn hear(&self, replies: &[Vec<TenantRate>]) {
        let mut elsewhere: BTreeMap<&str, (Vec<f64>, Vec<f64>)> = BTreeMap::new();
        for rate in replies.iter().flatten() {
            let (samples, requests) = elsewhere.entry(&rate.tenant).or_default();
            samples.push(rate.samples);
            requests.push(rate.requests);
        }
        let now = self.clock.monotonic();
        let mut tenants = self.tenants.lock();
        tenants.retain(|_, flows| !(flows.samples.is_forgotten(now) && flows.requests.is_forgotten(now)));
        for (tenant, flows) in tenants.iter_mut() {
            let (mut samples, mut requests) = elsewhere.remove(tenant.as_str()).unwrap_or_default();
            samples.sort_by(f64::total_cmp);
            requests.sort_by(f64::total_cmp);
            (flows.samples.elsewhere, flows.requests.elsewhere) = (samples, requests);
        }
    }

    /// Polls the other nodes' demand while any tenant is rate-limited, until dropped. Nodes that do not respond, or
    /// whose release lacks rate limits, count as having no demand.
    pub async fn compare(self: Arc<Self>, me: NodeId, views: Views, peers: Peers) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if self.tenants.lock().is_empty() {
                continue;
            }
            let state = views.current();
            let others = state.nodes.keys().copied().filter(|node| *node != me);
            let asked = others.map(|node| {
                let peers = &peers;
                async move { tokio::time::timeout(ANSWER, peers.rates_of(node, ANSWER)).await.ok()?.ok() }
            });
            let replies: Vec<Vec<TenantRate>> = join_all(asked).await.into_iter().flatten().collect();
            self.hear(&replies);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::clock::ManualClock;
    use crate::error::{HasKind, Kind};

    fn limits() -> Limits {
        Limits { ingestion_rate: 1000.0, ..Limits::default() }
    }

    #[test]
    fn what_others_do_not_need_is_there_for_this_node() {
        assert_eq!(share(900.0, &[]), 900.0);
        assert_eq!(share(900.0, &[0.0, 100.0]), 800.0);
        assert_eq!(share(900.0, &[100.0, 5000.0]), 400.0);
        assert_eq!(share(900.0, &[900.0, 900.0]), 300.0);
    }

    #[test]
    fn a_tenant_is_held_to_its_rate_and_told_when_to_come_again() {
        let (clock, tenant) = (Arc::new(ManualClock::at(0)), TenantId::anonymous());
        let rates = Rates::new(clock.clone());
        let send = |samples| rates.admit_samples(&tenant, &limits(), samples);
        send(12_500).unwrap();
        let refused = send(1).unwrap_err();
        assert_eq!(refused.kind(), Kind::Unavailable);
        assert!(refused.to_string().contains("limits.ingestion_rate (1000 per second): retry in 3 s"), "{refused}");
        let mut taken = 12_500;
        for second in 1..=100 {
            clock.set(second * 1000);
            taken += (0..5).filter(|_| send(500).is_ok()).count() * 500;
        }
        assert!((110_000..=110_500).contains(&taken), "a burst, and a thousand each second: {taken}");
        let told = Limits { rate_limits_answer_429: true, ..limits() };
        assert_eq!(rates.admit_samples(&tenant, &told, 1).unwrap_err().kind(), Kind::Limited);
        assert!(rates.admit_samples(&tenant, &Limits::default(), usize::MAX).is_ok(), "no limit");
    }

    #[test]
    fn an_explicit_burst_replaces_the_default() {
        for (ingestion_burst_size, admitted) in [(0, 100), (500, 5), (20_000, 200)] {
            let (rates, limits) =
                (Rates::new(Arc::new(ManualClock::at(0))), Limits { ingestion_burst_size, ..limits() });
            let requests = (0..300).filter(|_| rates.admit_samples(&TenantId::anonymous(), &limits, 100).is_ok());
            assert_eq!(requests.count(), admitted);
        }
    }

    #[test]
    fn nodes_share_a_rate_by_what_is_sent_to_them() {
        let (clock, tenant) = (Arc::new(ManualClock::at(0)), TenantId::anonymous());
        let nodes = [(); 2].map(|()| Rates::new(clock.clone()));
        let mut taken = [0, 0];
        for tick in 0..600 {
            clock.set(tick * 500);
            // The second node receives 200 samples per second, the first more than the limit.
            for (node, n) in [(0, 1000), (1, 100)] {
                taken[node] += if nodes[node].admit_samples(&tenant, &limits(), n).is_ok() { n } else { 0 };
            }
            nodes[0].hear(&[nodes[1].demands()]);
            nodes[1].hear(&[nodes[0].demands()]);
        }
        assert_eq!(taken[1], 60_000, "the second node rejects nothing");
        assert!((240_000..=262_000).contains(&taken[0]), "{taken:?}");
        clock.set(1_000_000);
        nodes[0].hear(&[]);
        assert!(nodes[0].demands().is_empty(), "idle tenants are dropped");
    }
}
