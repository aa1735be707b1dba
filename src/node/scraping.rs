//! Builds this node's scraper, with what supplies its jobs and sends its samples on.
//!
//! *Not here:* scraping (`scrape`), the order of stopping (`node`).

use std::sync::Arc;

use anyhow::Context as _;
use prometheus_client::registry::Registry;
use tokio::task::JoinSet;

use super::components::Components;
use super::roles::RunningRoles;
use metrolith_alerting::alertmanager::dispatch::Dispatcher;
use metrolith_alerting::ruler::group_task::RulerContext;
use metrolith_api::operator;
use metrolith_config::Role;
use metrolith_env::memory::Memory;
use metrolith_env::work::SpawnBoxed;
use metrolith_scrape::job::Job;
use metrolith_scrape::scraper::{self, Fetch, HttpFetch, Scrapers};
use metrolith_scrape::sending;
use metrolith_scrape::{Connect, Context, Manager, Metrics, StoredScrapes};

fn over_http(memory: Memory) -> Connect {
    Arc::new(move |job: &Job| HttpFetch::new(job, &memory).map(|fetch| Arc::new(fetch) as Arc<dyn Fetch>))
}

impl Components {
    pub(super) fn start_collection(
        &self,
        ruler: &Arc<RulerContext>,
        roles: &RunningRoles,
        dispatcher: Option<&Dispatcher>,
        registry: &mut Registry,
        tasks: &mut JoinSet<()>,
    ) -> anyhow::Result<Arc<Manager>> {
        let connect = over_http(self.config.memory().clone());
        let (scrape, config) = (self.start_scraping(ruler, connect, registry, tasks)?, self.config.clone());
        if config.operator.enabled && config.role_set.has(Role::Rule) && !config.read_only {
            let alertmanager = dispatcher.map(|dispatcher| Arc::clone(&dispatcher.service));
            tasks.spawn_boxed(operator::run(config.clone(), Arc::clone(&scrape), Arc::clone(ruler), alertmanager));
        }
        let context = sending::Context {
            me: self.me.node(),
            cluster: self.me.cluster.clone(),
            config,
            meta: self.meta.clone(),
            alerting: ruler.client.clone(),
            shards: ruler.shards.clone(),
            bucket: self.bucket.clone(),
            queries: Arc::clone(&roles.queries),
            destinations: Default::default(),
            spill_turn: Default::default(),
        };
        tasks.spawn_boxed(sending::Service::new(context, registry).run());
        Ok(scrape)
    }

    /// The scraper shares the ruler's pulses and its client of the alerting group.
    pub(crate) fn start_scraping(
        &self,
        ruler: &RulerContext,
        connect: Connect,
        registry: &mut Registry,
        tasks: &mut JoinSet<()>,
    ) -> anyhow::Result<Arc<Manager>> {
        let roles = self.roles.get().context("BUG: scraping starts before the write path")?;
        let manager = Manager::new(Context {
            me: self.me.node(),
            clock: Arc::clone(&self.clock),
            client: ruler.client.clone(),
            liveness: Arc::clone(&ruler.liveness),
            senders: Arc::clone(&ruler.senders),
            config: self.config.clone(),
            shards: ruler.shards.clone(),
            ingest: Arc::clone(&roles.ingest),
            stored: StoredScrapes::new(
                self.stored(&roles.queries, &roles.heads),
                self.meta.peers.timing(),
                self.config.lookback_ms(),
            ),
            discovery: self.metrics.discovery.clone().within(self.config.memory()),
            connect,
            scrapers: Scrapers::new(
                Arc::clone(&self.clock),
                scraper::Metrics::register(registry),
                self.config.memory(),
            ),
            metrics: Metrics::register(registry),
            signals: Default::default(),
            lanes: Default::default(),
        });
        tasks.spawn_boxed(Arc::clone(&manager).run());
        Ok(manager)
    }
}
