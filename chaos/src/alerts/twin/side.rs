//! The processes of one side, with its own pager and its own receiver of remote write.
//!
//! *Invariants:* the twin's Alertmanager never stops, so it remembers the alerts that Prometheus forgets.
//!
//! *Not here:* what an outage excuses (`judge`).

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::time::sleep;

use super::files::Files;
use super::judge::Record;
use super::plan::{Profile, Stop};
use super::remote_write::{Received, Receiver, Samples};
use super::world::World;
use crate::alerts::observations::SharedObservations;
use crate::alerts::run::retry;
use crate::alerts::{Tool, receiver};
use crate::api::{Api, points};
use crate::cluster::{Cluster, STABILISE_TIMEOUT};
use crate::node::Setup;
use crate::run::now_ms;

/// Where a side's pages and samples go.
pub struct Outputs {
    name: &'static str,
    pager: SharedObservations,
    routing: Value,
    receiver: Receiver,
    receiver_address: SocketAddr,
}

impl Outputs {
    pub async fn start(name: &'static str, setup: &Setup, world: &World) -> Result<Self> {
        let (pager, receiver) = (SharedObservations::default(), Receiver::default());
        let log = setup.dir.join(format!("notifications-{name}.jsonl"));
        let host = setup.hosts.bucket();
        let webhook = receiver::start_webhook(host, &log, Duration::ZERO, pager.clone()).await?;
        // The default `group_interval` of five minutes would hide false and late resolutions.
        let routing = receiver::config(webhook, "1s", "2s");
        Ok(Self { name, pager, routing, receiver_address: receiver.serve(host, world.clone()).await?, receiver })
    }
}

struct Upstream {
    prometheus: Tool,
    alertmanager: Tool,
    alertmanager_address: String,
}

enum Processes {
    Metrolith(Box<Cluster>),
    Twin(Box<Upstream>),
}

pub struct Side {
    pub urls: Vec<String>,
    /// The first one ends with the first start.
    pub outages: Vec<Range<i64>>,
    processes: Processes,
    outputs: Outputs,
}

impl Side {
    pub async fn metrolith(outputs: Outputs, files: &Files, mut setup: Setup, slots: Range<usize>) -> Result<Self> {
        setup.config = Some(files.write_metrolith(outputs.name, outputs.receiver_address, &outputs.routing)?);
        let (mut cluster, since) = (Box::new(Cluster::new(setup, Api::new()?)), now_ms());
        for slot in slots {
            cluster.add(slot).await?;
        }
        let urls = cluster.running_urls();
        let mut side = Self { urls, outages: Vec::new(), processes: Processes::Metrolith(cluster), outputs };
        side.end_outage(since).await?;
        Ok(side)
    }

    pub async fn twin(outputs: Outputs, files: &Files, setup: &Setup, slot: usize) -> Result<Self> {
        let ((address, alertmanager_address), since) = (setup.hosts.local_addresses(slot), now_ms());
        let alertmanager = receiver::start_alertmanager(&setup.dir, &alertmanager_address, &outputs.routing)?;
        let listen = format!("--web.listen-address={address}");
        let args = ["--storage.tsdb.path=data", "--web.enable-remote-write-receiver", &listen];
        let config = files.prometheus(outputs.receiver_address, &alertmanager_address);
        let prometheus = Tool::start("prometheus", &setup.dir, &config, &args)?;
        let processes = Processes::Twin(Box::new(Upstream { prometheus, alertmanager, alertmanager_address }));
        let mut side = Self { urls: vec![format!("http://{address}")], outages: Vec::new(), processes, outputs };
        side.end_outage(since).await?;
        Ok(side)
    }

    /// Stops the side, starts it again, and waits until it is ready.
    pub async fn interrupt(&mut self, stop: Stop, profile: Profile) -> Result<()> {
        let (since, absence) = (now_ms(), sleep(profile.duration(if stop == Stop::Downtime { 3.0 } else { 0.0 })));
        match &mut self.processes {
            Processes::Twin(twin) => {
                twin.prometheus.signal(if stop == Stop::Crash { "KILL" } else { "TERM" }).await?;
                absence.await;
                twin.prometheus.restart().await?;
            }
            Processes::Metrolith(cluster) if stop == Stop::Restart => {
                for slot in cluster.slots() {
                    cluster.stop(slot).await?;
                    cluster.start(&[slot]).await?;
                }
            }
            Processes::Metrolith(cluster) => {
                let slots = cluster.slots();
                match stop {
                    Stop::Crash => cluster.kill(&slots).await?,
                    _ => cluster.stop_together(&slots).await?,
                }
                absence.await;
                cluster.start(&slots).await?;
            }
        }
        self.end_outage(since).await
    }

    pub async fn reload(&mut self, files: &Files) -> Result<()> {
        let Outputs { name, routing, receiver_address, .. } = &self.outputs;
        match &mut self.processes {
            Processes::Metrolith(cluster) => {
                files.write_metrolith(name, *receiver_address, routing)?;
                cluster.signal(&cluster.slots(), "HUP").await
            }
            Processes::Twin(twin) => {
                files
                    .write("prometheus/config.yml", &files.prometheus(*receiver_address, &twin.alertmanager_address))?;
                twin.prometheus.signal("HUP").await
            }
        }
    }

    /// What the side has paged, stored and sent so far.
    pub async fn record(&mut self) -> Result<Record> {
        self.wait_until_ready().await?;
        let (api, query) = (Api::new()?, [("query", "{__name__=~\".+\"}[1h]")]);
        let data = retry(async || api.get(&self.urls[0], "query", &query, STABILISE_TIMEOUT).await).await?;
        let mut stored = Samples::new();
        for row in data["result"].as_array().context("no matrix")? {
            stored.insert(serde_json::from_value(row["metric"].clone())?, points(row)?.into_iter().collect());
        }
        let Outputs { name, pager, .. } = &self.outputs;
        let (notifications, received) = (pager.lock().notifications.clone(), self.received());
        Ok(Record { name, outages: self.outages.clone(), notifications, stored, received })
    }

    pub fn received(&self) -> Received {
        self.outputs.receiver.lock().clone()
    }

    pub async fn stop(&mut self) -> Result<()> {
        match &mut self.processes {
            Processes::Metrolith(cluster) => cluster.kill(&cluster.slots()).await,
            Processes::Twin(twin) => twin.prometheus.stop().await.and(twin.alertmanager.stop().await),
        }
    }

    async fn end_outage(&mut self, since: i64) -> Result<()> {
        self.wait_until_ready().await?;
        self.outages.push(since..now_ms());
        Ok(())
    }

    async fn wait_until_ready(&mut self) -> Result<()> {
        let twin = match &mut self.processes {
            Processes::Metrolith(cluster) => return cluster.wait_until_stable().await,
            Processes::Twin(twin) => twin,
        };
        let api = Api::new()?;
        retry(async || {
            twin.prometheus.check_running().and(twin.alertmanager.check_running())?;
            for url in [&self.urls[0], &format!("http://{}", twin.alertmanager_address)] {
                ensure!(api.ready(url).await, "{url} is not ready");
            }
            Ok(())
        })
        .await
    }
}
