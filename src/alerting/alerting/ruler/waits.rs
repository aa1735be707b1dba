//! Makes rules wait until the samples for a slot have arrived.
//!
//! *Flow:*
//! 1. The node that stores a pushed request records its arrival.
//! 2. Once a second it reports the arrivals of the tenants whose rules wait (`arrivals`).
//! 3. A group waits for the slowest sender of the tenants that it reads, and for their running scrapes.
//!
//! *Invariants:* without such arrivals nothing is proposed. For a sender that the replicated state lacks, as in a cluster
//! with earlier releases, a node goes by the requests that it has stored itself.
//!
//! *Not here:* the estimate for one sender (`sender`), scheduling (`group_task`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::watch;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::running_scrapes::{RunningScrape, RunningScrapes, reported_wait_ms};
use crate::alerting::messages::{Arrival, RecordArrivals, Sender, SenderReport, Senders};
use crate::alerting::replicated::client::Client;
use crate::alerting::replicated::definition::{Definition, GroupKey};
use crate::alerting::replicated::liveness::Liveness;
use crate::config::LiveConfig;
use crate::env::Clock;
use crate::meta::protocol;
use crate::model::cold::CollectTree;
use crate::model::labels::LabelIter;
use crate::model::{Batch, TenantId, TimeRange};
use crate::rules::compiled::CompiledRule;
use crate::rules::inputs;

const REPORT_INTERVAL_MS: i64 = 1000;
/// A report is usually applied on all nodes after this time.
const REPORT_LATENCY_MS: i64 = 250;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the tenants whose rules wait are listed again, because a changed setting redefines no group.
const RELIST_INTERVAL: Duration = Duration::from_secs(10);
/// The time that other nodes need to notice a tenant's first group and report its senders.
const FIRST_REPORT_MS: i64 = 500;
/// Bounds the state of a tenant. Senders with the same number count as one. Higher numbers are scraping nodes.
const SENDERS_PER_TENANT: u64 = 256;
/// Prefixes of the `User-Agent` of programs that send continuously.
const SCRAPERS: [&str; 6] = ["Prometheus/", "Alloy/", "GrafanaAgent/", "vmagent", "opentelemetry-collector", "otelcol"];

/// The jobs are read from this many of a tenant's first requests, and then from one in so many.
const SAMPLED_REQUESTS: (u64, u64) = (1000, 17);
const ALL_JOBS: u64 = u64::MAX;

fn job_bit(job: &str) -> u64 {
    1 << (xxh3_64(job.as_bytes()) % 64)
}

fn jobs_of(batch: &Batch) -> u64 {
    let job = |row| LabelIter::over(batch.labels_of(row)).find(|(name, _)| *name == "job").map_or("", |(_, job)| job);
    batch.series.iter().fold(0, |jobs, row| jobs | job_bit(job(row)))
}

/// When to look again at a slot that is `ahead_ms` ahead of the samples that have arrived; 0 if it is not ahead. It
/// becomes evaluable as time passes or with the next reports. Groups that wait wake up together.
pub(super) fn recheck_delay_ms(ahead_ms: i64, now_ms: i64) -> i64 {
    let interval_ms = match ahead_ms {
        ..=0 => return 0,
        1..REPORT_INTERVAL_MS => REPORT_LATENCY_MS,
        _ => REPORT_INTERVAL_MS,
    };
    interval_ms - (now_ms - REPORT_LATENCY_MS).rem_euclid(interval_ms)
}

/// Tells the senders of a tenant apart.
#[derive(Debug, Clone, Copy)]
pub struct SenderId {
    number: u32,
    is_scraper: bool,
}

