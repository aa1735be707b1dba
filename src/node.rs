//! One process: starts its roles in data-flow order and stops them in reverse.
//!
//! *Terms:* the *roles* are the distributor, ingester, querier, compactor and ruler. A *replacement node* has restarted
//! under the name of a node whose disk was lost.
//!
//! *Flow:*
//! - Start: lock the data directory, listen, join or bootstrap the cluster, start the shards and roles, catch up,
//!   report ready.
//! - Stop: reject new requests, hand over scrape targets and notifications, transfer leadership, snapshot the groups so
//!   that the next start replays nothing, close the log.
//!
//! *Invariants:* the node is ready only after its groups have caught up, except those that stay without a leader. A
//! replacement node waits longer (`replacement`). A log failure ends the process, and nothing is acknowledged after it.
//!
//! *Not here:* the roles themselves (their modules), flags (`cli`).

mod alertmanager;
mod amnesia;
mod announce;
mod archive;
mod background;
mod bootstrap;
mod bucket;
mod bucket_location;
mod catch_up;
mod clocks;
pub(crate) mod components;
mod cooldowns;
pub(crate) mod data_dir;
mod eraser;
mod external_url;
mod failover;
mod first_copies;
mod fitness;
mod health;
pub(crate) mod identity;
mod joining;
mod old_cluster;
mod prober;
mod prometheus_names;
mod quiesce;
mod read_only;
mod reconciler;
mod reloads;
mod removal;
pub(crate) mod repair;
mod replacement;
mod replicas;
mod rest;
pub(crate) mod roles;
mod rollback;
mod rules;
mod scraping;
mod stalls;
mod startup;
mod stateless;
mod successor;
pub(crate) mod survivor;
pub(crate) mod trust;

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, anyhow};
use axum::{Extension, Router};
use futures::future::{OptionFuture, join_all};
use tokio::net::TcpListener;
use tokio::sync::{SetOnce, oneshot};
use tokio::task::JoinSet;

use alertmanager::network_and_disk;
use components::{Components, Metrics};
pub(crate) use identity::is_data_dir;
use metrolith_alerting::alertmanager::dispatch::Dispatcher;
use metrolith_alerting::notify::Notifier;
use metrolith_alerting::ruler::awaited_history::ImportWatch;
use metrolith_api::http::{self, AppState, Readiness, StartupRouter, WebConfig};
use metrolith_api::shared_use::SharedUse;
use metrolith_catalog::meta;
use metrolith_catalog::store::cache::CachedStore;
use metrolith_config::telemetry;
use metrolith_config::{Config, LiveConfig};
use metrolith_env::machine;
use metrolith_env::problems::Register;
use metrolith_env::work::{SpawnBoxed, spawn};
use metrolith_env::{Clock, ClusterClock, SystemClock};
use metrolith_ingest::Ingest;
use metrolith_model::NodeId;
use metrolith_query::Queries;
use metrolith_raft::peers::tls::Tls;
use metrolith_raft::{Group, Host};
use metrolith_recovery::Recovery;
use metrolith_recovery::key::Key;
pub(crate) use reloads::is_watched;
use roles::RunningRoles;
use startup::with_progress;

/// Time allowed at shutdown for the groups to write their snapshots. Open HTTP connections get a quarter as long.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time allowed at shutdown for transferring leadership.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Time allowed at shutdown for sending queued alerts.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a stopping node checks whether it has become a leader again.
const LEADER_TRANSFER_INTERVAL: Duration = Duration::from_millis(100);

/// A fatal error that restarting the node would not fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PermanentFailure(String);

/// Runs a node until it receives a stop signal or fails.
pub async fn run(config: LiveConfig, metrics: telemetry::RootRegistry) -> anyhow::Result<()> {
    run_with_import(config, metrics, None).await
}

/// A node's end of the import that runs in its process.
pub(crate) struct OwnImport {
    pub progress: ImportWatch,
    /// Gets the routes that add blocks, and the node's problems.
    pub started: oneshot::Sender<(Router, Register)>,
}

