//! Injects the faults of the alert profiles, observes their effects, and heals them.
//!
//! *Invariants:* every call can be repeated after an error. Only the slow group keeps a CPU busy.
//!
//! *Not here:* how long faults last (`run`).

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::gateway::Gateway;
use super::groups::{self, FROM_HISTORY, HISTORY_AGE_MS, HISTORY_METRIC, MAIN_GROUP, SLOW_GROUP, SLOW_INTERVAL_MS};
use super::profile::Fault;
use crate::api::{self, Api, AttemptOutcome, LabelledSample};
use crate::bucket::BucketFault;
use crate::cluster::{Cluster, STABILISE_TIMEOUT};
use crate::run::now_ms;

pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The lowest `head.max_memory_bytes` that a node accepts.
pub const HEAD_BYTES: usize = 64 << 20;
/// Few series with a huge label fill the heads with the least work.
pub const BALLAST_LABEL_BYTES: usize = 64 << 10;
const BALLAST_METRIC: &str = "chaos_ballast";
const BALLAST_SERIES_PER_REQUEST: usize = 16;
/// Nodes measure their heads once a second.
const HEAD_MEASUREMENT_DELAY: Duration = Duration::from_millis(1_200);
/// The tenant whose queries take all slots.
const DASHBOARDS: &str = "dashboards";
/// Twice the default of `query.max_concurrency`.
const PANELS_PER_NODE: usize = 40;
/// The least time for writing a block before the rule on history reaches it.
const HISTORY_LEAD_MS: i64 = 1_000;

pub struct Faults {
    pub cluster: Cluster,
    pub api: Api,
    /// When [`Fault::Kill`] strikes.
    pub kill_at: i64,
    /// The longest evaluation of the slow group since it became slow.
    pub slowest_evaluation_ms: i64,
    gateway: Gateway,
    /// The tenant that fills the heads.
    noisy: Api,
    dashboards: Api,
    panels: JoinSet<()>,
    victim: Option<usize>,
    ballast_series: usize,
    /// The cost of the slow group's query.
    cost: u64,
}

impl Faults {
    pub fn new(cluster: Cluster, api: Api, gateway: Gateway) -> Result<Self> {
        Ok(Self {
            cluster,
            api,
            kill_at: 0,
            slowest_evaluation_ms: 0,
            gateway,
            noisy: Api::for_tenant("noisy")?,
            dashboards: Api::for_tenant(DASHBOARDS)?,
            panels: JoinSet::new(),
            victim: None,
            ballast_series: 0,
            cost: 0,
        })
    }

    /// The URL of a running node.
    pub fn url(&self) -> Result<String> {
        self.cluster.running_urls().pop().context("no node is running")
    }

    /// Creates the rule groups and the history that they read, and calibrates the costly query.
    pub async fn prepare(&mut self) -> Result<()> {
        self.write_history(&self.api, now_ms() - 60_000).await?;
        self.set_group(&groups::main_group()).await?;
        self.set_group(&groups::slow_group(None)).await?;
        self.cost = self.calibrate().await?;
        Ok(())
    }

    pub async fn inject(&mut self, fault: Fault, episode: usize) -> Result<()> {
        match fault {
            // It strikes later, while the alerts are on their way.
            Fault::Kill => Ok(()),
            Fault::SaturatedQueries => self.saturate_queries().await,
            Fault::FullHeads => self.keep_heads_full().await.map(drop),
            Fault::RefusingTenant => {
                // The name sorts before those of the other tenants, in case a queue is ordered by it.
                let tenant = format!("a-refused-{episode}");
                self.gateway.refuse(Some(tenant.clone()));
                let group = groups::refused_group(episode);
                Api::for_tenant(&tenant)?.set_rule_group(&self.url()?, &group, REQUEST_TIMEOUT).await
            }
            Fault::SlowGroup => self.set_group(&groups::slow_group(Some(self.cost))).await,
            Fault::BucketAway => self.take_bucket_away().await,
            Fault::RenewedCertificates => self.gateway.renew_certificates(),
        }
    }

    /// Keeps a fault up. Returns evidence that it has its effect now, or an error that says what was seen instead.
    pub async fn sustain(&mut self, fault: Fault) -> Result<String> {
        let count = |count: u64, what: &str| {
            ensure!(count > 0, "no {what}");
            Ok(format!("{count} {what}"))
        };
        match fault {
            Fault::Kill => self.kill_owner().await,
            Fault::SaturatedQueries => self.probe_queries().await,
            Fault::FullHeads => self.keep_heads_full().await,
            Fault::RefusingTenant => count(self.gateway.refusals(), "requests got 429"),
            Fault::SlowGroup => self.keep_group_slow().await,
            Fault::BucketAway => {
                let rule = self.first_rule(MAIN_GROUP).await?;
                ensure!(rule["health"] == "err", "the health of {FROM_HISTORY} is {}", rule["health"]);
                Ok(format!("{FROM_HISTORY} fails: {}", rule["lastError"].as_str().unwrap_or_default()))
            }
            Fault::RenewedCertificates => count(self.gateway.handshakes(), "connections used the new certificates"),
        }
    }

