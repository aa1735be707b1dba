//! `metrolith cluster`: inspects and changes a cluster through any of its nodes.
//!
//! *Invariants:*
//! - `--json` prints the whole `data` field of the server's response, including fields that this release does not know.
//! - A change reports its effect and any replicas that are still moving.
//! - A change needs `--fewer-copies` or `--lose-data` if a shard would lose copies and end up below `replication`. The
//!   command checks this itself if the server's release is too old to do so.
//!
//! *Terms:*
//! - *copy*: a replica of a shard.
//! - *goal*: the state in which a change is complete.
//!
//! *Flow:*
//! 1. Post the change to the admin API.
//! 2. Fetch the cluster status and compare it with the goal; with `--wait`, repeat until the goal is reached.
//!
//! *Not here:* validation of changes (`api::http::status::cluster`, `meta::state`).

mod progress;
mod promote;
mod recover;
mod table;
mod view;

use std::time::Duration;

use anyhow::{Context, bail};
use clap::Subcommand;
use serde_json::Value;

use super::server;
use super::table::print;
use metrolith_env::work::WaitFor;
use progress::ChangeGoal;
use view::ClusterStatus;

/// Timeout of a status request; meta may have to elect a leader first.
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of a change. The server may have to wait for nodes, leaders and the bucket in turn.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout of a flush of all nodes, which takes longer the more series they have.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(86_400);

