//! Builds the components of a node from its settings.
//!
//! *Flow:* `open` sets up the identity, bucket, log, meta and gRPC; the other methods build the roles on top.
//!
//! *Invariants:* the node's id is known before the log is opened, and the log is open before any writer exists.
//!
//! *Not here:* the order of starting and stopping (`node`).

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use object_store::ObjectStore;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::SetOnce;
use tokio::task::JoinSet;

use super::announce::Announcer;
use super::clocks::{self, ClockSynchroniser};
use super::failover::Failover;
use super::identity::NodeIdentity;
use super::prober::Prober;
use super::quiesce::Quiescer;
use super::read_only;
use super::reconciler::Reconciler;
use super::replacement::ReplacementNode;
use super::replicas::ReplicaManager;
use super::startup::{self, GrpcSocket};
use super::{amnesia, background, bucket, trust};
use metrolith_api::grpc;
use metrolith_api::http::StartupRouter;
use metrolith_api::http::{ProcessInfo, Readiness};
use metrolith_catalog::meta::{self, Leases};
use metrolith_catalog::store::cache::{CacheConfig, CachedStore, DamageMetrics, Integrity};
use metrolith_catalog::store::catalog::TableSchema;
use metrolith_catalog::store::{self, Bucket, Tables};
use metrolith_config::LiveConfig;
use metrolith_env::work::SpawnBoxed;
use metrolith_env::{Clock, ClusterClock, SystemDisk, SystemRng};
use metrolith_ingest::compact;
use metrolith_ingest::decode::{DecodeLimits, DecoderPool};
use metrolith_ingest::flush::flusher::{COMMIT_PIECE_BYTES, FlushOptions, Flusher};
use metrolith_ingest::flush::history::HistoryWriter;
use metrolith_ingest::forward::distributor::{Distributor, DistributorContext, peer_row_sender};
use metrolith_ingest::limits::gate::{Gate, GateOptions};
use metrolith_ingest::limits::group_quota::GroupQuotas;
use metrolith_ingest::limits::rates::RateLimiter;
use metrolith_ingest::limits::sender_clocks::SenderClocks;
use metrolith_ingest::limits::series_budget::SeriesBudgets;
use metrolith_ingest::limits::series_quota::{self, SeriesQuotas};
use metrolith_ingest::{Ingest, Shards};
use metrolith_model::time::WINDOW_MS;
use metrolith_promql::exec::control::Limits;
use metrolith_query::jobs::budget::NodeBudget;
use metrolith_query::jobs::scheduler::Scheduler;
use metrolith_query::pieces::server::evaluate_rpc;
use metrolith_query::remote::heads_server::read_head_rpc;
use metrolith_query::services::stored::StoredReader;
use metrolith_query::storage::blocks::BlockReaders;
use metrolith_query::{HeadServer, Querier, Queries, QueryOptions, RemoteHeads};
use metrolith_raft::peers::Peers;
use metrolith_raft::peers::tls::Tls;
use metrolith_raft::{Host, HostOptions, Router};
use metrolith_storage::block;

/// The cache of decoded postings, series and footers gets `store.cache_memory_bytes` divided by this. The cache of
/// fetched byte ranges gets the rest.
const READER_CACHE_DIVISOR: u64 = 2;
/// Maximum time that a window stays in memory waiting for late samples.
const MAX_LATE_WAIT_MS: i64 = WINDOW_MS / 2;

