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
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::parts::Parts;
use crate::alerting::answers::TemplateAnswers;
use crate::alerting::backfill::Backfills;
use crate::alerting::elections::ReplicaElections;
use crate::alerting::evaluation::{Ask, Evaluator};
use crate::alerting::notify::Notifier;
use crate::alerting::notify::http::{Connect, over_http};
use crate::alerting::source::RuleFiles;
use crate::alerting::work::{PART_BYTES, Tools, work};
use crate::alerting::writing::Writer;
use crate::alerting::{Client, Ruler};
use crate::api::http::Rules;
use crate::config::LiveConfig;
use crate::error::Kind;
use crate::ingest::{Ingest, Shards};
use crate::query::{Queries, parse_options};
use crate::rules::compiled::Surroundings;
use crate::rules::template::strings;

/// How long to wait before rule files are proposed again.
const RETRY: Duration = Duration::from_secs(1);

impl Parts {
    /// Starts the ruler, the notifier and the rule file loader.
    pub fn start_rules(
        &self,
        ingest: &Arc<Ingest>,
        queries: &Arc<Queries>,
        shards: Shards,
        background: &mut JoinSet<()>,
    ) -> anyhow::Result<Rules> {
        let files = RuleFiles::of(&self.config, self.me.node(), self.metrics.alerting.clone());
        let tools = Arc::new(self.tools(ingest, Arc::clone(queries) as _, &over_http)?);
        let elections = ReplicaElections::new(tools.client.clone(), self.metrics.alerting.clone());
        // Cannot fail: this runs once for the node's only write path.
        let _ = ingest.elections.set(Arc::new(elections));
        background.spawn(Arc::clone(&tools.notifier).run());
        background.spawn(follow(files.clone(), self.config.clone(), Arc::clone(&tools)));
        background.spawn(Ruler { me: self.me.node(), tools: Arc::clone(&tools), shards, work }.run());
        Ok(Rules { backfills: Backfills::new(Arc::clone(&tools)), tools, files })
    }

    /// Builds the ruler's dependencies. `connect` builds the transports to Alertmanagers.
    pub fn tools(&self, ingest: &Arc<Ingest>, ask: Arc<dyn Ask>, connect: Connect<'_>) -> anyhow::Result<Tools> {
        let (config, metrics) = (&self.config, self.metrics.alerting.clone());
        let url = match config.external_url.as_str() {
            "" => format!("http://{}", config.http),
            url => url.trim_end_matches('/').to_owned(),
        };
        let labels = config.external_labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let shown: Arc<str> = url.as_str().into();
        let around =
            Surroundings { external_labels: strings(labels), external_url: Some(Arc::clone(&shown)), shown_url: shown };
        let clock = Arc::clone(&self.clock);
        let evaluator =
            Arc::new(Evaluator { ask, around, clock: Arc::clone(&clock), answers: TemplateAnswers::default() });
        let outside = (config.external_labels.clone(), url);
        let client = Client { host: self.host.clone(), state: self.alerting.clone(), meta: self.meta.clone() };
        let (of, figures) = (Arc::clone(&evaluator), metrics.clone());
        let notifier = Notifier::new(client.clone(), &config.alerting, outside, of, figures, connect);
        Ok(Tools {
            client,
            evaluator,
            writer: Writer { ingest: Arc::clone(ingest), metrics: metrics.clone() },
            notifier: Arc::new(notifier.map_err(|why| anyhow!("setting alerting: {why}"))?),
            clock,
            parse: parse_options(config.query.features),
            redefined: watch::Sender::new(()),
            metrics,
            part_bytes: PART_BYTES,
        })
    }
}

/// Loads the rule files at start-up, and reloads them with the configuration on SIGHUP.
async fn follow(files: RuleFiles, config: LiveConfig, tools: Arc<Tools>) {
    let mut hangups = match signal(SignalKind::hangup()) {
        Ok(hangups) => hangups,
        Err(e) => {
            tracing::error!(error = %e, "cannot install the SIGHUP handler, not loading rule files");
            return std::future::pending().await;
        }
    };
    let (client, mut always) = (&tools.client, false);
    loop {
        // Only needed at start-up. Later the notifier tracks the groups and withdraws their alerts itself.
        let may_replace = !always && !files.patterns.is_empty() && client.barrier().await.is_ok();
        let before = if may_replace { client.state.read().groups.clone() } else { BTreeMap::new() };
        let loaded = match always {
            true => files.reload(&config, client).await,
            false => files.load(client, false).await,
        };
        if loaded.is_err_and(|e| e.kind != Kind::Invalid) {
            tokio::time::sleep(RETRY).await;
            continue;
        }
        tools.notifier.withdraw_replaced(&before, tools.parse).await;
        if hangups.recv().await.is_none() {
            return std::future::pending().await;
        }
        always = true;
    }
}
