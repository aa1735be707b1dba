//! `metrolith restore --tenant`: gives a tenant of a running cluster what it lacks of a backup.
//!
//! *Invariants:* the plan is printed before anything changes, also with `--yes`. Samples come back before rules do,
//! which could otherwise page for their absence. A copy is a drill before it gets either.
//!
//! *Not here:* uploading the blocks (`cli::import::backup`), finding what is missing (`recovery::refill`), whether
//! a copy pages (`purpose`).

use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use prost::Message;
use reqwest::Method;
use tokio::runtime::Runtime;

use super::location::Backup;
use super::purpose::{Purpose, TenantCopy};
use crate::cli::columns::printable;
use crate::cli::import::backup::TableImport;
use crate::cli::import::data_dir::restore_settings_at;
use crate::cli::server::{RetryingClient, ServerArgs};
use crate::cli::table::print;
use crate::cli::units;
use metrolith_catalog::store::catalog::{Block, TableSnapshot};
use metrolith_env::work::WaitFor;
use metrolith_model::TenantId;
use metrolith_recovery::drills::RestoreTarget;
use metrolith_recovery::messages::{Settings, TenantSettings};
use metrolith_recovery::refill::{OfferedBlock, RefillPlan};
use metrolith_recovery::undo::Effect;

#[derive(Debug, clap::Args)]
pub(super) struct Options {
    /// Restore the tenant under this name, as a drill that is silent until `metrolith cluster promote --tenant`
    #[arg(long = "as", value_name = "TENANT", requires = "tenant", conflicts_with = "to")]
    new_name: Option<String>,
    /// Leave out the tenant's rule groups, Alertmanager configuration, silences, limits and Pushgateway groups
    #[arg(long, requires = "tenant", conflicts_with = "to")]
    without_settings: bool,
}

pub(super) fn restore(
    runtime: &Runtime,
    mut backup: Backup,
    server: &ServerArgs,
    (options, purpose): (&Options, Purpose),
    applies: bool,
) -> anyhow::Result<()> {
    let name = server.tenant.as_deref().unwrap_or_default();
    let table = backup.manifest.tables()?.into_iter().find(|(dir, _)| dir.tenant().as_str() == name);
    let table = table.map(|(dir, version)| runtime.wait_for(backup.table(&dir, version))).transpose()?;
    if table.is_none() && !backup.settings.tenants.contains_key(name) {
        let names = Vec::from_iter(backup.manifest.tables()?.iter().take(20).map(|(dir, _)| dir.tenant().to_string()));
        bail!("the backup has no tenant {name:?}; its tables begin with: {}", names.join(", "));
    }
    backup.settings.tenants.retain(|other, _| other == name);
    let tenant =
        &TenantId::new(options.new_name.as_deref().unwrap_or(name)).map_err(anyhow::Error::msg).context("--as")?;
    let server = ServerArgs { url: server.url.clone(), tenant: Some(tenant.to_string()) };
    let client = &RetryingClient::new(&server, runtime)?;
    let blocks = table.as_ref().map(TableSnapshot::blocks).unwrap_or_default();
    let plan = ask_for_plan(client, tenant, blocks)?;
    print_plan(tenant, blocks, &plan)?;
    let lacks_settings = print_settings(client, tenant, &backup.settings, options)?;
    let target = plan.target.clone().unwrap_or_else(|| RestoreTarget {
        cluster: backup.manifest.cluster.clone(),
        obstacle: Some("the node at --url is of an earlier release".to_owned()),
        ..RestoreTarget::default()
    });
    let saved = backup.settings.tenants.entry(name.to_owned()).or_default();
    // The name in the backup may have been promoted since.
    let was_drill = std::mem::take(&mut saved.drill);
    if options.without_settings {
        *saved = TenantSettings { metadata: std::mem::take(&mut saved.metadata), ..TenantSettings::default() };
    }
    let has_alerting = !saved.rule_groups.is_empty() || saved.receivers.is_some() || !saved.silences.is_empty();
    let has_same_table = table.as_ref().is_some_and(|table| target.table_id.as_deref() == Some(table.table_id()));
    let copy = TenantCopy {
        is_renamed: tenant.as_str() != name,
        was_drill,
        is_elsewhere: target.cluster != backup.manifest.cluster && !has_same_table,
        gets_alerting: lacks_settings && has_alerting,
    };
    let is_silent = purpose.silences(tenant.as_str(), copy, &target)?;
    if is_silent {
        print(&silence_of(tenant.as_str()))?;
    }
    if !applies {
        return Ok(());
    }
    if is_silent {
        silence(client, tenant)?;
    }
    let import = TableImport { runtime, client, bucket: &backup.bucket, tenant };
    apply(&import, table.as_ref(), &plan, &backup.settings)
}

