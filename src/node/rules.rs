//! Builds this node's ruler and loads its rule files.
//!
//! *Invariants:* rule files are loaded at start-up and on SIGHUP, which also reloads the configuration. An invalid file
//! never stops the node.
//!
//! *Not here:* evaluating (`alerting`), the configuration API (`api::http::ruler`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use tokio::signal::unix::Signal;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::components::Components;
use crate::alerting::backfill::Backfills;
use crate::alerting::evaluation::{RuleEvaluator, RuleQuerier};
use crate::alerting::group_task::{PART_BYTES, RulerContext, run_group};
use crate::alerting::ha_tracker::ReplicaElections;
use crate::alerting::liveness::Liveness;
use crate::alerting::notify::Notifier;
use crate::alerting::notify::http::{TransportFactory, http_transport};
use crate::alerting::rule_files::RuleFiles;
use crate::alerting::template_cache::TemplateQueryCache;
use crate::alerting::waits::SenderWaits;
use crate::alerting::writer::RuleResultWriter;
use crate::alerting::{Client, Ruler, rule_settings};
use crate::api::http::{RulerHandles, WebConfig, reload_all};
use crate::config::LiveConfig;
use crate::env::work::SpawnBoxed;
use crate::error::Kind;
use crate::ingest::{Ingest, Shards};
use crate::query::{Queries, parse_options};
use crate::rules::compiled::TemplateEnv;
use crate::rules::template::string_map;

/// Delay before loading the rule files again after a transient failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Components {
    /// Starts the ruler, the notifier and the rule file loader.
    pub(crate) fn start_rules(
        &self,
        ingest: &Arc<Ingest>,
        queries: &Arc<Queries>,
        shards: Shards,
        hangups: Signal,
        web: WebConfig,
        background: &mut JoinSet<()>,
    ) -> anyhow::Result<RulerHandles> {
        let files = RuleFiles::from_config(&self.config, self.me.node(), self.metrics.alerting.clone());
        let ruler_context = Arc::new(self.ruler_context(ingest, Arc::clone(queries) as _, &http_transport)?);
        background.spawn_boxed(Arc::clone(&ruler_context.senders).run(ruler_context.redefined.subscribe()));
        // The alerting group also stores which Prometheus of each HA pair is elected, so the write path gets the
        // elections from here.
        let elections = ReplicaElections::new(ruler_context.client.clone(), self.metrics.alerting.clone());
        // Cannot fail: this runs once for the node's only write path.
        let _ = ingest.elections.set(Arc::new(elections));
        background.spawn_boxed(Arc::clone(&ruler_context.notifier).run());
        background.spawn_boxed(watch_rule_files(
            hangups,
            web,
            files.clone(),
            self.config.clone(),
            Arc::clone(&ruler_context),
        ));
        background.spawn_boxed(Ruler { me: self.me.node(), context: Arc::clone(&ruler_context), run_group }.run());
        background.spawn_boxed(Arc::clone(&ruler_context.liveness).run(shards));
        background.spawn_boxed(rule_settings::follow(files.clone(), self.config.clone(), ruler_context.client.clone()));
        Ok(RulerHandles { backfills: Backfills::new(Arc::clone(&ruler_context)), context: ruler_context, files })
    }

    /// Builds the ruler's dependencies. `connect` builds the transports to Alertmanagers.
    pub(crate) fn ruler_context(
        &self,
        ingest: &Arc<Ingest>,
        querier: Arc<dyn RuleQuerier>,
        connect: TransportFactory<'_>,
    ) -> anyhow::Result<RulerContext> {
        let (config, metrics) = (&self.config, self.metrics.alerting.clone());
        let url = match config.external_url.as_str() {
            "" => format!("http://{}", config.http),
            url => url.trim_end_matches('/').to_owned(),
        };
        let labels = config.external_labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let shared_url: Arc<str> = url.as_str().into();
        let template_env = TemplateEnv {
            external_labels: string_map(labels),
            external_url: Some(Arc::clone(&shared_url)),
            external_url_variable: shared_url,
        };
        let clock = Arc::clone(&self.clock);
        let evaluator = Arc::new(RuleEvaluator {
            querier,
            template_env,
            clock: Arc::clone(&clock),
            template_results: TemplateQueryCache::default(),
        });
        let external = (config.external_labels.clone(), url);
        let client = Client { host: self.host.clone(), state: self.alerting.clone(), meta: self.meta.clone() };
        let (notifier_evaluator, notifier_metrics) = (Arc::clone(&evaluator), metrics.clone());
        let liveness = Arc::new(Liveness::new(self.me.node(), client.clone(), Arc::clone(&clock)));
        let notifier = Notifier::new(
            client.clone(),
            Arc::clone(&liveness),
            &config.alerting,
            external,
            notifier_evaluator,
            notifier_metrics,
            connect,
        );
        Ok(RulerContext {
            senders: SenderWaits::new(client.clone(), config.clone(), self.metrics.waits.clone()),
            client,
            liveness,
            evaluator,
            writer: RuleResultWriter::new(Arc::clone(ingest), metrics.clone()),
            notifier: Arc::new(notifier.map_err(|reason| anyhow!("setting alerting: {reason}"))?),
            clock,
            parse: parse_options(config.query.features),
            redefined: watch::Sender::new(()),
            metrics,
            part_bytes: PART_BYTES,
        })
    }
}

/// Loads the rule files at start-up, and reloads them with the configuration on SIGHUP.
async fn watch_rule_files(
    mut hangups: Signal,
    web: WebConfig,
    files: RuleFiles,
    config: LiveConfig,
    ruler_context: Arc<RulerContext>,
) {
    let (client, mut is_reload) = (&ruler_context.client, false);
    loop {
        // At start-up, remember the rule groups that the files may replace, so that their firing alerts can be sent as
        // resolved (withdrawn) after loading. On a reload the notifier already tracks the rule groups and does this
        // itself.
        let may_replace = !is_reload && !files.patterns.is_empty() && client.barrier().await.is_ok();
        let previous_groups = if may_replace { client.state.read().groups.clone() } else { BTreeMap::new() };
        let result = match is_reload {
            true => reload_all(&web, &files, &config, client).await,
            false => files.load(client, false).await,
        };
        if result.is_err_and(|e| e.kind != Kind::Invalid) {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }
        ruler_context.notifier.withdraw_replaced(&previous_groups, ruler_context.parse).await;
        if hangups.recv().await.is_none() {
            return std::future::pending().await;
        }
        is_reload = true;
    }
}