/// The dependencies shared by the roles.
pub(crate) struct Components {
    pub config: LiveConfig,
    pub clock: Arc<dyn Clock>,
    pub host: Host,
    pub bucket: Bucket,
    pub me: NodeIdentity,
    /// Set once the cluster has removed this node.
    pub removed: Arc<SetOnce<()>>,
    /// The roles behind the gRPC server, which starts before them. `start_roles` sets this.
    pub roles: Arc<OnceLock<grpc::Roles>>,
    pub tables: Arc<Tables>,
    pub meta: meta::Client,
    pub leases: Arc<Leases>,
    /// Counts the series in this node's heads.
    pub budgets: SeriesBudgets,
    pub alerting: metrolith_alerting::AlertingStateHandle,
    pub metrics: Metrics,
    /// Initial and maximum delay after a failure to copy table versions from meta to the bucket.
    pub copy_backoff: (Duration, Duration),
    /// The size of the pieces into which a flush splits its commit.
    pub commit_piece_bytes: usize,
    /// The number of series that drop a flushed window with one entry.
    pub step_series: usize,
    pub scratch: block::Scratch,
    pub import: Option<metrolith_alerting::ruler::awaited_history::ImportWatch>,
}

pub(crate) struct Metrics {
    pub raft: metrolith_raft::Metrics,
    pub meta: meta::Metrics,
    pub discovery: metrolith_net::discovery::Discovery,
    pub store: store::Metrics,
    pub damage: DamageMetrics,
    pub compact: compact::Metrics,
    ingest: metrolith_ingest::metrics::Metrics,
    outcomes: metrolith_ingest::outcome::Metrics,
    query: metrolith_query::Metrics,
    pub waits: metrolith_alerting::ruler::waits::WaitMetrics,
    clocks: clocks::Metrics,
    pub alerting: metrolith_alerting::Metrics,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        Self {
            raft: metrolith_raft::Metrics::register(registry),
            meta: meta::Metrics::register(registry),
            discovery: metrolith_net::discovery::Discovery::register(registry),
            store: store::Metrics::register(registry),
            damage: DamageMetrics::register(registry),
            compact: compact::Metrics::register(registry),
            ingest: metrolith_ingest::metrics::Metrics::register(registry),
            outcomes: metrolith_ingest::outcome::Metrics::register(registry),
            query: metrolith_query::Metrics::register(registry),
            waits: metrolith_alerting::ruler::waits::WaitMetrics::register(registry),
            clocks: clocks::Metrics::register(registry),
            alerting: metrolith_alerting::Metrics::register(registry),
        }
    }
}

impl Components {
    /// Assembles the components of a cluster member around its gRPC service, and starts renewing its leases.
    pub(crate) fn new(
        config: LiveConfig,
        me: NodeIdentity,
        service: grpc::PeerService,
        bucket: Bucket,
        metrics: Metrics,
        background: &mut JoinSet<()>,
    ) -> Self {
        let grpc::PeerService { host, meta, roles } = service;
        let tables = Tables::new(bucket.clone(), metrics.store.clone());
        let tables = Arc::new(tables.with_max_bytes(config.store.catalog_memory_bytes.0 as usize));
        let (clock, leases) = (Arc::clone(&meta.clock), Leases::new(me.node(), meta.clone()));
        background.spawn_boxed(Arc::clone(&leases).run());
        let (budgets, alerting, copy_backoff) = (Default::default(), Default::default(), meta::copier::RETRY_BACKOFF);
        Self {
            config,
            clock,
            host,
            bucket,
            me,
            removed: Arc::default(),
            roles,
            tables,
            meta,
            leases,
            budgets,
            alerting,
            metrics,
            copy_backoff,
            commit_piece_bytes: COMMIT_PIECE_BYTES,
            step_series: metrolith_ingest::shard::machine::STEP_SERIES,
            scratch: block::Scratch::default(),
            import: None,
        }
    }