const EXAMPLES: &str = "\
Examples:
  metrolith cluster status
  # move its replicas to the other nodes
  metrolith cluster drain node-4 --wait --url http://node-1:9009
  # remove it once it is drained
  metrolith cluster remove node-4";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Command,
    /// URL of any node. To authenticate, use https://user:password@host or set METROLITH_AUTHORIZATION='Bearer TOKEN'
    #[arg(long, global = true, env = "METROLITH_URL", hide_env_values = true, default_value = "http://127.0.0.1:9009", value_parser = server::first_address)]
    url: String,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show under-replicated shards, nodes, shards and their leaders
    Status {
        /// Print the server's response as JSON
        #[arg(long)]
        json: bool,
    },
    /// Move all replicas away from a node
    Drain {
        /// Node name or id
        node: String,
        #[command(flatten)]
        copies: CopiesArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Allow a drained node to hold replicas again
    Activate {
        /// Node name or id
        node: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove drained nodes from the cluster
    Remove {
        /// Node names or ids
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Remove nodes that are permanently lost, although replicas are placed on them. Refused if one answers
        #[arg(long)]
        force: bool,
        /// Abandon unavailable shards, after saving what living replicas and the archive hold of them. List
        /// all lost nodes. Shards may have fewer copies afterwards
        #[arg(long, requires = "force")]
        lose_data: bool,
        #[command(flatten)]
        copies: CopiesArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Flush in-memory samples to the bucket on all nodes, for example before a backup or to read them with other
    /// tools. The node needs `enable_admin_api`
    Flush,
    /// Change the number of copies of each shard
    Replication {
        /// 1, 3, 5 or 7
        copies: u32,
        /// Confirm a lower number
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// End a drill: the cluster, or a restored tenant, begins to notify and send
    Promote {
        /// Promote this restored tenant instead of the cluster
        #[arg(long)]
        tenant: Option<String>,
        /// Promote; without this flag nothing is changed
        #[arg(long)]
        yes: bool,
    },
    /// Make a new cluster of one stopped node, after a majority is lost for good
    Recover(recover::Args),
    /// Start a new epoch with a different number of shards
    Reshard {
        /// New number of shards
        shards: u32,
        #[command(flatten)]
        wait: WaitArgs,
    },
}

#[derive(Debug, clap::Args)]
struct CopiesArgs {
    /// Proceed even if shards lose copies and end up with fewer than the `replication` setting
    #[arg(long)]
    fewer_copies: bool,
}

#[derive(Debug, clap::Args)]
struct WaitArgs {
    /// Show progress and wait until the change is complete
    #[arg(long)]
    wait: bool,
}

pub(super) fn run(args: Args) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    runtime.wait_for(ClusterClient { url: args.url.trim_end_matches('/').to_owned() }.execute(args.command))
}

/// Client for one node's cluster API.
struct ClusterClient {
    url: String,
}

impl ClusterClient {
    async fn execute(&self, command: Command) -> anyhow::Result<()> {
        match command {
            Command::Status { json: true } => {
                print(&(serde_json::to_string_pretty(&self.request("cluster", None).await?)? + "\n"))
            }
            Command::Status { json: false } => print(&table::table(&self.fetch_status().await?)),
            Command::Drain { node, copies, wait } => {
                // The drain does not depend on the status; `report_progress` tells if it cannot be fetched.
                let lacks_zones = self.fetch_status().await.is_ok_and(|view| view.lacks_zones_without(&node));
                self.change("drain", vec![("node", node.clone()), copies.parameter()]).await?;
                if lacks_zones {
                    eprintln!(
                        "warning: the remaining nodes span fewer than three zones, so one zone holds a majority, \
                         and its outage stops writes: add a node in the zone of {node}"
                    );
                }
                print(&format!("{node} no longer accepts replicas\n"))?;
                let done_message =
                    format!("{node} has no replicas: `metrolith cluster remove {node}` removes it from the cluster");
                self.report_progress(ChangeGoal::Empty(node), wait, &done_message).await
            }
            Command::Activate { node, wait } => {
                self.change("activate", vec![("node", node.clone())]).await?;
                print(&format!("{node} accepts replicas again\n"))?;
                self.report_progress(ChangeGoal::InPlace, wait, ALL_IN_PLACE).await
            }
            Command::Remove { nodes, force, lose_data, copies, wait } => {
                let flags = [("force", force.to_string()), ("lose_data", lose_data.to_string()), copies.parameter()];
                let form = nodes.iter().map(|node| ("node", node.clone())).chain(flags);
                self.change("remove", form.collect()).await?;
                print(&format!("removed from the cluster: {}. Removed nodes can now be stopped\n", nodes.join(", ")))?;
                self.report_progress(ChangeGoal::InPlace, wait, ALL_IN_PLACE).await
            }
            Command::Replication { copies, yes, wait } => {
                self.change("replication", vec![("copies", copies.to_string()), ("fewer_copies", yes.to_string())])
                    .await?;
                print(&format!("the replication becomes {copies}, given enough nodes: set `replication` to match\n"))?;
                self.report_progress(ChangeGoal::InPlace, wait, "all replicas that the nodes allow are in place").await
            }
            Command::Promote { tenant, yes } => promote::run(self, tenant, yes).await,
            Command::Recover(args) => recover::run(&args).await,
            Command::Flush => {
                self.change("flush", Vec::new()).await?;
                print("all samples written so far are in the bucket\n")
            }
            Command::Reshard { shards, wait } => {
                self.change("reshard", vec![("shards", shards.to_string())]).await?;
                print(&format!("started an epoch of {shards} shards; series move to them as old shards are sealed\n"))?;
                // An epoch is retired once its shards are flushed and removed.
                self.report_progress(ChangeGoal::Retired, wait, "earlier epochs are retired").await
            }
        }
    }

    async fn change(&self, action: &str, form: Vec<(&'static str, String)>) -> anyhow::Result<()> {
        self.request(&format!("admin/cluster/{action}"), Some(form)).await.map(drop)
    }

    async fn fetch_status(&self) -> anyhow::Result<ClusterStatus> {
        let data = self.request("cluster?members=all", None).await?;
        serde_json::from_value(data).with_context(|| format!("parsing the cluster status from {}", self.url))
    }

    /// Reports the remaining work, or waits until it is done.
    async fn report_progress(&self, goal: ChangeGoal, wait: WaitArgs, done_message: &str) -> anyhow::Result<()> {
        if wait.wait {
            progress::wait(&goal, async || self.fetch_status().await).await?;
            return print(&format!("{done_message}\n"));
        }
        match self.fetch_status().await {
            Ok(view) => match goal.remaining(&view) {
                Some(remaining) => print(&format!("{remaining}. See `metrolith cluster status`, or use --wait\n")),
                None => print(&format!("{done_message}\n")),
            },
            // The change itself succeeded.
            Err(e) => print(&server::without_passwords(&format!("cannot fetch the progress of the change: {e:#}\n"))),
        }
    }

    /// Sends a request and returns the response's `data` field, or null if there is none.
    async fn request(&self, path: &str, form: Option<Vec<(&'static str, String)>>) -> anyhow::Result<Value> {
        let url = format!("{}/api/v1/{path}", self.url);
        let timeout = match form {
            None => STATUS_TIMEOUT,
            Some(ref form) if path.ends_with("/flush") || form.contains(&("lose_data", true.to_string())) => {
                FLUSH_TIMEOUT
            }
            Some(_) => CHANGE_TIMEOUT,
        };
        let client = server::client(&self.url)?.timeout(timeout).build()?;
        let request = match &form {
            Some(form) => client.post(&url).form(form),
            None => client.get(&url),
        };
        let response = server::send(request).await.with_context(|| format!("requesting {url}"))?;
        let status = response.status();
        let body = response.bytes().await.with_context(|| format!("reading the response from {url}"))?;
        if status.is_success() && body.is_empty() {
            return Ok(Value::Null);
        }
        match serde_json::from_slice::<Value>(&body) {
            Ok(mut response) if status.is_success() && response.is_object() => Ok(response["data"].take()),
            Ok(response) if response["error"].is_string() => {
                bail!("{}", response["error"].as_str().unwrap_or_default())
            }
            _ => {
                let text = String::from_utf8_lossy(&body);
                bail!("{url} returned {status}: {}", text.trim().chars().take(300).collect::<String>())
            }
        }
    }
}

/// Printed once no replicas are moving.
const ALL_IN_PLACE: &str = "all replicas are where they should be";

impl CopiesArgs {
    fn parameter(&self) -> (&'static str, String) {
        ("fewer_copies", self.fewer_copies.to_string())
    }
}
