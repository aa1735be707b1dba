//! The nodes' network: one namespace per node behind a bridge, or loopback.
//!
//! *Invariants:* the bridge has its own namespace, so the host's network is untouched. A namespace's name contains the
//! id of the process that created it. That process removes only its own namespaces, even after a failed run.
//!
//! *Not here:* the processes (`node`), when links are cut (`faults`).

use std::process::Stdio;

use anyhow::{Context, Result, bail};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The bridge's nftables rules with all links open.
const RULES: &str = "table bridge chaos {
  set cut { typeof iifname . oifname; }
  chain loss { }
  chain forward { type filter hook forward priority 0; iifname . oifname @cut counter drop; jump loss; }
}
";

/// The bridge's own address, in the network of all nodes.
pub const BRIDGE_ADDRESS: &str = "10.77.0.254";

#[derive(Debug, Clone)]
pub enum Hosts {
    /// Namespaces with this name prefix: `…sw` holds the bridge, `…n0` the first node.
    Namespaces(String),
    /// Loopback addresses, with ports starting at this number.
    Loopback(u16),
}

impl Hosts {
    /// Creates one namespace for the bridge and one for each of `n` nodes.
    pub async fn create(n: usize) -> Result<Self> {
        let prefix = format!("mlc{}", std::process::id());
        let hosts = Self::Namespaces(prefix.clone());
        let result = hosts.set_up(&prefix, n).await;
        if result.is_err() {
            hosts.remove(n).await;
        }
        result.map(|()| hosts)
    }

    async fn set_up(&self, prefix: &str, n: usize) -> Result<()> {
        let bridge_ns = format!("{prefix}sw");
        ip(&["netns", "add", &bridge_ns]).await?;
        ip(&["-n", &bridge_ns, "link", "add", "br0", "type", "bridge"]).await?;
        ip(&["-n", &bridge_ns, "addr", "add", &format!("{BRIDGE_ADDRESS}/24"), "dev", "br0"]).await?;
        ip(&["-n", &bridge_ns, "link", "set", "br0", "up"]).await?;
        ip(&["-n", &bridge_ns, "link", "set", "lo", "up"]).await?;
        for slot in 0..n {
            let (ns, port) = (format!("{prefix}n{slot}"), port(slot));
            ip(&["netns", "add", &ns]).await?;
            ip(&["link", "add", "v0", "netns", &ns, "type", "veth", "peer", "name", &port, "netns", &bridge_ns])
                .await?;
            ip(&["-n", &bridge_ns, "link", "set", &port, "master", "br0", "up"]).await?;
            ip(&["-n", &ns, "addr", "add", &format!("10.77.0.{}/24", slot + 1), "dev", "v0"]).await?;
            ip(&["-n", &ns, "link", "set", "v0", "up"]).await?;
            ip(&["-n", &ns, "link", "set", "lo", "up"]).await?;
        }
        run(Command::new("ip").args(["netns", "exec", &bridge_ns, "nft", "-f", "-"]), Some(RULES)).await.map(drop)
    }

    /// Removes the namespaces from [`Self::create`], killing any of this run's processes left in them.
    pub async fn remove(&self, n: usize) {
        let Self::Namespaces(prefix) = self else { return };
        for ns in (0..n).map(|slot| format!("{prefix}n{slot}")).chain([format!("{prefix}sw")]) {
            if let Ok(pids) = ip(&["netns", "pids", &ns]).await {
                let pids: Vec<&str> = pids.split_whitespace().collect();
                if !pids.is_empty() {
                    let _ = run(Command::new("kill").arg("-9").args(&pids), None).await;
                }
                if let Err(e) = ip(&["netns", "delete", &ns]).await {
                    eprintln!("chaos: {e:#}");
                }
            }
        }
    }

    /// Whether the nodes run in namespaces, which the network and disk-full faults need.
    pub fn namespaces(&self) -> bool {
        matches!(self, Self::Namespaces(_))
    }

    /// Addresses of a node: HTTP and gRPC.
    pub fn addresses(&self, slot: usize) -> (String, String) {
        let n = slot + 1;
        match self {
            Self::Namespaces(_) => (format!("10.77.0.{n}:9009"), format!("10.77.0.{n}:9095")),
            Self::Loopback(port) => (format!("127.77.0.{n}:{port}"), format!("127.77.0.{n}:{}", port + 1)),
        }
    }

    /// Two addresses for programs that run beside the runner. `slot` must be no node's.
    pub fn local_addresses(&self, slot: usize) -> (String, String) {
        match self {
            Self::Namespaces(_) => Self::Loopback(9009).addresses(slot),
            Self::Loopback(_) => self.addresses(slot),
        }
    }

    /// The address that the bucket and the runner's other servers listen on.
    pub fn bucket(&self) -> &'static str {
        match self {
            Self::Namespaces(_) => BRIDGE_ADDRESS,
            Self::Loopback(_) => "127.0.0.1",
        }
    }

    /// The command prefix that enters a node's namespace.
    pub fn command_prefix(&self, slot: usize) -> Vec<String> {
        match self {
            Self::Namespaces(prefix) => {
                ["ip", "netns", "exec", &format!("{prefix}n{slot}")].map(str::to_owned).to_vec()
            }
            Self::Loopback(_) => Vec::new(),
        }
    }

    /// Atomically cuts the directed links `(from, to)`.
    pub async fn cut(&self, links: &[(usize, usize)]) -> Result<()> {
        let links: Vec<String> = links.iter().map(|(a, b)| format!("{} . {}", port(*a), port(*b))).collect();
        nft(&format!("add element bridge chaos cut {{ {} }}\n", links.join(", "))).await
    }

    /// Drops this percentage of the packets that a node sends to the others.
    pub async fn drop_packets(&self, slot: usize, percent: u32) -> Result<()> {
        nft(&format!(
            "add rule bridge chaos loss iifname {} numgen random mod 100 < {percent} counter drop\n",
            port(slot)
        ))
        .await
    }

    /// Restores all links, resets the counters and returns the number of dropped packets.
    pub async fn heal(&self) -> Result<u64> {
        let rules = run(Command::new("nft").args(["list", "table", "bridge", "chaos"]), None).await?;
        let packets = rules.split("counter packets ").skip(1);
        let dropped = packets.filter_map(|text| text.split_whitespace().next()?.parse::<u64>().ok()).sum();
        // Use one transaction, so that the table is never absent.
        nft(&format!("delete table bridge chaos\n{RULES}")).await?;
        Ok(dropped)
    }
}

/// The bridge's end of a node's link.
pub fn port(slot: usize) -> String {
    format!("p{slot}")
}

async fn ip(args: &[&str]) -> Result<String> {
    run(Command::new("ip").args(args), None).await
}

async fn nft(script: &str) -> Result<()> {
    run(Command::new("nft").args(["-f", "-"]), Some(script)).await.map(drop)
}

/// Runs a command and returns its standard output. An error includes its standard error.
pub async fn run(command: &mut Command, input: Option<&str>) -> Result<String> {
    let command_line = format!("{:?}", command.as_std());
    let stdin = if input.is_some() { Stdio::piped() } else { Stdio::null() };
    let mut child = command
        .stdin(stdin)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("starting {command_line}"))?;
    if let (Some(input), Some(mut stdin)) = (input, child.stdin.take()) {
        stdin.write_all(input.as_bytes()).await?;
    }
    let output = child.wait_with_output().await?;
    if !output.status.success() {
        bail!("{command_line}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