/// Like [`run`], beside an import.
pub(crate) async fn run_with_import(
    config: LiveConfig,
    metrics: telemetry::RootRegistry,
    import: Option<OwnImport>,
) -> anyhow::Result<()> {
    let (data_dir, had_diverged) = (config.data_dir.clone(), amnesia::has_diverged(&config.data_dir));
    let outcome = serve(config, metrics, import).await;
    if !had_diverged
        && amnesia::has_diverged(&data_dir)
        && let Err(e) = amnesia::save_diverged(&data_dir).await
    {
        tracing::error!(
            error = format!("{e:#}"),
            "cannot hand this node's samples to the cluster: run `metrolith import`"
        );
    }
    outcome
}

async fn serve(config: LiveConfig, metrics: telemetry::RootRegistry, import: Option<OwnImport>) -> anyhow::Result<()> {
    let (mut stop, data_dir) = (std::pin::pin!(background::stop_signal()), config.data_dir.clone());
    let (progress, import) = import.map(|import| (import.progress, import.started)).unzip();
    let mut node = tokio::select! {
        signal = &mut stop => {
            // The node has not reported ready yet, and the data on disk is always consistent.
            tracing::info!(signal, "stopping before the node was ready");
            return Ok(());
        }
        node = RunningNode::start_beside(config, metrics, progress) => {
            node.map_err(|e| repair::explain_corruption(&data_dir, e))?
        }
    };
    if let Some((import, (app, recovery))) = import.zip(node.services.0.upgrade().zip(node.services.1.upgrade())) {
        let ends =
            (http::own_import_router(app).layer(Extension(recovery)), node.ingest.flusher.bucket.problems.clone());
        import.send(ends).map_err(|_| anyhow!("BUG: the import did not wait for the node"))?;
    }
    let (host, rejection_reason) = (node.host.clone(), Arc::clone(&node.rejection_reason));
    tokio::select! {
        signal = stop => {
            tracing::info!(signal, "stopping");
            node.stop().await
        }
        // Background tasks only end on failure. Running on without one would degrade the node unnoticed.
        Some(result) = node.background.join_next() => match result {
            Ok(()) => Err(anyhow!("BUG: a background task ended; acknowledged writes are on disk")),
            Err(e) => Err(anyhow!("a background task failed: {e}; acknowledged writes are on disk")),
        },
        () = removal::until_unlisted(&node.meta), if node.stateless_id.is_some() => {
            Err(anyhow!("the cluster has removed this stateless node: restart it to join again"))
        }
        reason = host.fatal() => Err(anyhow!("{reason}; acknowledged writes are on disk, restart the node")),
        rejection = rejection_reason.wait() => Err(PermanentFailure(rejection.clone()).into()),
    }
}

/// The HTTP server's task.
type HttpServerTask = tokio::task::JoinHandle<std::io::Result<()>>;

/// Binds the HTTP socket early, so that a port conflict fails start-up before any state changes, and clients can see
/// that the node is starting.
async fn listen(
    config: &Config,
    web: WebConfig,
) -> anyhow::Result<(StartupRouter, oneshot::Sender<()>, HttpServerTask, SocketAddr)> {
    web.keep_keys_in(&config.data_dir);
    web.offer_sign_in(config);
    let (address, startup_router, (stop, stop_receiver)) =
        (config.http, StartupRouter::default(), oneshot::channel::<()>());
    if let Some(machine) = machine::current() {
        let server = spawn(http::serve_on_machine(machine, address, startup_router.router(), web, stop_receiver));
        return Ok((startup_router, stop, server, address));
    }
    let listener = TcpListener::bind(address).await;
    let listener = listener.with_context(|| format!("listen on {address} (setting http)"))?;
    let bound = listener.local_addr()?;
    // A web configuration whose users are all commented out must not open the node silently.
    let expects_no_login = bound.ip().is_loopback() && config.web_config_file.is_empty();
    if !(expects_no_login || web.requires_authentication()) {
        let hint = "list users or tokens in web_config_file, or let only a proxy reach this address";
        tracing::warn!(address = %bound, hint, "HTTP authentication is off: every client has full access");
    }
    let prefixes = vec![config.external_url.clone(), config.route_prefix.clone()];
    let server = http::serve_with_prefix(listener, startup_router.router(), web.clone(), prefixes, async move {
        // Dropping the sender also stops the server.
        let _ = stop_receiver.await;
    });
    let server = async move {
        tokio::select! {
            result = server => result,
            never = web.watch() => match never {},
        }
    };
    Ok((startup_router, stop, spawn(server), bound))
}