pub(super) fn silence_of(tenant: &str) -> String {
    format!("DRILL: tenant {tenant} notifies and sends nothing until `metrolith cluster promote --tenant {tenant}`\n")
}

fn silence(client: &RetryingClient<'_>, tenant: &TenantId) -> anyhow::Result<()> {
    let drill = TenantSettings { drill: true, ..TenantSettings::default() };
    let settings = Settings { tenants: [(tenant.to_string(), drill)].into() };
    restore_settings_at(client, &format!("admin/archive/settings/{tenant}"), &settings)?;
    let target = ask_for_plan(client, tenant, &[])?.target;
    ensure!(
        target.is_some_and(|target| target.is_drill),
        "tenant {tenant} has come into use meanwhile, so nothing was restored: choose another name"
    );
    Ok(())
}

fn apply(
    import: &TableImport<'_>,
    table: Option<&TableSnapshot>,
    plan: &RefillPlan,
    settings: &Settings,
) -> anyhow::Result<()> {
    let &TableImport { client, tenant, .. } = import;
    let mut losses = Vec::new();
    if let Some(table) = table {
        if plan.has_blocks {
            let lost: Effect = client.data(Method::POST, &format!("admin/tables/{tenant}/accept_loss?yes=false"))?;
            ensure!(
                !lost.is_needed,
                "the tenant's table lacks files: run `metrolith table accept-loss`, then this again"
            );
        }
        losses = import.run(table, &plan.present)?;
    }
    let path = format!("admin/archive/settings/{tenant}");
    losses.extend(restore_settings_at(client, &path, settings)?);
    if plan.has_deletes {
        print("the samples are restored as far as the backup has them; rewriting the blocks of pending deletes\n")?;
        client.send(Method::POST, "admin/tsdb/clean_tombstones", Bytes::new())?;
    }
    if let Some(warning) = ask_for_plan(client, tenant, &[])?.warning {
        print(&format!("{}\n", printable(&warning)))?;
    }
    ensure!(losses.is_empty(), "{}", losses.join("; "));
    Ok(())
}

fn ask_for_plan(client: &RetryingClient<'_>, tenant: &TenantId, blocks: &[Arc<Block>]) -> anyhow::Result<RefillPlan> {
    let offer = |b: &Arc<Block>| OfferedBlock { name: b.name.to_string(), max_ts: b.tags.range.end, bytes: b.bytes() };
    let body = serde_json::to_vec(&Vec::from_iter(blocks.iter().map(offer)))?;
    client.data_for(Method::POST, &format!("admin/tables/{tenant}/missing"), body.into())
}

fn print_plan(tenant: &TenantId, blocks: &[Arc<Block>], plan: &RefillPlan) -> anyhow::Result<()> {
    let absent = blocks.iter().filter(|block| !plan.present.contains(&*block.name.0));
    let bytes = units::bytes(absent.map(|block| block.bytes()).sum());
    print(&format!(
        "tenant {tenant} gets what it lacks of {bytes} of samples, also those deleted after this backup\n"
    ))?;
    for delete in blocks.iter().take(1).flat_map(|block| block.deletes.iter()) {
        let (what, time) = (delete.selectors.join(", "), units::time(delete.created_ms));
        print(&format!("the delete of {} at {time} came before this backup\n", printable(&what)))?;
    }
    if plan.has_deletes {
        print("the blocks of its pending deletes are then rewritten; those can still be undone\n")?;
    }
    plan.warning.iter().try_for_each(|warning| print(&format!("{}\n", printable(warning))))
}

/// Returns whether the tenant lacks any.
fn print_settings(
    client: &RetryingClient<'_>,
    tenant: &TenantId,
    settings: &Settings,
    options: &Options,
) -> anyhow::Result<bool> {
    let path = format!("admin/archive/settings/{tenant}/missing");
    let missing: Vec<String> = client.data_for(Method::POST, &path, settings.encode_to_vec().into())?;
    print(match (missing.is_empty(), options.without_settings) {
        (true, _) => "it lacks none of the backup's settings\n",
        (false, true) => "these settings are left out:\n",
        (false, false) => "these settings take effect, unless you add --without-settings:\n",
    })?;
    missing.iter().try_for_each(|setting| print(&format!("  {}\n", printable(setting))))?;
    Ok(!missing.is_empty())
}