impl SenderId {
    pub fn new(address: &str, user_agent: &str) -> Self {
        let is_scraper = SCRAPERS.iter().any(|prefix| user_agent.starts_with(prefix));
        // An upgraded program is the same sender.
        let program = user_agent.split('/').next().unwrap_or_default();
        let hash = xxh3_64_with_seed(address.as_bytes(), xxh3_64(program.as_bytes())) % SENDERS_PER_TENANT;
        // The lowest bit keeps scrapers apart from other programs.
        Self { number: (hash as u32 & !1) | u32::from(is_scraper), is_scraper }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct WaitLabels {
    tenant: String,
}

#[derive(Debug, Clone, Default)]
pub struct WaitMetrics(Family<WaitLabels, Gauge<f64, AtomicU64>>);

impl WaitMetrics {
    pub fn register(registry: &mut Registry) -> Self {
        let (metrics, help) = (Self::default(), "How long rules wait for the samples of a tenant's senders");
        registry.register_with_unit("rule_wait", help, Unit::Seconds, metrics.0.clone());
        metrics
    }
}

/// The requests that this node has stored.
#[derive(Default)]
struct LocalArrivals {
    senders: Senders,
    unreported: BTreeMap<(TenantId, u32), Arrival>,
    /// The number of requests of each tenant that rules wait for.
    requests: BTreeMap<TenantId, u64>,
}

impl LocalArrivals {
    /// Counts a request, and returns whether to read its jobs.
    fn is_sampled(&mut self, tenant: &TenantId) -> bool {
        let Some(count) = self.requests.get_mut(tenant) else { return false };
        *count += 1;
        *count <= SAMPLED_REQUESTS.0 || count.is_multiple_of(SAMPLED_REQUESTS.1)
    }

    fn add_jobs(&mut self, tenant: &TenantId, id: SenderId, jobs: u64) {
        if let Some(sender) =
            self.senders.tenants.get_mut(tenant.as_str()).and_then(|all| all.senders.get_mut(&id.number))
        {
            sender.jobs |= jobs;
        }
    }

    fn record(&mut self, tenant: &TenantId, id: SenderId, times: TimeRange, at_ms: i64) {
        let arrival = Arrival { at_ms, oldest_ms: times.start, newest_ms: times.end, lag_ms: at_ms - times.start };
        let senders = &mut self.senders.tenants.entry(tenant.as_str().to_owned()).or_default().senders;
        senders.entry(id.number).or_insert_with(|| Sender::new(id.is_scraper, arrival)).observe(arrival);
        self.unreported.entry((tenant.clone(), id.number)).or_insert(arrival).merge(arrival);
    }

    /// Takes what `replicated` lacks of the senders of `tenants`. `amend` may change or drop a known one's arrival.
    fn take_report(
        &mut self,
        tenants: &BTreeSet<TenantId>,
        replicated: &Senders,
        now_ms: i64,
        amend: impl Fn(&Sender, Arrival) -> Option<Arrival>,
    ) -> RecordArrivals {
        self.senders.prune(now_ms);
        let (unreported, mut reports) = (std::mem::take(&mut self.unreported), Vec::new());
        for tenant in tenants {
            for (&sender, local) in self.senders.of(tenant.as_str()) {
                let known = replicated.tenants.get(tenant.as_str()).and_then(|all| all.senders.get(&sender));
                let arrival = unreported.get(&(tenant.clone(), sender)).copied();
                let arrival = known.map_or(arrival, |known| amend(known, arrival?));
                let is_new = known.is_none() && local.may_be_awaited() && !local.is_outdated(now_ms);
                if is_new || (known.is_some() && arrival.is_some()) {
                    let measured = is_new.then(|| local.clone());
                    reports.push(SenderReport {
                        tenant: tenant.as_str().to_owned(),
                        sender,
                        arrival,
                        measured,
                        jobs: local.jobs,
                    });
                }
            }
        }
        RecordArrivals { now_ms, reports }
    }

    fn wait_ms(&self, tenant: &str, replicated: &Senders, now_ms: i64, jobs: u64) -> i64 {
        self.longest_ms(tenant, replicated, |sender| sender.wait_for_jobs_ms(jobs, now_ms))
    }

    fn longest_ms(&self, tenant: &str, replicated: &Senders, wait_ms: impl Fn(&Sender) -> i64) -> i64 {
        let only_local = self.senders.of(tenant).filter(|(sender, _)| !replicated.contains(tenant, **sender));
        replicated.of(tenant).chain(only_local).map(|(_, sender)| wait_ms(sender)).max().unwrap_or(0)
    }
}

pub struct SenderWaits {
    liveness: Arc<Liveness>,
    client: Client,
    config: LiveConfig,
    clock: Arc<dyn Clock>,
    metrics: WaitMetrics,
    /// Locked after the replicated state, so that a write never waits for that.
    local: Mutex<LocalArrivals>,
    scrapes: RunningScrapes,
    /// The jobs that each group reads, if this node has run it.
    jobs: Mutex<BTreeMap<GroupKey, u64>>,
}

impl SenderWaits {
    pub fn new(liveness: Arc<Liveness>, client: Client, config: LiveConfig, metrics: WaitMetrics) -> Arc<Self> {
        let (local, scrapes, jobs) = Default::default();
        let clock = Arc::clone(&client.meta.clock);
        Arc::new(Self { liveness, clock, client, config, metrics, local, scrapes, jobs })
    }

    /// Records that samples at `times` have just been stored.
    pub fn record(&self, tenant: &TenantId, sender: SenderId, times: TimeRange, batch: &Batch) {
        let mut local = self.local.lock();
        local.record(tenant, sender, times, self.clock.now_ms());
        let is_sampled = local.is_sampled(tenant);
        drop(local);
        if is_sampled && self.client.meta.views.current().protocol_level() >= protocol::REACH {
            let jobs = jobs_of(batch);
            self.local.lock().add_jobs(tenant, sender, jobs);
        }
    }

    pub(super) fn track(&self, key: &GroupKey, rules: &[CompiledRule]) {
        let jobs = rules.iter().flat_map(|rule| inputs::jobs(&rule.query));
        self.jobs.lock().insert(key.clone(), jobs.fold(0, |jobs, job| jobs | job.map_or(ALL_JOBS, job_bit)));
    }

    /// Announces a scrape. The caller keeps the result until it has stored the samples or given them up.
    pub fn expect_scrape(&self, tenant: &TenantId, tick_ms: i64) -> RunningScrape {
        self.scrapes.start(tenant, tick_ms)
    }

    /// The number under which this node reports its scrapes.
    fn own_number(&self) -> u32 {
        (SENDERS_PER_TENANT + self.liveness.me.0) as u32
    }

    /// How long after a slot the group is evaluated at present.
    pub fn wait_ms(&self, key: &GroupKey, definition: &Definition) -> i64 {
        let now_ms = self.clock.now_ms();
        now_ms - self.evaluable_until_ms(key, definition, now_ms)
    }

    /// The newest time for which the group's samples have arrived. It may jump, in either direction.
    pub(crate) fn evaluable_until_ms(&self, key: &GroupKey, definition: &Definition, now_ms: i64) -> i64 {
        let is_new = self.client.state.group(key).is_some_and(|group| group.position.is_none());
        let least_ms = if is_new && self.client.meta.views.current().nodes.len() > 1 {
            FIRST_REPORT_MS + self.liveness.slack_ms()
        } else {
            0
        };
        let tenants = self.awaited_tenants(key, definition);
        let jobs = self.jobs.lock().get(key).copied().unwrap_or(ALL_JOBS);
        now_ms - tenants.iter().map(|tenant| self.tenant_wait_ms(tenant, now_ms, jobs).max(least_ms)).max().unwrap_or(0)
    }

    /// By how much the group may be behind because a long wait has just ended, which makes many slots due at once.
    pub(super) fn released_ms(&self, key: &GroupKey, definition: &Definition) -> i64 {
        let (tenants, now_ms) = (self.awaited_tenants(key, definition), self.clock.now_ms());
        let state = self.client.state.read();
        let local = self.local.lock();
        let longest_ms = |wait_ms: fn(&Sender, i64) -> i64| {
            let of = |tenant: &TenantId| local.longest_ms(tenant.as_str(), &state.senders, |s| wait_ms(s, now_ms));
            tenants.iter().map(of).max().unwrap_or(0)
        };
        longest_ms(Sender::fading_wait_ms) - longest_ms(Sender::wait_ms)
    }

    fn tenant_wait_ms(&self, tenant: &TenantId, now_ms: i64, jobs: u64) -> i64 {
        let (is_flapping, slack_ms, state) =
            (self.liveness.is_flapping(), self.liveness.slack_ms(), self.client.state.read());
        let mut pushed_ms = self.local.lock().wait_ms(tenant.as_str(), &state.senders, now_ms, jobs);
        if is_flapping {
            let bare_ms = self.local.lock().longest_ms(tenant.as_str(), &state.senders, |s| s.bare_wait_ms(now_ms));
            pushed_ms = pushed_ms.min(bare_ms);
        }
        let is_other_node = |number: u32| u64::from(number) >= SENDERS_PER_TENANT && number != self.own_number();
        let nodes = state.senders.of(tenant.as_str()).filter(|(number, _)| is_other_node(**number));
        let scraped_ms = nodes.map(|(_, node)| reported_wait_ms(node, now_ms, slack_ms));
        scraped_ms.chain(self.scrapes.wait_ms(tenant, now_ms)).fold(pushed_ms, i64::max)
    }

    /// The tenants that a group reads, or none if it has an explicit query offset.
    fn awaited_tenants(&self, key: &GroupKey, definition: &Definition) -> Vec<TenantId> {
        let has_offset = definition.group.query_offset_ms.is_some() || definition.query_offset_ms != 0;
        if has_offset || self.config.rule_query_offset_of(&key.tenant).is_some() {
            return Vec::new();
        }
        definition.tenants_read(key)
    }

    /// Reports arrivals until dropped, which is safe at any point. `redefined` signals changes of the groups.
    #[metrolith_macros::boxed]
    pub async fn run(self: Arc<Self>, mut redefined: watch::Receiver<()>) {
        let (mut tenants, mut relist_at) = (BTreeSet::new(), Duration::ZERO);
        loop {
            // Evaluations start on whole seconds too, so they share the wake-up and the log sync.
            let delay_ms = REPORT_INTERVAL_MS - self.clock.now_ms().rem_euclid(REPORT_INTERVAL_MS);
            let is_redefined = tokio::select! {
                biased;
                Ok(()) = redefined.changed() => true,
                () = tokio::time::sleep(Duration::from_millis(delay_ms.unsigned_abs())) => false,
            };
            if is_redefined || self.clock.monotonic() >= relist_at {
                relist_at = self.clock.monotonic() + RELIST_INTERVAL;
                self.relist(&mut tenants);
            }
            self.report(&tenants).await;
            for tenant in &tenants {
                let seconds = self.tenant_wait_ms(tenant, self.clock.now_ms(), ALL_JOBS) as f64 / 1e3;
                self.metrics.0.get_or_create(&WaitLabels { tenant: tenant.to_string() }).set(seconds);
            }
        }
    }

    /// Updates the list of the tenants that any group waits for.
    fn relist(&self, tenants: &mut BTreeSet<TenantId>) {
        let state = self.client.state.read();
        let awaited = state.groups.iter().flat_map(|(key, group)| self.awaited_tenants(key, &group.definition));
        let before = std::mem::replace(tenants, awaited.collect_tree());
        self.jobs.lock().retain(|key, _| state.groups.contains_key(key));
        self.local.lock().requests.extend(tenants.difference(&before).map(|tenant| (tenant.clone(), 0)));
        for tenant in before.difference(tenants) {
            self.local.lock().requests.remove(tenant);
            self.metrics.0.remove(&WaitLabels { tenant: tenant.to_string() });
        }
    }

    /// A lost report is not repeated: rules then wait for the next one.
    async fn report(&self, tenants: &BTreeSet<TenantId>) {
        let (is_flapping, slack_ms) = (self.liveness.is_flapping(), self.liveness.slack_ms());
        let mut command = {
            let (state, now_ms) = (self.client.state.read(), self.clock.now_ms());
            let resumed_ms = state.available_since_ms(now_ms - slack_ms).unwrap_or(0).max(self.liveness.started_ms());
            let amend = |sender: &Sender, arrival: Arrival| match sender.is_misled_by(arrival, resumed_ms) {
                // In a crash loop there may be nothing but backlogs, so they must move the watermark.
                true => is_flapping.then(|| sender.at_usual_lag(arrival)),
                false => Some(arrival),
            };
            self.local.lock().take_report(tenants, &state.senders, now_ms, amend)
        };
        if self.client.meta.views.current().nodes.len() > 1 {
            let (number, now_ms) = (self.own_number(), command.now_ms);
            command.reports.extend(tenants.iter().filter_map(|tenant| self.scrapes.report(tenant, number, now_ms)));
        }
        let level = self.client.meta.views.current().protocol_level();
        if command.reports.is_empty() || level < protocol::ALERTING_SECTIONS {
            return;
        }
        let outcome = tokio::time::timeout(self.client.deadline(PROPOSAL_TIMEOUT), self.client.propose(&command)).await;
        if !matches!(outcome, Ok(Ok(Ok(())))) {
            tracing::debug!(?outcome, "cannot report the arrival of samples to the alerting group");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alerting::replicated::command::Command;
    use crate::alerting::replicated::state::State;
    use crate::alerting::replicated::{dispatch, snapshot};

    #[test]
    fn a_waiting_group_wakes_once_per_report_until_its_slot_is_near() {
        assert_eq!([-1, 0, 400, 9000].map(|ahead_ms| recheck_delay_ms(ahead_ms, 7300)), [0, 0, 200, 950]);
    }

    #[test]
    fn any_node_waits_for_the_slowest_sender_wherever_its_requests_arrive() {
        let (tenant, without_rules) = (TenantId::new("t").unwrap(), TenantId::new("other").unwrap());
        let [fast, slow] = ["10.0.0.1", "10.0.0.2"].map(|address| SenderId::new(address, "Prometheus/3.5.0"));
        let mut state = State { level: protocol::ALERTING_SECTIONS, ..State::default() };
        let mut nodes: [LocalArrivals; 2] = Default::default();
        let (tenants, mut now) = (BTreeSet::from([tenant.clone()]), 1_700_000_000_000_i64);
        for second in 0..120 {
            now += 1000;
            let node = &mut nodes[second % 2];
            node.record(&without_rules, fast, TimeRange::new(now, now), now);
            node.record(&tenant, fast, TimeRange::new(now, now), now);
            if second < 100 {
                node.record(&tenant, slow, TimeRange::new(now - 8000, now - 8000), now);
            }
            let report = node.take_report(&tenants, &state.senders, now, |_, arrival| Some(arrival));
            dispatch::apply(&mut state, second as u64, &Command::encode(&report)).unwrap();
            if second == 99 {
                assert_eq!(LocalArrivals::default().wait_ms("t", &state.senders, now, ALL_JOBS), 8500);
                assert_eq!(node.wait_ms("t", &Senders::default(), now, ALL_JOBS), 8500, "before the protocol level");
            }
        }
        assert_eq!(nodes[0].wait_ms("t", &state.senders, now, ALL_JOBS), 27_500, "the slow sender stalls");
        assert!(nodes[0].take_report(&tenants, &state.senders, now, |_, arrival| Some(arrival)).reports.is_empty());
        assert_eq!(state.senders.tenants.len(), 1);
        assert_eq!(snapshot::decode(&snapshot::encode(&state).flatten().collect::<Vec<u8>>()).unwrap(), state);
        state.senders.prune(now + 600_000);
        assert!(state.senders.tenants.is_empty());
    }

    #[test]
    fn a_stopped_sender_holds_up_only_the_groups_that_read_its_jobs() {
        let (mut local, tenant, id) =
            (LocalArrivals::default(), TenantId::anonymous(), SenderId::new("", "Prometheus/3"));
        (100..200).for_each(|s| local.record(&tenant, id, TimeRange::new(s * 1000, s * 1000), s * 1000 + 1000));
        local.add_jobs(&tenant, id, job_bit("db"));
        let wait_s = |jobs| local.wait_ms(tenant.as_str(), &Senders::default(), 240_000, jobs) / 1000;
        assert_eq!([ALL_JOBS, job_bit("db"), job_bit("web")].map(wait_s), [40, 40, 1]);
    }
}