    pub async fn heal(&mut self, fault: Fault) -> Result<()> {
        match fault {
            Fault::Kill => {
                self.cluster.start(self.victim.take().as_slice()).await?;
                self.cluster.wait_until_stable().await?;
            }
            Fault::SaturatedQueries => {
                self.panels.shutdown().await;
                self.cluster.setup.bucket.throttle_reads(None);
            }
            Fault::FullHeads => {
                let form = [("match[]", BALLAST_METRIC), ("end", &(now_ms() as f64 / 1000.0).to_string())];
                self.noisy.admin(&self.url()?, "tsdb/delete_series", &form, REQUEST_TIMEOUT).await?;
                sleep(HEAD_MEASUREMENT_DELAY).await;
                let bytes = self.head_bytes().await?;
                ensure!(bytes < HEAD_BYTES / 2, "the heads still hold {bytes} bytes");
            }
            Fault::RefusingTenant => self.gateway.refuse(None),
            Fault::SlowGroup => {
                self.set_group(&groups::slow_group(None)).await?;
                self.slowest_evaluation_ms = 0;
            }
            Fault::BucketAway => {
                self.cluster.setup.bucket.set_fault(None);
            }
            Fault::RenewedCertificates => {}
        }
        Ok(())
    }

    /// A group's entry in `/api/v1/alerting/groups`.
    pub async fn group(&self, name: &str) -> Result<Value> {
        let mut list = self.api.get(&self.url()?, "alerting/groups", &[("group", name)], REQUEST_TIMEOUT).await?;
        list.pointer_mut("/groups/0").map(Value::take).with_context(|| format!("no group {name}"))
    }

    async fn first_rule(&self, group: &str) -> Result<Value> {
        let mut list = self.api.get(&self.url()?, "rules", &[("rule_group[]", group)], REQUEST_TIMEOUT).await?;
        list.pointer_mut("/groups/0/rules/0").map(Value::take).with_context(|| format!("no group {group}"))
    }

    async fn set_group(&self, group: &Value) -> Result<()> {
        self.api.set_rule_group(&self.url()?, group, REQUEST_TIMEOUT).await
    }

    async fn kill_owner(&mut self) -> Result<String> {
        ensure!(now_ms() >= self.kill_at, "no node is killed yet");
        let owner = self.group(MAIN_GROUP).await?["node"].take();
        let owner = self.cluster.nodes.values().find(|node| owner == node.name).context("the group has no owner")?.slot;
        if self.victim.is_none() {
            self.cluster.kill(&[owner]).await?;
        }
        let victim = *self.victim.get_or_insert(owner);
        ensure!(owner != victim, "the killed node still owns the group");
        Ok(format!("n{owner} took the group over from n{victim}"))
    }

    /// Writes a block that [`groups::history_query`] reads from the time `from` on.
    async fn write_history(&self, tenant: &Api, from: i64) -> Result<()> {
        // By remote write, the sample would wait in the heads.
        let line = format!("{HISTORY_METRIC} 1 {}\n", from - HISTORY_AGE_MS);
        tenant.import(&self.url()?, line, REQUEST_TIMEOUT).await
    }

    /// The rule on history reaches a new block only after the bucket has gone, so that no cache holds it.
    async fn take_bucket_away(&self) -> Result<()> {
        let mut lead_ms = HISTORY_LEAD_MS;
        loop {
            let reached_at = now_ms() + lead_ms;
            self.write_history(&self.api, reached_at).await?;
            if now_ms() < reached_at {
                self.cluster.setup.bucket.set_fault(Some(BucketFault::Unavailable));
                return Ok(());
            }
            lead_ms *= 2;
        }
    }

    /// Fills all query slots and a queue behind them with queries that wait for a new block.
    async fn saturate_queries(&mut self) -> Result<()> {
        self.write_history(&self.dashboards, now_ms()).await?;
        self.cluster.setup.bucket.throttle_reads(Some(DASHBOARDS));
        for url in self.cluster.running_urls().into_iter().flat_map(|url| vec![url; PANELS_PER_NODE]) {
            let api = self.dashboards.clone();
            self.panels.spawn(async move {
                loop {
                    // Like a dashboard, a panel asks again whatever the answer was.
                    let _ = api.query(&url, &groups::history_query(), now_ms(), STABILISE_TIMEOUT).await;
                    sleep(Duration::from_secs(1)).await;
                }
            });
        }
        Ok(())
    }