/// Reads the web configuration and the node's secrets. Fails before it changes any state of the node.
async fn open_access(
    config: &Config,
    clock: &Arc<dyn Clock>,
    root: &mut telemetry::RootRegistry,
) -> anyhow::Result<(WebConfig, Tls)> {
    Key::read(&config.archive.key_file).map_err(|e| PermanentFailure(e.to_string()))?;
    let web = WebConfig::start(config, is_data_dir(&config.data_dir), root.modules()).await;
    let web = web.map_err(invalid_web_config)?;
    let tls = trust::check(config, &web, Arc::clone(clock), root.modules()).await?;
    trust::resume(config, &tls).await?;
    Ok((web, tls))
}

/// Keeps who may connect in step with the files and with the cluster.
async fn follow_access(components: &Components, web: &WebConfig, background: &mut JoinSet<()>) -> anyhow::Result<()> {
    let (data_dir, meta) = (&components.config.data_dir, &components.meta);
    web.remember_in(data_dir, &meta.views.current()).await.map_err(invalid_web_config)?;
    background.spawn_boxed(web.clone().share_restrictions(meta.clone()));
    background.spawn_boxed(trust::follow(data_dir.as_path().into(), web.clone(), meta.clone()));
    Ok(())
}

fn with_extensions(
    routes: Router,
    scrape: &Arc<metrolith_scrape::Manager>,
    dispatcher: Option<&Arc<Dispatcher>>,
) -> Router {
    let routes = routes.layer(Extension(Arc::clone(scrape)));
    match dispatcher {
        Some(dispatcher) => routes.layer(Extension(Arc::clone(dispatcher))),
        None => routes,
    }
}

fn log_start(components: &Components, address: SocketAddr, started_at: Duration) {
    let took_ms = components.clock.monotonic().saturating_sub(started_at).as_millis() as u64;
    let web_ui = external_url::external_url(&components.config, &metrolith_config::hostname());
    tracing::info!(web_ui, %address, node = components.me.node, bucket = components.bucket.url(), took_ms, "started");
    if components.meta.views.current().is_drill() {
        tracing::warn!("this cluster is a drill: it notifies, sends and scrapes nothing until it is promoted");
    }
}

fn invalid_web_config(error: http::WebError) -> metrolith_config::Error {
    metrolith_config::Error::InvalidSetting { key: "web_config_file".into(), message: error.to_string() }
}

/// The roles that store and read samples.
struct Storage {
    roles: RunningRoles,
    cache: CachedStore,
    recovery: Arc<Recovery>,
    had_bucket: bool,
}

async fn start_storage(
    components: &Components,
    router: &StartupRouter,
    rejection: &Arc<SetOnce<String>>,
    is_new: bool,
    background: &mut JoinSet<()>,
) -> anyhow::Result<Storage> {
    let shards = with_progress(&components.host, router, components.start_shards(background)).await?;
    components.watch_flushes(&shards, rejection, background);
    components.exit_on_take_over(rejection, background);
    components.persist_horizons(background);
    components.persist_generation(background);
    components.watch_bucket_location(background);
    let cache = components.cache().await?;
    let roles = components.start_roles(&shards, Some(cache.clone()), background)?;
    components.monitor_ingest(&roles.ingest, background);
    startup::unless_failed(&components.host, rejection, components.await_founding(router)).await?;
    let recovery = components.start_archive(&roles.ingest, background);
    let had_bucket =
        startup::unless_failed(&components.host, rejection, components.await_replay(&recovery, router, is_new))
            .await??;
    Ok(Storage { roles, cache, recovery, had_bucket })
}

fn app_state(
    components: &Components,
    roles: RunningRoles,
    rules: http::RulerHandles,
    telemetry: telemetry::Metrics,
    ready: &Arc<Readiness>,
) -> AppState {
    let (shards, RunningRoles { ingest, queries, compactor }) = (roles.ingest.flusher.shards.clone(), roles);
    AppState {
        config: components.config.clone(),
        ingest,
        compactor,
        import_permits: Arc::new(tokio::sync::Semaphore::new(http::MAX_CONCURRENT_IMPORTS)),
        event_streams: http::EventStreams::default(),
        queries,
        shards,
        host: components.host.clone(),
        cluster: components.meta.clone(),
        rules,
        telemetry,
        ready: Arc::clone(ready),
        process_info: components.process_info(),
        admin: components.config.enable_admin_api,
    }
}