    /// Identifies the node, opens its log and meta, and starts the gRPC server. Bootstraps a cluster if there is none.
    /// `rejection_reason` is set if the cluster refuses this node for good.
    pub(crate) async fn open(
        config: LiveConfig,
        clock: Arc<dyn Clock>,
        metrics: Metrics,
        tls: Tls,
        rejection_reason: Arc<SetOnce<String>>,
        router: &StartupRouter,
        background: &mut JoinSet<()>,
    ) -> anyhow::Result<Self> {
        let (peers, socket) = (Peers::over(tls.clone()), GrpcSocket::open(&config, tls).await?);
        let identity = startup::identify(&config, &peers, &socket).await?;
        let bucket = bucket::open(&config, identity.as_ref()).await?;
        let log_dir =
            if config.read_only { read_only::empty_log_dir(&config)? } else { config.data_dir.join(startup::RAFT_DIR) };
        let has_log = log_dir.exists();
        match &identity {
            Some(me) => {
                bucket::verify_owner(&bucket, &me.cluster, bucket::may_claim(&bucket)).await?;
            }
            // Check before creating the log, so that a node rejected here can still join another cluster.
            None if !has_log && !config.read_only => bucket::probe(&bucket, &config, false).await?,
            None => {}
        }
        let options = HostOptions::new(log_dir, startup::node_of(identity.as_ref()));
        let host = open_log(&config, options, &peers, Arc::clone(&clock), &metrics).await?;
        let (group, views) = startup::start_meta(&host, identity.as_ref()).await?;
        trust::check_members(&peers.tls(), &group, &views.current())?;
        let me = match identity {
            Some(me) => me,
            None => {
                if has_log {
                    bucket::probe(&bucket, &config, views.current().cluster.is_some()).await?;
                }
                let tables = Tables::without_fail_fast(bucket.clone(), metrics.store.clone());
                startup::bootstrap_cluster(&config, &socket.address, &group, &views, &tables).await?;
                startup::persist_identity(&config, &bucket, &group, &views).await?
            }
        };
        startup::set_peer_identity(&peers, &me);
        super::old_cluster::keep_out(&peers, &views.current(), me.node());
        let meta = meta::Client { group, views, peers: peers.clone(), clock: Arc::clone(&clock) };
        let service = grpc::PeerService::new(host.clone(), meta.clone());
        let (address, server) = (socket.address.clone(), service.clone().router(&peers));
        background.spawn_boxed(async move {
            if let Err(e) = socket.serve(server, false).await {
                tracing::error!(error = %e, "the gRPC server failed");
            }
        });
        background.spawn_boxed(peers.clone().route_around_cuts(Arc::clone(&clock)));
        background.spawn_boxed(startup::sync_addresses(peers, meta.views.clone(), me.node()));
        let rejection = Arc::clone(&rejection_reason);
        amnesia::watch_replicas(&host, &config.data_dir, &rejection, background);
        let announcer = Announcer {
            config: config.clone(),
            address,
            meta: meta.clone(),
            me: me.clone(),
            rejection_reason,
            removed: Arc::default(),
        };
        let removed = Arc::clone(&announcer.removed);
        // Announce before waiting for meta: a node whose address has changed receives nothing until it does.
        background.spawn_boxed(announcer.run());
        startup::unless_failed(&host, &rejection, startup::wait_until_member(&config, &meta, &me, router)).await??;
        let (bucket, me) = bucket::resolve_location(&config, bucket, me, &meta).await?;
        let bucket = if config.read_only { bucket } else { bucket.fenced(&me.cluster) };
        meta::tenant_limits::publish(&meta.views, &config);
        background.spawn_boxed(meta::tenant_limits::follow(meta.views.clone(), config.clone()));
        Ok(Self {
            scratch: startup::open_scratch(&config)?,
            removed,
            ..Self::new(config, me, service, bucket, metrics, background)
        })
    }

    /// Starts probing the other nodes and synchronising cluster time.
    pub(crate) fn start_clock_sync(&self, clock: Arc<ClusterClock>, background: &mut JoinSet<()>) {
        let (me, views, peers) = (self.me.node(), self.meta.views.clone(), self.meta.peers.clone());
        let (probes, metrics) = (peers.probes(), self.metrics.clocks.clone());
        background.spawn_boxed(Prober { me, views: views.clone(), peers, clock: Arc::clone(&self.clock) }.run());
        background.spawn_boxed(ClockSynchroniser { me, views, probes, clock, metrics }.run());
    }

