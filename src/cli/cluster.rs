//! `metrolith cluster`: looks at a cluster and changes it, through any of its nodes.
//!
//! *Invariants:* `--json` shows the server's answer as it is. A change says what it did and what still moves. No change leaves
//! shards with fewer copies unless that was asked for, also where the server is of an earlier release and would not refuse.
//!
//! *Not here:* what is allowed (`api::http::cluster`, `meta::state`).

mod progress;
mod table;
mod view;

use std::io::Write as _;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Subcommand;
use serde_json::Value;

use super::server;
use progress::Goal;
use view::View;

/// Longest to wait for an answer; meta may have to find a leader first.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The same for a change: nodes may be waited for, then leaders, then the bucket.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// The same for a flush of all nodes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(600);

const EXAMPLES: &str = "\
Examples:
  metrolith cluster status
  metrolith cluster drain node-4 --wait --url http://node-1:9009   its replicas move to the other nodes
  metrolith cluster remove node-4                                  once it holds none";

/// What `cluster` was told.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// Any node of the cluster. A user may be named in it (https://user:password@host), a token in METROLITH_AUTHORIZATION='Bearer TOKEN'
    #[arg(long, global = true, env = "METROLITH_URL", default_value = "http://127.0.0.1:9009", value_parser = server::addresses)]
    url: String,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Shards with too few copies, nodes, shards, and who leads them
    Status {
        /// The server's answer as JSON
        #[arg(long)]
        json: bool,
    },
    /// Move all replicas away from a node
    Drain {
        /// Its name or id
        node: String,
        #[command(flatten)]
        copies: Copies,
        #[command(flatten)]
        wait: Wait,
    },
    /// Let a node take replicas again
    Activate {
        /// Its name or id
        node: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Take nodes out of the cluster that hold no replicas any more
    Remove {
        /// Their names or ids
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Even if it should still hold replicas: for a machine that never comes back
        #[arg(long)]
        force: bool,
        /// Give up shards that do not answer, with what only they have: others take their series. Name all nodes that are gone.
        /// Shards may have fewer copies afterwards
        #[arg(long, requires = "force")]
        lose_data: bool,
        #[command(flatten)]
        copies: Copies,
        #[command(flatten)]
        wait: Wait,
    },
    /// Write the samples that are in memory to the bucket, on all nodes: before a backup, or to read them with other tools
    Flush,
    /// Begin an epoch with another number of shards
    Reshard {
        /// How many
        shards: u32,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Debug, clap::Args)]
struct Copies {
    /// Even if shards have fewer copies afterwards than now and than `replication`; refused without this
    #[arg(long)]
    fewer_copies: bool,
}

#[derive(Debug, clap::Args)]
struct Wait {
    /// Show what still moves, until all of it has arrived
    #[arg(long)]
    wait: bool,
}

/// Asks a node and shows what it says.
pub fn run(args: Args) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    runtime.block_on(Server { url: args.url.trim_end_matches('/').to_owned() }.carry_out(args.command))
}

/// A node that is asked.
struct Server {
    url: String,
}

impl Server {
    async fn carry_out(&self, command: Command) -> anyhow::Result<()> {
        match command {
            Command::Status { json: true } => {
                say(&(serde_json::to_string_pretty(&self.ask("cluster", None).await?)? + "\n"))
            }
            Command::Status { json: false } => say(&table::table(&self.view().await?)),
            Command::Drain { node, copies, wait } => {
                self.keeps_copies(std::slice::from_ref(&node), &copies).await?;
                self.change("drain", vec![("node", node.clone()), copies.parameter()]).await?;
                say(&format!("{node} takes no replicas any more\n"))?;
                let empty =
                    format!("{node} has no replicas: `metrolith cluster remove {node}` takes it out of the cluster");
                self.follow(Goal::Empty(node), wait, &empty).await
            }
            Command::Activate { node, wait } => {
                self.change("activate", vec![("node", node.clone())]).await?;
                say(&format!("{node} takes replicas again\n"))?;
                self.follow(Goal::Settled, wait, ALL_SETTLED).await
            }
            Command::Remove { nodes, force, lose_data, copies, wait } => {
                if force && !lose_data {
                    self.keeps_copies(&nodes, &copies).await?;
                }
                let flags = [("force", force.to_string()), ("lose_data", lose_data.to_string()), copies.parameter()];
                let form = nodes.iter().map(|node| ("node", node.clone())).chain(flags);
                self.change("remove", form.collect()).await?;
                say(&format!("removed from the cluster: {}. It can be stopped if it still runs\n", nodes.join(", ")))?;
                self.follow(Goal::Settled, wait, ALL_SETTLED).await
            }
            Command::Flush => {
                self.change("flush", Vec::new()).await?;
                say("the bucket has all samples that were written until now\n")
            }
            Command::Reshard { shards, wait } => {
                self.change("reshard", vec![("shards", shards.to_string())]).await?;
                say(&format!("began an epoch of {shards} shards, which take the series as the shards before close\n"))?;
                self.follow(Goal::Retired, wait, "earlier epochs are over").await
            }
        }
    }

