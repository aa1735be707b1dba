//! `metrolith restore`: copies a backup into a bucket, or one of its tenants into a running cluster.
//!
//! *Invariants:* the backup is only read. In the target, only damaged files are replaced. No node starts a cluster on
//! a bucket that is half restored.
//!
//! *Not here:* copying a table (`copy`), importing one (`cli::import::backup`).

use anyhow::{Context, bail, ensure};
use tokio::runtime::Runtime;

use super::copy::{Copier, Origin};
use super::{Manifest, backups, has_tables, key_of, runtime};
use crate::cli::import::{backup::import_table, data_dir::restore_settings};
use crate::cli::server::{RetryingClient, ServerArgs};
use crate::cli::table::print;
use crate::cli::{columns::printable, units};
use crate::config::bucket_url;
use crate::env::work::WaitFor;
use crate::proto::archive::Settings;
use crate::raft::GroupId;
use crate::recovery::objects::{Source, decode};
use crate::store::Bucket;
use crate::store::catalog::{checkpoint, tables::newest_version};
use crate::store::layout::RESTORING;

const EXAMPLES: &str = "\
Examples:
  # everything, into an empty bucket or the cluster's own
  metrolith restore --from s3://backups/metrolith --to s3://metrics/prod --yes
  # one tenant, into a running cluster
  metrolith restore --from s3://backups/metrolith --tenant team-1 --url http://node-1:9009 --yes

Run the same command again after an interruption. See docs/backup.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES, mut_arg("tenant", |tenant| tenant.env(None).help("Restore this tenant into the cluster at --url")))]
pub(in crate::cli) struct Args {
    /// The location that `metrolith backup` wrote to
    #[arg(long, value_name = "URL")]
    from: String,
    /// Restore everything into this bucket
    #[arg(long, value_name = "URL", required_unless_present = "tenant", conflicts_with = "tenant")]
    to: Option<String>,
    #[command(flatten)]
    server: ServerArgs,
    /// Take the newest backup whose time (UTC) begins like this, such as 2026-06-01 [default: the newest]
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    at: String,
    /// Restore; without this flag nothing is changed
    #[arg(long)]
    yes: bool,
}

struct Backup {
    bucket: Bucket,
    manifest: Manifest,
    settings: Settings,
}

pub(in crate::cli) fn run(args: &Args) -> anyhow::Result<()> {
    let runtime = runtime()?;
    let backup = runtime.wait_for(open(args)).context("--from")?;
    match (&args.to, &args.server.tenant) {
        (Some(to), _) => {
            into_bucket(&runtime, backup, &Bucket::open(&super::target_url(to)?).context("--to")?, args.yes)?
        }
        (None, tenant) => into_cluster(&runtime, backup, tenant.as_deref().unwrap_or_default(), args)?,
    }
    if args.yes { Ok(()) } else { print("nothing was changed: restore with --yes\n") }
}

async fn open(args: &Args) -> anyhow::Result<Backup> {
    let url = bucket_url(&args.from)?;
    // Opening a missing directory would create it.
    ensure!(url.strip_prefix("file://").is_none_or(|dir| std::path::Path::new(dir).is_dir()), "{url} does not exist");
    let bucket = Bucket::open(&url)?.read_only();
    let (times, wanted) = (backups(&bucket).await?, args.at.trim_end_matches('Z').replace('T', " "));
    ensure!(
        !times.is_empty(),
        "{} has no finished backup. For a plain copy of a bucket, see docs/backup.md",
        bucket.url()
    );
    let Some(time_ms) = times.iter().rfind(|time_ms| units::time(**time_ms).starts_with(&wanted)) else {
        bail!(
            "no backup of {:?}; there are: {}",
            args.at,
            Vec::from_iter(times.into_iter().map(units::time)).join(", ")
        );
    };
    let (manifest, key) = (Manifest::read(&bucket, *time_ms).await?, key_of(*time_ms, "settings"));
    let settings = decode(&bucket.get(&key).await?).with_context(|| format!("{key} is damaged"))?;
    print(&format!("backup of {}, one of {} since {}\n", units::time(*time_ms), times.len(), units::time(times[0])))?;
    manifest.problems.iter().for_each(|problem| eprintln!("warning: when it was taken: {}", printable(problem)));
    Ok(Backup { bucket, manifest, settings })
}

