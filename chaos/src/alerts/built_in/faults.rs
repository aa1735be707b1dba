//! The processes on the three hosts, and their faults.
//!
//! *Invariants:* a fault hits a node and the upstream Alertmanager beside it alike. Alerts and silences are still sent to
//! the victim. Samples are not, as behind a load balancer that follows `/-/ready`.
//!
//! *Not here:* what an outage excuses (`judge`).

use std::net::SocketAddr;
use std::sync::PoisonError;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use reqwest::Method;
use serde_json::Value;
use tokio::time::sleep;

use super::judge::Outage;
use super::profile::NODES;
use crate::alerts::run::retry;
use crate::alerts::tool::Tool;
use crate::api::Api;
use crate::cluster::Cluster;
use crate::hosts::Hosts;
use crate::run::now_ms;
use crate::schedule::FaultKind;

const UPSTREAM_PORT: u16 = 9093;
const GOSSIP_PORT: u16 = 9094;
/// Longer than the 15 s after which a node without a majority notifies on its own.
const ABSENCE: Duration = Duration::from_secs(18);
/// Gives such a node time for some notifications.
const ISOLATION: Duration = Duration::from_secs(28);

/// The HTTP addresses of the nodes, and of the upstream Alertmanagers.
pub fn addresses(hosts: &Hosts) -> Result<[Vec<SocketAddr>; 2]> {
    let nodes: Vec<SocketAddr> = (0..NODES).map(|slot| hosts.addresses(slot).0.parse()).collect::<Result<_, _>>()?;
    let upstream = nodes.iter().map(|node| SocketAddr::new(node.ip(), UPSTREAM_PORT)).collect();
    Ok([nodes, upstream])
}

pub struct Faults {
    pub cluster: Cluster,
    pub(super) outages: Vec<Outage>,
    /// A Prometheus for each of the first hosts, if any.
    pub scrapers: Vec<Tool>,
    api: Api,
    upstream: Vec<(SocketAddr, Tool)>,
}

impl Faults {
    /// Starts the upstream Alertmanagers with this configuration.
    pub fn new(cluster: Cluster, api: Api, config: &Value) -> Result<Self> {
        let ([_, addresses], mut upstream) = (addresses(&cluster.setup.hosts)?, Vec::new());
        for (slot, address) in addresses.iter().enumerate() {
            let mut args = vec![
                "--storage.path=data".to_owned(),
                format!("--web.listen-address={address}"),
                format!("--cluster.listen-address={}:{GOSSIP_PORT}", address.ip()),
                // Members that wait longer than `group_interval` send duplicates without any fault.
                "--cluster.peer-timeout=2s".to_owned(),
            ];
            args.extend(addresses.iter().map(|peer| format!("--cluster.peer={}:{GOSSIP_PORT}", peer.ip())));
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            let (host, dir) =
                (cluster.setup.hosts.command_prefix(slot), cluster.setup.dir.join(format!("upstream{slot}")));
            upstream.push((*address, Tool::start_on(host, "alertmanager", &dir, config, &args)?));
        }
        Ok(Self { cluster, outages: Vec::new(), scrapers: Vec::new(), api, upstream })
    }

    /// Waits until each system has all its members.
    pub async fn wait_until_whole(&mut self) -> Result<()> {
        self.cluster.wait_until_stable().await?;
        for (address, tool) in &mut self.upstream {
            tool.check_running()?;
            retry(async || {
                let status = self.api.call_v2(Method::GET, &format!("http://{address}"), "status", None).await?;
                let peers = status["cluster"]["peers"].as_array().map_or(0, Vec::len);
                ensure!(peers >= NODES, "the Alertmanager at {address} knows {peers} members");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Injects a fault and heals it. The victim of `kill-majority` is the host that survives.
    pub async fn inject(&mut self, fault: FaultKind, victim: usize) -> Result<()> {
        let all: Vec<usize> = (0..NODES).map(|step| (victim + step) % NODES).collect();
        let (one, others) = all.split_at(1);
        self.cluster.targets.lock().unwrap_or_else(PoisonError::into_inner).remove(victim);
        match fault {
            FaultKind::KillLeader => self.kill(one, ABSENCE).await?,
            FaultKind::KillAll => self.kill(&all, Duration::ZERO).await?,
            FaultKind::KillMajority => {
                self.begin_outage(one, true);
                self.kill(others, ISOLATION).await?;
            }
            FaultKind::Cut => {
                let links: Vec<_> = others.iter().flat_map(|other| [(victim, *other), (*other, victim)]).collect();
                self.begin_outage(one, true);
                self.cluster.setup.hosts.cut(&links).await?;
                sleep(ISOLATION).await;
                ensure!(self.cluster.setup.hosts.heal().await? > 0, "the cut dropped no packet");
            }
            FaultKind::Pause => {
                self.signal_upstream(one, "STOP").await?;
                self.cluster.signal(one, "STOP").await?;
                self.begin_outage(one, false);
                sleep(ABSENCE).await;
                self.signal_upstream(one, "CONT").await?;
                self.cluster.signal(one, "CONT").await?;
            }
            FaultKind::Rolling => {
                for slot in all {
                    self.signal_upstream(&[slot], "TERM").await?;
                    self.cluster.stop(slot).await?;
                    self.restart(&[slot]).await?;
                    self.wait_until_whole().await?;
                }
            }
            other => bail!("BUG: the profile has no fault {}", other.name()),
        }
        self.end_outages();
        self.cluster.ready(victim).await?;
        self.cluster.publish_targets();
        self.wait_until_whole().await
    }

    pub async fn stop_all(&mut self) -> Result<()> {
        for tool in self.upstream.iter_mut().map(|(_, tool)| tool).chain(&mut self.scrapers) {
            tool.stop().await?;
        }
        self.cluster.kill(&self.cluster.slots()).await
    }

    pub async fn kill(&mut self, slots: &[usize], absence: Duration) -> Result<()> {
        self.signal_upstream(slots, "KILL").await?;
        self.cluster.kill(slots).await?;
        self.begin_outage(slots, false);
        sleep(absence).await;
        self.end_outages();
        self.restart(slots).await
    }

    async fn restart(&mut self, slots: &[usize]) -> Result<()> {
        for slot in slots {
            self.upstream[*slot].1.restart().await?;
            if let Some(scraper) = self.scrapers.get_mut(*slot) {
                scraper.restart().await?;
            }
        }
        self.cluster.start(slots).await
    }

    async fn signal_upstream(&self, slots: &[usize], signal: &str) -> Result<()> {
        for slot in slots {
            self.upstream[*slot].1.signal(signal).await?;
            if let Some(scraper) = self.scrapers.get(*slot) {
                scraper.signal(signal).await?;
            }
        }
        Ok(())
    }

    fn begin_outage(&mut self, slots: &[usize], is_running: bool) {
        let hosts = slots.iter().map(|slot| self.upstream[*slot].0.ip());
        self.outages.extend(hosts.map(|host| Outage { host, period: now_ms()..i64::MAX, is_running }));
    }

    fn end_outages(&mut self) {
        for Outage { period, .. } in &mut self.outages {
            period.end = period.end.min(now_ms());
        }
    }
}