/// A running node.
pub struct RunningNode {
    /// What its own import needs.
    services: (Weak<AppState>, Weak<Recovery>),
    host: Host,
    meta: meta::Client,
    /// The id of this node, if it is stateless.
    stateless_id: Option<NodeId>,
    ready: Arc<Readiness>,
    address: SocketAddr,
    stop_http: oneshot::Sender<()>,
    http: HttpServerTask,
    background: JoinSet<()>,
    cache: CachedStore,
    ingest: Arc<Ingest>,
    queries: Arc<Queries>,
    shared_use: Arc<SharedUse>,
    notifier: Arc<Notifier>,
    scrape: Arc<metrolith_scrape::Manager>,
    dispatcher: Option<Arc<Dispatcher>>,
    /// Set to the reason if the cluster rejects this node, or if its data directory is an old copy.
    rejection_reason: Arc<SetOnce<String>>,
    _lock: data_dir::DataDirLock,
}

impl RunningNode {
    /// Starts all roles, and returns once the node serves requests.
    pub async fn start(config: impl Into<LiveConfig>, root: telemetry::RootRegistry) -> anyhow::Result<Self> {
        Self::start_beside(config.into(), root, None).await
    }

    async fn start_beside(
        config: LiveConfig,
        mut root: telemetry::RootRegistry,
        import: Option<ImportWatch>,
    ) -> anyhow::Result<Self> {
        let cluster_clock = Arc::new(ClusterClock::new(Arc::new(SystemClock::new())));
        let clock: Arc<dyn Clock> = Arc::clone(&cluster_clock) as _;
        let started_at = clock.monotonic();
        // Without a handler, SIGHUP ends the process. A SIGHUP during start-up triggers a reload afterwards.
        let reloads = reloads::Reloads::listen(config.file()).context("install the SIGHUP handler")?;
        let lock = data_dir::DataDirLock::acquire(&config.data_dir)?;
        removal::set_aside(&config)?;
        let is_new = !config.data_dir.join(startup::RAFT_DIR).exists();
        let (web, tls) = open_access(&config, &clock, &mut root).await?;
        let (startup_router, stop_http, http, address) = listen(&config, web.clone()).await?;
        let (metrics, mut background, rejection) = (Metrics::register(root.modules()), JoinSet::new(), Arc::default());
        background.spawn_boxed(tls.clone().watch());
        let components =
            Components::open(config, clock, metrics, tls, Arc::clone(&rejection), &startup_router, &mut background)
                .await?;
        let components = Components { import, ..components };
        follow_access(&components, &web, &mut background).await?;
        let rollback_check = components.begin_rollback_check(&rejection, &mut background).await?;
        components.start_clock_sync(cluster_clock, &mut background);
        let Storage { roles, cache, recovery, had_bucket } =
            start_storage(&components, &startup_router, &rejection, is_new, &mut background).await?;
        let (RunningRoles { ingest, queries, compactor }, shards) =
            (roles.clone(), roles.ingest.flusher.shards.clone());
        let shared_use = SharedUse::open(&queries, components.meta.clone()).await;
        background.spawn_boxed(Arc::clone(&shared_use).run());
        let registry = root.unprefixed();
        components.register_prometheus_names(&roles, registry);
        let rules = components.start_rules(&ingest, &queries, shards, reloads, web.clone(), &mut background)?;
        components.start_prefetcher(&rules.context, &recovery, &mut background);
        let dispatcher = components.start_alertmanager(&rules.context, network_and_disk(), registry, &mut background);
        let scrape =
            components.start_collection(&rules.context, &roles, dispatcher.as_deref(), registry, &mut background)?;
        components.start_health(&roles, &scrape, web, root.modules(), &mut background);
        recovery.backups.register(root.modules());
        let telemetry = root.finish();
        components.start_self_monitoring(&ingest, &telemetry, &rules.context.notifier, &mut background);
        let (ready, notifier) = (Arc::new(Readiness::default()), Arc::clone(&rules.context.notifier));
        components.refresh_limits().await;
        let fitness = components.fitness(&recovery, Arc::clone(&rules.context.liveness), &ready, (is_new, had_bucket));
        let app = Arc::new(app_state(&components, roles, rules, telemetry, &ready));
        let routes = http::router(Arc::clone(&app)).layer(Extension(Arc::clone(&recovery)));
        startup_router.open(with_extensions(routes, &scrape, dispatcher.as_ref()));
        background.spawn_boxed(fitness.run());
        components.catch_up_and_check(rollback_check, &rejection, &mut background).await?;
        alertmanager::check_file(dispatcher.as_deref()).await?;
        components.record_first_time(&compactor, is_new).await;
        log_start(&components, address, started_at);
        components.report_readiness(&ready, is_new, &mut background);
        Ok(Self {
            services: (Arc::downgrade(&app), Arc::downgrade(&recovery)),
            host: components.host,
            meta: components.meta,
            stateless_id: components.me.is_stateless.then(|| components.me.node()),
            ready,
            address,
            stop_http,
            http,
            background,
            cache,
            ingest,
            queries,
            shared_use,
            notifier,
            scrape,
            dispatcher,
            rejection_reason: rejection,
            _lock: lock,
        })
    }

