//! `metrolith table restore` and `accept-loss`: changes of tables that only their cluster can commit.
//!
//! *Invariants:* nothing changes without `--yes`. A table that fails does not stop the others.
//!
//! *Not here:* the changes (`recovery::undo`, `recovery::loss`).

use anyhow::ensure;
use bytes::Bytes;
use reqwest::Method;
use tokio::runtime::Runtime;
use url::form_urlencoded::Serializer;

use super::print;
use crate::cli::backup::Manifest;
use crate::cli::columns::printable;
use crate::cli::progress::Progress;
use crate::cli::server::{RetryingClient, ServerArgs};
use crate::cli::{chain, units};
use metrolith_model::TenantId;
use metrolith_recovery::undo::Effect;

const NOTHING_CAME_BACK: &str = "nothing came back: the samples are there already, another delete covers them, \
    or none were kept. See `metrolith table history`. If a backfill has replaced them, add --overwrite\n";

#[derive(Debug, clap::Args)]
#[command(mut_arg("tenant", |tenant| tenant.help("Change only this tenant's table [default: all tables]")))]
struct Target {
    #[command(flatten)]
    server: ServerArgs,
    /// Apply the change; without this flag it is only shown
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    target: Target,
    /// Undo the delete with this version in `table history` [default: undo all retentions but the current one]
    #[arg(long, value_name = "VERSION", requires = "tenant")]
    delete: Option<u64>,
    /// First delete what was written over the deleted samples, as by `rules backfill --replace`
    #[arg(long, requires = "delete")]
    overwrite: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct LossArgs {
    #[command(flatten)]
    target: Target,
    /// Also give up this block, which `table verify` reports as damaged; repeatable
    #[arg(long = "block", value_name = "NAME", requires = "tenant")]
    blocks: Vec<String>,
}

pub(super) fn restore(args: &RestoreArgs, runtime: &Runtime) -> anyhow::Result<String> {
    let (query, idle) = match args.delete {
        Some(version) => (format!("delete={version}&overwrite={}", args.overwrite), "that delete is undone already"),
        None => (
            String::new(),
            "no earlier retention is left to undo. If the current one is wrong, correct it first. \
             To undo a delete, pass --tenant and --delete with its version in `metrolith table history`",
        ),
    };
    args.target.change(
        runtime,
        (&format!("restore?{query}"), send_undo),
        ["would bring back what is missing of", "brought back"],
        idle,
    )
}

pub(super) fn accept_loss(args: &LossArgs, runtime: &Runtime) -> anyhow::Result<String> {
    let query = Serializer::new(String::new()).extend_pairs(args.blocks.iter().map(|name| ("block", name))).finish();
    let send: Sender = |client, path, _| client.data(Method::POST, path);
    args.target.change(
        runtime,
        (&format!("accept_loss?{query}"), send),
        ["would give up", "gave up"],
        "no file is missing",
    )
}

/// Sends the request for one table to a path, and reports its progress.
type Sender = fn(&RetryingClient<'_>, &str, &mut dyn FnMut(f64)) -> anyhow::Result<Effect>;

fn send_undo(client: &RetryingClient<'_>, path: &str, show: &mut dyn FnMut(f64)) -> anyhow::Result<Effect> {
    follow(client, &format!("{path}&progress=true"), &Bytes::new(), show)
}

/// Repeats a request until its work has ended (`recovery::runs`). `show` gets the share that is done.
pub(in crate::cli) fn follow(
    client: &RetryingClient<'_>,
    path: &str,
    body: &Bytes,
    mut show: impl FnMut(f64),
) -> anyhow::Result<Effect> {
    loop {
        let effect: Effect = client.data_for(Method::POST, path, body.clone())?;
        let Some(done) = effect.progress else { return Ok(effect) };
        show(done);
    }
}

impl Target {
    fn change(
        &self,
        runtime: &Runtime,
        (request, send): (&str, Sender),
        verbs: [&str; 2],
        idle: &str,
    ) -> anyhow::Result<String> {
        let client = RetryingClient::new(&self.server, runtime)?;
        let all = client.data::<Manifest>(Method::GET, "admin/tables")?.tables()?;
        let tenants: Vec<TenantId> = match &self.server.tenant {
            Some(name) => vec![TenantId::new(name).map_err(anyhow::Error::msg)?],
            None => all.iter().map(|(dir, _)| dir.tenant().clone()).collect(),
        };
        let (mut progress, mut is_needed, mut failures) = (Progress::new(), false, Vec::new());
        let mut has_effect = false;
        for (done, tenant) in tenants.iter().enumerate() {
            let path = format!("admin/tables/{tenant}/{request}&yes={}", self.yes);
            let mut show = |part: f64| {
                progress.update(Some((done as f64 + part) / tenants.len() as f64), || format!("tenant {tenant}"));
            };
            show(0.0);
            match send(&client, &path, &mut show) {
                Ok(Effect {
                    is_needed: needs_change,
                    blocks,
                    samples,
                    min_ts,
                    max_ts,
                    mut notes,
                    nothing_came_back,
                    ..
                }) => {
                    is_needed |= needs_change;
                    has_effect |= needs_change && !nothing_came_back;
                    if let Some((from, to)) = min_ts.map(units::time).zip(max_ts.map(units::time)) {
                        let verb = verbs[usize::from(self.yes)];
                        let content = if samples > 0 { format!("{samples} raw samples") } else { "rollups".to_owned() };
                        notes.insert(0, format!("{verb} {blocks} blocks with {content}, from {from} to {to}"));
                    }
                    progress.clear();
                    notes.iter().try_for_each(|note| print(&format!("tenant {tenant}: {}\n", printable(note))))?;
                }
                Err(e) => failures.push(format!("tenant {tenant}: {}", chain(&e))),
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("; "));
        Ok(match (is_needed, self.yes) {
            (false, _) => format!("nothing to do: {idle}\n"),
            (true, false) => "nothing was changed: apply this with --yes\n".to_owned(),
            (true, true) if has_effect => "done\n".to_owned(),
            (true, true) => NOTHING_CAME_BACK.to_owned(),
        })
    }
}
