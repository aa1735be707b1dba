//! A simulated cluster that scrapes.
//!
//! Each target exposes `requests`, which differs in every scrape, and one series of `generation`, which a test can
//! replace by another.
//!
//! *Invariants:* the only faults are those that a test injects.
//!
//! *Not here:* the tests (`scrape_tests`, `lone_tests`, `memory_tests`, `zone_tests`).

#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::time::sleep;

use super::network::Port;
use super::workload::{select_series, tenant};
use super::world::{NODES, World, has_compared_clocks};
use super::{Options, rules};
use metrolith_alerting::ruler::lone;
use metrolith_catalog::meta::Command;
use metrolith_config::scrape::Scraping;
use metrolith_config::{Config, LiveConfig, LoadedConfig};
use metrolith_env::memory::Memory;
use metrolith_env::rng;
use metrolith_model::{Labels, Matcher, TimeRange, is_stale};
use metrolith_raft::GroupId;
use metrolith_recovery::Recovery;
use metrolith_scrape::job::Job;
use metrolith_scrape::scraper::{Body, Fetch, FetchError};
use metrolith_scrape::target::Target;
use metrolith_scrape::{Manager, Targets};

/// Just longer than a failover.
pub(super) const INTERVAL_MS: i64 = 6_000;
const LATENCY: Duration = Duration::from_millis(300);

/// The targets and the configuration file.
#[derive(Default)]
pub(super) struct Outside {
    file: String,
    pub(super) requests: u64,
    generation: u64,
    pub(super) is_slow: bool,
    /// The nodes that reach no target.
    pub(super) cut_off: BTreeSet<u64>,
    /// By instance.
    pub(super) failures: BTreeMap<&'static str, FetchError>,
    /// The value of `incident`, for the instances that have it.
    incidents: BTreeMap<String, bool>,
    managers: BTreeMap<u64, Arc<Manager>>,
}

struct SimFetch(Port, Arc<Mutex<Outside>>);

impl Fetch for SimFetch {
    fn fetch<'a>(&'a self, _: &'a Job, target: &'a Target) -> BoxFuture<'a, Result<Body, FetchError>> {
        Box::pin(async move {
            let is_slow = self.1.lock().is_slow;
            sleep(if is_slow { 6 * LATENCY } else { LATENCY }).await;
            self.0.world.nodes[&self.0.node].wait_while_paused().await;
            let mut outside = self.1.lock();
            if outside.cut_off.contains(&self.0.node) {
                return Err(FetchError::Unanswered("no route to host".into()));
            }
            if let Some(error) = outside.failures.get(target.labels.get("instance")) {
                return Err(error.clone());
            }
            outside.requests += 1;
            let Outside { requests, generation, .. } = *outside;
            let mut text =
                format!("# TYPE requests counter\nrequests {requests}\ngeneration{{n=\"{generation}\"}} 1\n");
            let incident = outside.incidents.get(target.labels.get("instance"));
            text.extend(incident.map(|is_on| format!("incident {}\n", u8::from(*is_on))));
            Ok(Body::new("text/plain", text))
        })
    }
}

pub(super) fn addresses(count: usize) -> String {
    format!("{:?}", (0..count).map(|n| format!("t{n}")).collect::<Vec<_>>())
}

pub(super) fn job(settings: &str) -> String {
    format!("scrape_configs: [{{job_name: a, scrape_interval: {INTERVAL_MS}ms, scrape_timeout: 2s, {settings}}}]")
}

pub(super) fn static_job(count: usize) -> String {
    job(&format!("static_configs: [{{targets: {}}}]", addresses(count)))
}

pub(super) async fn wait(seconds: u64) {
    sleep(Duration::from_secs(seconds)).await;
}

pub(super) struct Cluster {
    pub(super) world: Arc<World>,
    pub(super) outside: Arc<Mutex<Outside>>,
}

impl Cluster {
    pub(super) async fn without_jobs() -> Self {
        Self::within(Memory::default()).await
    }

    pub(super) async fn within(memory: Memory) -> Self {
        Self::in_zones(0, memory).await
    }