    /// The address of the HTTP server.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops the roles in reverse order. Acknowledged writes are on disk even if this fails, as it does if scrapes
    /// or rule results have long waited to be stored.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        let began_at = self.meta.clock.monotonic();
        self.ready.set_stopping();
        self.host.set_accepts_leadership(false);
        let _ = self.stop_http.send(());
        tokio::join!(self.scrape.stop(), OptionFuture::from(self.dispatcher.as_deref().map(Dispatcher::stop)));
        // Keep serving each group until its leadership has moved.
        let (host, peers) = (self.host.clone(), self.meta.peers.clone());
        let transfer_leadership = async move || {
            tokio::time::timeout(
                peers.timing().deadline(LEADER_TRANSFER_TIMEOUT),
                reconciler::transfer_all_leadership(&host, (&peers, &|_| true)),
            )
            .await
        };
        if transfer_leadership().await.is_err() {
            tracing::warn!("leadership transfer timed out, the remaining groups will hold elections");
        }
        // This node can become a leader again, through a transfer already in flight or because another node stopped.
        let transfer_task = spawn(async move {
            loop {
                tokio::time::sleep(LEADER_TRANSFER_INTERVAL).await;
                // A group without a transfer target may have one on the next attempt.
                let _ = transfer_leadership().await;
            }
        });
        // Reject new writes.
        self.ingest.gate.close();
        if tokio::time::timeout(self.meta.deadline(SNAPSHOT_TIMEOUT / 4), &mut self.http).await.is_err() {
            tracing::warn!("connections still open, closing them");
            self.http.abort();
        }
        if tokio::time::timeout(self.meta.deadline(DRAIN_TIMEOUT), self.notifier.drained()).await.is_err() {
            tracing::warn!("some alerts are still queued, the next owner of their rules will send them");
        }
        self.shared_use.exchange().await;
        if let Some(me) = self.stateless_id {
            stateless::remove(&self.meta, me).await;
        }
        let now = self.meta.clock.monotonic();
        let outcome = self.ingest.unstored.at_risk().map_or(Ok(()), |lost| lost.give_up(now.saturating_sub(began_at)));
        self.background.shutdown().await;
        self.queries.shut_down().await;
        self.shared_use.save().await;
        // Replicas may have been added or removed in the meantime.
        let groups = self.host.groups();
        let snapshots = join_all(groups.iter().map(Group::snapshot_now));
        match tokio::time::timeout(SNAPSHOT_TIMEOUT, snapshots).await {
            Ok(results) => {
                for e in results.into_iter().filter_map(Result::err) {
                    tracing::warn!(error = %e, "snapshot failed, the next start replays the log");
                }
            }
            Err(_) => tracing::warn!("snapshots took too long, the next start replays the log"),
        }
        transfer_task.abort();
        self.host.shutdown().await;
        if let Err(e) = self.cache.close().await {
            tracing::warn!(error = %e, "cannot persist the block cache");
        }
        tracing::info!("stopped");
        outcome.map_err(anyhow::Error::from)
    }
}
