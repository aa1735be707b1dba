//! Imports the data directory of a stopped node: uploads each shard to the archive, and has the node replay it.
//!
//! *Not here:* reading the directory (`node::survivor`), replaying (`recovery`).

use std::path::Path;

use anyhow::{Context, ensure};
use prost::Message;
use reqwest::Method;
use url::form_urlencoded::Serializer;

use super::Args;
use super::source::id_of;
use crate::cli::log::format_losses;
use crate::cli::ownership;
use crate::cli::server::RetryingClient;
use crate::cli::table::print;
use crate::cli::units;
use crate::node::data_dir::LOCK_FILE;
use crate::node::survivor::{SavedShard, Survivor};
use metrolith_env::{Rng, SystemRng};
use metrolith_recovery::messages::Settings;

pub(super) fn import_all(args: &Args, client: &RetryingClient<'_>) -> anyhow::Result<()> {
    let keeps_labels = args.labels.is_empty() && args.replica_labels.is_empty() && args.dropped_labels.is_empty();
    let changes_series = !keeps_labels || args.relabel.is_some();
    ensure!(
        args.server.tenant.is_none() && !changes_series,
        "a node's data directory keeps its tenants and labels: omit those flags"
    );
    ensure!(args.end.is_none(), "a node's data directory is imported whole: omit --end");
    let mut losses = Vec::new();
    for path in &args.sources {
        import(args, client, Path::new(path), &mut losses).with_context(|| path.clone())?;
    }
    args.loss.check(&losses)
}

fn import(args: &Args, client: &RetryingClient<'_>, path: &Path, losses: &mut Vec<String>) -> anyhow::Result<()> {
    // Only a missing lock is written. Otherwise root stays root, because the next directory may have another owner.
    if !path.join(LOCK_FILE).exists() {
        ownership::write_to_data_dir(path)?;
    }
    let mut survivor = Survivor::open(path)?;
    print(&format!("{}: its flushed samples are not here, but in {}\n", path.display(), survivor.identity.bucket))?;
    let run = if args.again { SystemRng.next_u64() } else { 0 };
    let id = id_of(&[&survivor.identity.cluster, &survivor.identity.meta_replica()?.to_string(), &run.to_string()]);
    if args.with_settings && !args.dry_run {
        losses.extend(restore_settings_at(client, "admin/archive/settings", &survivor.settings()?)?);
    }
    let options = format!("with_deleted={}&cluster={}", args.with_deleted, survivor.identity.cluster);
    let generation = survivor.generation()?.map(|copy| serde_json::to_string(&copy)).transpose()?;
    let form = Serializer::new(String::new()).extend_pairs(generation.map(|json| ("generation", json))).finish();
    for group in survivor.shards() {
        let SavedShard { objects, recovery, .. } = survivor.shard(group)?;
        losses.extend(format_losses(&recovery).lines().map(str::to_owned));
        if args.dry_run {
            let bytes = objects.iter().map(|(_, bytes)| bytes.len() as u64).sum();
            print(&format!("{}: would import {}\n", group.name(), units::bytes(bytes)))?;
            continue;
        }
        for (object, bytes) in objects {
            client.send(Method::PUT, &format!("admin/archive/imports/{id}/files/{group}/{object}"), bytes)?;
        }
        let response = client.post_form(&format!("admin/archive/imports/{id}?{options}"), form.clone())?;
        let samples: u64 = client.data_in(&response)?;
        print(&format!("{}: {samples} samples imported\n", group.name()))?;
    }
    Ok(())
}

/// Returns what could not be restored.
pub(in crate::cli) fn restore_settings_at(
    client: &RetryingClient<'_>,
    path: &str,
    settings: &Settings,
) -> anyhow::Result<Option<String>> {
    let locked: Vec<String> = client.data_for(Method::POST, path, settings.encode_to_vec().into())?;
    let cause = "it needs the same archive.key_file when it is saved and restored";
    Ok((!locked.is_empty())
        .then(|| format!("the Alertmanager configuration of {} is not restored: {cause}", locked.join(", "))))
}