    /// Node `n` is in the zone `z{n % zones}`.
    pub(super) async fn in_zones(zones: u64, memory: Memory) -> Self {
        let seed = (0..100).find(|seed| has_compared_clocks(*seed)).unwrap();
        rng::seed_thread(seed);
        let outside = Arc::new(Mutex::new(Outside { file: "scrape_configs: []".into(), ..Outside::default() }));
        let (for_loader, for_nodes) = (Arc::clone(&outside), Arc::clone(&outside));
        let load = move || {
            let mut config = Config::default();
            (config.scraping, config.query.threads) = (Scraping::from_yaml(&for_loader.lock().file).unwrap(), 1);
            config.alerting = rules::alerting();
            LoadedConfig { config, ..LoadedConfig::default() }
        };
        let mut world = World::new(Options { seed, seconds: 0, planted: None, print: false });
        let settings = Arc::get_mut(&mut world).unwrap();
        settings.config = LiveConfig::within(memory, load(), Box::new(move || Ok(load())), Box::new(|_| {}));
        settings.has_expiring_client = false;
        settings.zones = zones;
        settings.start_more = Some(Box::new(move |port, components, ruler, tasks| {
            let fetch: Arc<dyn Fetch> = Arc::new(SimFetch(port.clone(), Arc::clone(&for_nodes)));
            let connect = move |_: &Job| Ok::<_, String>(Arc::clone(&fetch));
            let manager = components.start_scraping(ruler, Arc::new(connect), &mut Registry::default(), tasks);
            for_nodes.lock().managers.insert(port.node, manager.unwrap());
            tasks.spawn(lone::run(Arc::clone(ruler)));
            components.start_repairs(ruler, tasks);
            tasks
                .spawn(Arc::clone(&ruler.senders).run(ruler.redefined.subscribe(), components.bucket.problems.clone()));
            let recovery = Recovery::new(
                ruler.config.clone(),
                Arc::clone(&ruler.writer.ingest),
                components.editor(),
                ruler.client.clone(),
                "test",
            );
            tasks.spawn(
                components.fitness(&recovery, Arc::clone(&ruler.liveness), &Arc::default(), (false, true)).run(),
            );
        }));
        world.heal();
        world.start_cluster().await;
        wait(3).await;
        Self { world, outside }
    }

    /// Returns once all targets are scraped.
    pub(super) async fn start(file: String) -> Self {
        let cluster = Self::without_jobs().await;
        cluster.reload(file);
        wait(9).await;
        cluster
    }

    pub(super) fn reload(&self, file: String) {
        self.outside.lock().file = file;
        self.world.config.prepare_reload().unwrap().apply();
    }

    pub(super) fn manager(&self, node: u64) -> Arc<Manager> {
        Arc::clone(&self.outside.lock().managers[&node])
    }

    /// Its failure takes longest, because only a leader evicts.
    pub(super) fn leader(&self) -> u64 {
        self.world.group_leader(GroupId::ALERTING).unwrap().0
    }

    pub(super) async fn targets(&self) -> Targets {
        self.manager(self.leader()).targets(&tenant(), None, true, true).await
    }

    pub(super) async fn share_of(&self, node: u64) -> usize {
        self.targets().await.active.iter().filter(|target| target.node == Some(format!("n{node}"))).count()
    }

    pub(super) async fn propose(&self, command: Command) {
        self.world.process(1).unwrap().meta.propose(command).await.unwrap();
    }

    pub(super) fn isolate(&self, node: u64) {
        self.world.network.cut((1..=NODES).flat_map(|other| [(node, other), (other, node)]));
    }

    pub(super) fn set_incident(&self, instance: &str, is_on: bool) {
        self.outside.lock().incidents.insert(instance.to_owned(), is_on);
    }

    pub(super) fn next_generation(&self) {
        self.outside.lock().generation += 1;
    }

    pub(super) async fn series(&self, metric: &str) -> Vec<(Labels, Vec<(i64, f64)>)> {
        let process = self.world.process(self.leader()).unwrap();
        select_series(&process, tenant(), Matcher::equal("__name__", metric), TimeRange::all()).await.unwrap()
    }

    /// Like [`Self::check_samples`], and no two nodes have written the same tick.
    pub(super) async fn check(&self, count: usize, max_missed: i64) {
        self.check_samples(count, max_missed).await;
        let conflicts: u64 = (1..=NODES).map(|node| self.manager(node).context.metrics.conflicts.get()).sum();
        assert_eq!(conflicts, 0, "ticks that two nodes wrote");
    }

    /// Checks that the first `count` targets are scraped, each with at most `max_missed` ticks missing, and that exactly
    /// the series that have ended have a stale marker.
    pub(super) async fn check_samples(&self, count: usize, max_missed: i64) {
        let (generation, now) = (self.outside.lock().generation.to_string(), self.world.now_ms());
        for metric in ["up", "requests", "generation"] {
            let mut living = 0;
            for (labels, samples) in self.series(metric).await {
                let is_listed = labels.get("instance")[1..].parse::<usize>().unwrap() < count;
                let lives = is_listed && ["", generation.as_str()].contains(&labels.get("n"));
                let values: Vec<f64> = samples.iter().map(|(_, v)| *v).take_while(|v| !is_stale(*v)).collect();
                let (first, last) = (samples[0].0, samples[samples.len() - 1].0);
                let shown = format!("{labels} at {now}: {samples:?}");
                assert_eq!(values.len() == samples.len(), lives, "stale markers of {shown}");
                assert!(samples[values.len()..].iter().all(|(_, v)| is_stale(*v)), "false marker in {shown}");
                assert!(values.is_sorted() && values[0] >= 1.0, "values of {shown}");
                assert!(samples.iter().all(|(t, _)| (t - first) % INTERVAL_MS == 0), "doubled sample in {shown}");
                let end = if lives { last.max(now - 1000) } else { last };
                assert!((end - first) / INTERVAL_MS + 1 - samples.len() as i64 <= max_missed, "gaps in {shown}");
                living += usize::from(lives);
            }
            assert_eq!(living, count, "{metric}");
        }
    }
}