    /// Starts the local replicas and the tasks that manage them. Returns once the stored replicas are running.
    pub(crate) async fn start_shards(&self, background: &mut JoinSet<()>) -> anyhow::Result<Shards> {
        let shards = Shards::within(self.config.memory().clone());
        let (me, host, meta) = (self.me.node(), self.host.clone(), self.meta.clone());
        let budgets = self.budgets.clone();
        let replicas = ReplicaManager {
            me,
            host: host.clone(),
            shards: shards.clone(),
            meta: meta.clone(),
            budgets,
            alerting: self.alerting.clone(),
            clock: Arc::clone(&self.clock),
            pace: Arc::default(),
            memory: self.config.memory().clone(),
            retired: Mutex::default(),
        };
        let state = self.meta.views.current();
        replicas.resume().await.context("start the shards")?;
        if state.nodes.len() == 1 {
            // No other node can serve the shards, so the first start must wait for them.
            replicas.reconcile(&state).await.context("start the shards")?;
        }
        background.spawn_boxed(replicas.run());
        let (clock, replace_after) = (Arc::clone(&self.clock), self.config.replace_after);
        let quiescer = Quiescer {
            host: host.clone(),
            shards: shards.clone(),
            probes: meta.peers.probes(),
            clock: Arc::clone(&clock),
            idle_timeout: self.config.raft.quiesce_after,
            metrics: self.metrics.raft.clone(),
        };
        let peers = meta.peers.clone();
        background.spawn_boxed(Failover { me, host: host.clone(), peers, clock: Arc::clone(&clock) }.run());
        if !self.config.raft.quiesce_after.is_zero() {
            background.spawn_boxed(quiescer.run());
        }
        background.spawn_boxed(Reconciler { host, meta, clock, replace_after }.run());
        Ok(shards)
    }

    /// Reports the node as ready until it is removed. A replacement node first waits for lost replicas to be rebuilt.
    pub(crate) fn report_readiness(&self, ready: &Arc<Readiness>, is_new: bool, background: &mut JoinSet<()>) {
        let (me, meta) = (self.me.node(), self.meta.clone());
        background.spawn_boxed(super::removal::end_readiness(
            me,
            meta.views.clone(),
            Arc::clone(&self.removed),
            Arc::clone(ready),
        ));
        background.spawn_boxed(background::watch_isolation(me, meta.clone(), Arc::clone(ready)));
        let replacement = ReplacementNode { me, host: self.host.clone(), meta };
        if replacement.is_replacement() {
            background.spawn_boxed(replacement.run(Arc::clone(ready)));
        } else if is_new && !self.me.is_stateless && self.config.join.contains(',') {
            background.spawn_boxed(super::first_copies::report_ready(
                self.host.clone(),
                self.meta.clone(),
                Arc::clone(ready),
            ));
        } else {
            ready.set_ready();
            tracing::info!("ready");
        }
    }

    pub(crate) fn process_info(&self) -> ProcessInfo {
        ProcessInfo {
            node_name: self.config.node_name.clone(),
            directory: std::env::current_dir().map_or_else(|_| String::new(), |dir| dir.display().to_string()),
            started_ms: self.clock.now_ms(),
        }
    }

    /// How long a window stays open for late samples: the longest `out_of_order_time_window` of any tenant, capped so
    /// that one tenant cannot delay all flushes. Samples that arrive after that form a late generation, and their day
    /// is compacted again.
    pub(super) fn out_of_order_ms(&self) -> i64 {
        let window_ms = |limits: &metrolith_config::Limits| limits.out_of_order_time_window.as_millis() as i64;
        let all = self.config.overrides.values().map(window_ms);
        all.fold(window_ms(&self.config.limits), i64::max).min(MAX_LATE_WAIT_MS)
    }