    async fn change(&self, action: &str, form: Vec<(&'static str, String)>) -> anyhow::Result<()> {
        self.ask(&format!("admin/cluster/{action}"), Some(form)).await.map(drop)
    }

    async fn view(&self) -> anyhow::Result<View> {
        let data = self.ask("cluster?members=all", None).await?;
        serde_json::from_value(data).with_context(|| format!("reading what {} says of the cluster", self.url))
    }

    /// Asks a server that does not look after copies itself what would be left, before it does as it is told.
    async fn keeps_copies(&self, gone: &[String], copies: &Copies) -> anyhow::Result<()> {
        if copies.fewer_copies {
            return Ok(());
        }
        let view = self.view().await?;
        match view.shortage_without(gone).filter(|_| view.protocol_level.is_none()) {
            Some(shortage) => bail!("{shortage}. Start more nodes first, or say that it is meant: --fewer-copies"),
            None => Ok(()),
        }
    }

    /// Says what still moves, or waits for it.
    async fn follow(&self, goal: Goal, wait: Wait, reached: &str) -> anyhow::Result<()> {
        if wait.wait {
            progress::wait(&goal, async || self.view().await).await?;
            return say(&format!("{reached}\n"));
        }
        match self.view().await {
            Ok(view) => match goal.missing(&view) {
                Some(missing) => say(&format!("{missing}. `metrolith cluster status` shows them, --wait waits\n")),
                None => say(&format!("{reached}\n")),
            },
            // The change itself is done.
            Err(e) => say(&format!("what still moves is not known: {e:#}\n")),
        }
    }

    /// The `data` of an answer; an answer without one is nothing.
    async fn ask(&self, path: &str, form: Option<Vec<(&'static str, String)>>) -> anyhow::Result<Value> {
        let url = format!("{}/api/v1/{path}", self.url);
        let timeout = match form {
            None => TIMEOUT,
            Some(_) if path.ends_with("/flush") => FLUSH_TIMEOUT,
            Some(_) => CHANGE_TIMEOUT,
        };
        let client = server::client(&self.url)?.timeout(timeout).build()?;
        let request = match &form {
            Some(form) => client.post(&url).form(form),
            None => client.get(&url),
        };
        let answer = request.send().await.with_context(|| format!("asking {url}"))?;
        let status = answer.status();
        let body = answer.bytes().await.with_context(|| format!("reading the answer of {url}"))?;
        if status.is_success() && body.is_empty() {
            return Ok(Value::Null);
        }
        match serde_json::from_slice::<Value>(&body) {
            Ok(mut answer) if status.is_success() => Ok(answer["data"].take()),
            Ok(answer) if answer["error"].is_string() => bail!("{}", answer["error"].as_str().unwrap_or_default()),
            _ => {
                let text = String::from_utf8_lossy(&body);
                bail!("{url} answered {status}: {}", text.trim().chars().take(300).collect::<String>())
            }
        }
    }
}

/// Said once nothing moves.
const ALL_SETTLED: &str = "all replicas are where they should be";

impl Copies {
    fn parameter(&self) -> (&'static str, String) {
        ("fewer_copies", self.fewer_copies.to_string())
    }
}

/// Writes to standard output.
fn say(text: &str) -> anyhow::Result<()> {
    match std::io::stdout().lock().write_all(text.as_bytes()) {
        // Whoever read our output has seen enough (`| head`).
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        outcome => outcome.context("writing the answer"),
    }
}