fn into_bucket(runtime: &Runtime, mut backup: Backup, target: &Bucket, applies: bool) -> anyhow::Result<()> {
    let (cluster, url) = (backup.manifest.cluster.clone(), target.url());
    let owner = runtime.wait_for(target.owner())?;
    match &owner {
        Some(owner) if owner.trim_start_matches(RESTORING) == cluster => {}
        Some(owner) => {
            print(&format!(
                "{url} belongs to {owner}, so it gets only the missing and damaged blocks of its tables\n"
            ))?;
            let mut copier = Copier::new(runtime, Origin::Backup(&backup.bucket), target);
            if applies {
                copier.mend_tables(&backup.manifest)?;
                copier.check_rewritten(&backup.manifest)?;
                print(&format!("checked {}\n", copier.summary()))?;
            }
            return copier.check_complete();
        }
        None => ensure!(
            !runtime.wait_for(has_tables(target))?,
            "{url} has tables, but no owner: if they are of cluster {cluster}, write that to its _metrolith/cluster"
        ),
    }
    let (tables, tenants) = (backup.manifest.tables.len(), backup.settings.tenants.len());
    print(&format!("{url} gets what it lacks of {tables} tables and the settings of {tenants} tenants\n"))?;
    for (dir, version) in backup.manifest.tables()? {
        if runtime.wait_for(newest_version(target, &dir))? > Some(version) {
            let remedy = "what it has deleted, expired or given up since comes back only with --tenant";
            eprintln!("warning: the table of {} is newer than this backup, and stays so: {remedy}", dir.tenant());
        }
    }
    if !applies {
        return Ok(());
    }
    if owner.is_none() {
        runtime.wait_for(target.set_owner(&format!("{RESTORING}{cluster}")))?;
    }
    let (mut copier, source) =
        (Copier::new(runtime, Origin::Backup(&backup.bucket), target), Source::new(target, &cluster));
    copier.copy_tables(&mut backup.manifest, &Manifest::default())?;
    copier.check_rewritten(&backup.manifest)?;
    if runtime.wait_for(source.objects(GroupId::ALERTING))?.is_empty() {
        runtime.wait_for(backup.settings.write(&source, 0, None))?;
    }
    if runtime.wait_for(target.owner())?.is_some_and(|owner| owner.starts_with(RESTORING)) {
        runtime.wait_for(target.set_owner(&cluster))?;
    }
    print(&format!(
        "restored {}\n\
         if the nodes still have their disks, run `metrolith table accept-loss`\n\
         otherwise start them with --bucket {url} --take-over-bucket {cluster}\n",
        copier.summary()
    ))?;
    copier.check_complete()
}

fn into_cluster(runtime: &Runtime, mut backup: Backup, tenant: &str, args: &Args) -> anyhow::Result<()> {
    let client = RetryingClient::new(&args.server, runtime)?;
    let table = backup.manifest.tables()?.into_iter().find(|(dir, _)| dir.tenant().as_str() == tenant);
    let table =
        table.map(|(dir, version)| runtime.wait_for(checkpoint::read(&backup.bucket, &dir, version))).transpose()?;
    backup.settings.tenants.retain(|name, _| name == tenant);
    ensure!(table.is_some() || !backup.settings.tenants.is_empty(), "the backup has no tenant {tenant:?}");
    let bytes = table.iter().flat_map(|table| table.snapshot.blocks()).map(|block| block.bytes()).sum();
    print(&format!(
        "tenant {tenant} gets {} of samples, also those deleted since, and the settings it lacks\n",
        units::bytes(bytes)
    ))?;
    if !args.yes {
        return Ok(());
    }
    let mut losses = Vec::from_iter(restore_settings(&client, &backup.settings)?);
    if let Some(table) = table {
        losses.extend(import_table(runtime, &client, &backup.bucket, &table.snapshot)?);
    }
    ensure!(losses.is_empty(), "{}", losses.join("; "));
    Ok(())
}