    pub(crate) fn ingest(&self, shards: Shards) -> Ingest {
        let config = &self.config;
        let flusher = Flusher {
            shards: shards.clone(),
            meta: self.meta.clone(),
            views: self.meta.views.clone(),
            bucket: self.bucket.clone(),
            schema: TableSchema::newest(),
            clock: Arc::clone(&self.clock),
            options: FlushOptions {
                commit_piece_bytes: self.commit_piece_bytes,
                step_series: self.step_series,
                late_interval: self.config.flush.late_interval,
                out_of_order_ms: self.out_of_order_ms(),
                pressure_bytes: config.head.max_memory_bytes.0 / 4 * 3,
            },
            metrics: self.metrics.ingest.clone(),
            pass: tokio::sync::Mutex::default(),
            trigger: tokio::sync::Notify::new(),
            config: config.clone(),
        };
        let routing = DistributorContext {
            me: self.me.node(),
            views: self.meta.views.clone(),
            shards,
            send: peer_row_sender(self.meta.peers.clone(), config.write.timeout),
            probes: self.meta.peers.probes(),
            timeout: config.write.timeout,
            clock: Arc::clone(&self.clock),
            rng: Arc::new(SystemRng),
            metrics: self.metrics.ingest.clone(),
        };
        let gate = GateOptions {
            inflight_bytes: config.write.max_inflight_bytes.0,
            head_bytes: config.head.max_memory_bytes.0,
            backlog_bytes: config.flush.max_backlog_bytes.0,
        };
        let body_bytes = config.write.max_body_bytes.0 as usize;
        let flusher = Arc::new(flusher);
        let quotas = self.series_quotas(&flusher);
        Ingest {
            config: config.clone(),
            distributor: Distributor::new(routing).with_timing(self.meta.peers.timing()),
            history: HistoryWriter::start(Arc::clone(&flusher), self.me.node(), config.clone()),
            elections: Default::default(),
            shaping: Default::default(),
            ha_senders: Default::default(),
            idleness: Default::default(),
            unstored: Default::default(),
            stored: OnceLock::new(),
            flusher,
            quotas,
            rates: Arc::new(RateLimiter::new(Arc::clone(&self.clock))),
            senders: SenderClocks::default(),
            gate: Gate::new(gate, self.metrics.ingest.clone()).within(config.memory()),
            budgets: self.budgets.clone(),
            decoders: DecoderPool::default(),
            decode_limits: DecodeLimits::for_body_size(body_bytes),
            series_cache: Default::default(),
            clock: Arc::clone(&self.clock),
            metrics: self.metrics.ingest.clone(),
            outcomes: self.metrics.outcomes.clone(),
        }
    }

    fn series_quotas(&self, flusher: &Flusher) -> SeriesQuotas {
        SeriesQuotas {
            me: self.me.node(),
            views: self.meta.views.clone(),
            probes: self.meta.peers.probes(),
            shards: flusher.shards.clone(),
            budgets: self.budgets.clone(),
            clock: Arc::clone(&self.clock),
            send: series_quota::peer_quota_sender(self.meta.peers.clone()),
            coordinators: Mutex::default(),
            groups: GroupQuotas::new(self.config.clone(), self.bucket.problems.clone()),
            // Seeded from the clock, so sequence numbers keep increasing across restarts.
            sequence: AtomicU64::new(self.clock.machine_ms().max(0).unsigned_abs() << 20),
        }
    }

    pub(crate) async fn cache(&self) -> anyhow::Result<CachedStore> {
        let config = &self.config.store;
        let memory_bytes = config.cache_memory_bytes.0 - config.cache_memory_bytes.0 / READER_CACHE_DIVISOR;
        let disk = (config.cache_disk_bytes.0 > 0)
            .then(|| (self.config.data_dir.join("cache"), config.cache_disk_bytes.0 as usize));
        let cluster = self.meta.views.current().cluster.map(|id| id.0.to_string()).unwrap_or_default();
        let namespace = format!("{cluster} {}", self.bucket.url());
        let cache = CacheConfig { memory_bytes: memory_bytes as usize, disk, namespace };
        let store = Arc::clone(self.bucket.fail_fast().store());
        let integrity =
            Integrity { trusts_old_blocks: !config.verify_old_blocks, metrics: self.metrics.damage.clone() };
        let cache = CachedStore::open(store, cache, self.metrics.store.clone()).await;
        Ok(cache.context("open the block cache")?.with_integrity(integrity))
    }