    async fn probe_queries(&self) -> Result<String> {
        let mut waiting = 0;
        for url in self.cluster.running_urls() {
            let panels = self.dashboards.get(&url, "status/active_queries", &[], REQUEST_TIMEOUT).await?;
            let panels = panels.as_array().context("no list of queries")?.len();
            let probe = [("query", "vector(1)"), ("timeout", "100ms")];
            let answer = self.dashboards.get(&url, "query", &probe, REQUEST_TIMEOUT).await;
            let timed_out = answer.as_ref().is_err_and(|e| e.to_string().contains("timeout"));
            ensure!(timed_out && panels >= PANELS_PER_NODE / 2, "{url} has {panels} queries, and answers {answer:?}");
            self.api.get(&url, "query", &probe[..1], REQUEST_TIMEOUT).await.context("the query of another tenant")?;
            waiting += panels;
        }
        Ok(format!("vector(1) times out on every node behind {waiting} queries, except for another tenant"))
    }

    /// The size of the fullest node's heads.
    async fn head_bytes(&self) -> Result<usize> {
        let mut bytes = 0;
        for url in self.cluster.running_urls() {
            bytes = bytes.max(self.api.metric(&url, "metrolith_head_bytes").await? as usize);
        }
        Ok(bytes)
    }

    /// Fills the heads to just above their limit. At 125 % of it they would refuse the exporter's samples too.
    async fn keep_heads_full(&mut self) -> Result<String> {
        if let Some(refusal) = self.write_ballast(1).await? {
            return Ok(refusal);
        }
        sleep(HEAD_MEASUREMENT_DELAY).await;
        let room = HEAD_BYTES.saturating_sub(self.head_bytes().await?);
        for _ in 0..=room / (BALLAST_LABEL_BYTES * BALLAST_SERIES_PER_REQUEST) {
            if let Some(refusal) = self.write_ballast(BALLAST_SERIES_PER_REQUEST).await? {
                return Ok(refusal);
            }
        }
        sleep(HEAD_MEASUREMENT_DELAY).await;
        self.write_ballast(1).await?.context("new series are accepted")
    }

    /// Writes new series. Returns evidence if they are refused because the heads are full.
    async fn write_ballast(&mut self, count: usize) -> Result<Option<String>> {
        let series = |number: usize| {
            let id = format!("{number:08}").repeat(BALLAST_LABEL_BYTES / 8);
            let labels = [("__name__".to_owned(), BALLAST_METRIC.to_owned()), ("id".to_owned(), id)].into();
            LabelledSample { labels, timestamp: now_ms(), value: 1.0 }
        };
        let body = api::encode((self.ballast_series..).take(count).map(series))?;
        self.ballast_series += count;
        match self.noisy.write(&self.url()?, body, REQUEST_TIMEOUT).await {
            AttemptOutcome::Acked => Ok(None),
            AttemptOutcome::Unknown(reason) if reason.contains("have reached head.max_memory_bytes") => {
                Ok(Some("new series get 503".to_owned()))
            }
            outcome => bail!("filling the heads: {outcome:?}"),
        }
    }

    /// Estimates the cost at which the query takes two of the slow group's intervals.
    async fn calibrate(&self) -> Result<u64> {
        let mut cost = 50;
        loop {
            let start = Instant::now();
            self.api.query(&self.url()?, &groups::costly_query(cost), now_ms(), REQUEST_TIMEOUT).await?;
            let elapsed_ms = start.elapsed().as_millis() as u64;
            if elapsed_ms >= 200 {
                return Ok((cost * 2 * SLOW_INTERVAL_MS as u64).div_ceil(elapsed_ms));
            }
            cost *= 2;
        }
    }

    /// Raises the cost if the machine has become faster since it was calibrated.
    async fn keep_group_slow(&mut self) -> Result<String> {
        let rule = self.first_rule(SLOW_GROUP).await?;
        ensure!(rule["health"] == "ok", "the health of the costly rule is {}", rule["health"]);
        let elapsed_ms = (rule["evaluationTime"].as_f64().context("no evaluation time")? * 1000.0) as i64;
        self.slowest_evaluation_ms = self.slowest_evaluation_ms.max(elapsed_ms);
        let observation = format!("an evaluation takes {elapsed_ms} ms, at an interval of {SLOW_INTERVAL_MS} ms");
        if elapsed_ms < SLOW_INTERVAL_MS * 5 / 4 {
            self.set_group(&groups::slow_group(Some(self.cost * 2))).await?;
            self.cost *= 2;
            bail!(observation);
        }
        Ok(observation)
    }
}