    /// Builds the server through which other nodes read the local heads, and the scheduler of all reads with it.
    pub(crate) fn heads(&self, shards: Shards) -> HeadServer {
        let config = &self.config.query;
        let memory = NodeBudget::within(self.config.memory(), config.max_total_bytes.0);
        let cores = system_cores().max(config.threads);
        let scheduler = Scheduler::new(memory, cores, Arc::clone(&self.clock), &self.metrics.query);
        HeadServer::new(shards, scheduler, config.max_concurrency)
    }

    /// Builds the reader of stored samples for the write path.
    pub(crate) fn stored(&self, queries: &Queries, heads: &HeadServer) -> StoredReader {
        let (querier, node) = (Arc::clone(&queries.querier), Arc::clone(&heads.scheduler().memory));
        StoredReader { querier, node, max_bytes: self.config.query.max_bytes.0 }
    }

    pub(crate) fn queries(&self, shards: Shards, heads: HeadServer, store: Arc<dyn ObjectStore>) -> Queries {
        let config = &self.config.query;
        let reader_cache_bytes = self.config.store.cache_memory_bytes.0 / READER_CACHE_DIVISOR;
        let scheduler = Arc::clone(heads.scheduler());
        let querier = Querier {
            shards,
            tables: Arc::clone(&self.tables),
            meta: self.meta.views.clone(),
            meta_barrier: Some(meta::MetaBarrier::new(self.meta.clone())),
            blocks: BlockReaders::new(store, reader_cache_bytes as usize),
            config: self.config.clone(),
            remote: RemoteHeads::new(read_head_rpc(self.meta.peers.clone(), heads), Arc::clone(&self.clock))
                .with_quorum_check(self.meta.clone()),
            evaluate: Some(evaluate_rpc(self.meta.peers.clone())),
        };
        let options = QueryOptions {
            timeout: config.timeout,
            lookback_ms: config.lookback_delta.as_millis() as i64,
            concurrency: config.max_concurrency,
            queue: config.max_queued,
            threads: match config.threads {
                0 => system_cores(),
                threads => threads,
            },
            limits: Limits {
                max_samples: usize::try_from(config.max_samples).unwrap_or(usize::MAX),
                max_bytes: usize::try_from(config.max_bytes.0).unwrap_or(usize::MAX),
            },
            features: config.features,
            results_cache_bytes: usize::try_from(config.results_cache_bytes.0).unwrap_or(usize::MAX),
        };
        Queries::new(Arc::new(querier), scheduler, options, self.metrics.query.clone())
    }
}

fn system_cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

async fn open_log(
    config: &LiveConfig,
    mut options: HostOptions,
    peers: &Peers,
    clock: Arc<dyn Clock>,
    metrics: &Metrics,
) -> anyhow::Result<Host> {
    options.segment_bytes = config.raft.segment_bytes.0;
    options.snapshot_log_bytes = config.raft.snapshot_log_bytes.0;
    let snapshot_rate = config.raft.snapshot_send_bytes_per_second.0;
    let router = Arc::new(Router::over(peers.clone()).with_snapshot_rate(snapshot_rate));
    let (disk, rng) = (Arc::new(SystemDisk), Arc::new(SystemRng));
    Host::open_with_router(options, disk, clock, rng, metrics.raft.clone(), router)
        .await
        .with_context(|| format!("open the log in {}", config.data_dir.display()))
}
