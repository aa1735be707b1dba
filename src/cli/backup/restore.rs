//! `metrolith restore`: copies a backup into a bucket, or one of its tenants into a running cluster.
//!
//! *Invariants:*
//! - The backup is only read.
//! - In a bucket that a cluster owns, only missing and damaged files are replaced, and the owner stays.
//! - Any other bucket becomes a copy of exactly this backup (`store::generation`). No cluster starts on half a copy.
//!
//! *Not here:* copying a table (`copy`), restoring a tenant (`tenant`), whether a copy pages (`purpose`).

use anyhow::{Context, bail, ensure};
use tokio::runtime::Runtime;

use super::copy::{Copier, Origin, unless_damaged};
use super::location::{Backup, Manifest, backups, files_of, key_of};
use super::purpose::{Purpose, bucket_needs_purpose};
use super::{has_tables, replace_marker, runtime};
use crate::cli::ownership::write_to_bucket;
use crate::cli::server::ServerArgs;
use crate::cli::table::print;
use crate::cli::{columns::printable, units};
use crate::node::is_data_dir;
use metrolith_catalog::store::catalog::tables::newest_version;
use metrolith_catalog::store::generation::{Generation, Marker, new_copy_id};
use metrolith_catalog::store::layout::{self, TableDir};
use metrolith_catalog::store::{Bucket, directory_of};
use metrolith_config::bucket_url;
use metrolith_env::work::WaitFor;
use metrolith_env::{SystemRng, crash};
use metrolith_formats::proto::compressed::decode;
use metrolith_raft::GroupId;
use metrolith_recovery::backups::BackupTimes;
use metrolith_recovery::objects::Source;
use metrolith_recovery::restored::{SETTINGS_INDEX, remove_settings};

const EXAMPLES: &str = "\
Examples:
  # everything, after the loss of production's bucket
  metrolith restore --from s3://backups/metrolith --to s3://metrics/prod --replace-production --yes
  # the files that a cluster's own bucket lacks
  metrolith restore --from s3://backups/metrolith --to s3://metrics/prod --yes
  # a copy on which a cluster notifies, sends and scrapes nothing
  metrolith restore --from s3://backups/metrolith --to s3://metrics/drill --drill --yes
  # one tenant, into a running cluster
  metrolith restore --from s3://backups/metrolith --tenant team-1 --url http://node-1:9009 --yes

Run the same command again after an interruption. See docs/backup.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES, mut_arg("tenant", |tenant| tenant.env(None).help("Restore this tenant into the cluster at --url")))]
pub(in crate::cli) struct Args {
    /// The location that `metrolith backup` wrote to
    #[arg(long, value_name = "URL")]
    from: String,
    /// Restore everything into this bucket; for one tenant, use --tenant instead
    #[arg(long, value_name = "URL", required_unless_present = "tenant", conflicts_with = "tenant")]
    to: Option<String>,
    #[command(flatten)]
    purpose: Purpose,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    tenant_options: super::tenant::Options,
    /// Take the newest backup whose time (UTC) begins like this, such as 2026-06-01 [default: the newest]
    #[arg(long, value_name = "TIME", default_value = "", hide_default_value = true)]
    at: String,
    /// Restore; without this flag nothing is changed
    #[arg(long)]
    yes: bool,
}

pub(in crate::cli) fn run(args: &Args) -> anyhow::Result<()> {
    if let Some(to) = &args.to {
        let url = bucket_url(to).context("--to")?;
        // Opening a missing directory would create it.
        if !args.purpose.is_given() && directory_of(&url).is_some_and(|dir| !dir.exists()) {
            return Err(bucket_needs_purpose(&url));
        }
        write_to_bucket(to)?;
    }
    let runtime = runtime()?;
    let backup = runtime.wait_for(open(args)).context("--from")?;
    match &args.to {
        Some(to) => {
            let target = super::open_target(&super::target_url(to)?)?;
            Restore { runtime: &runtime, backup: &backup, target: &target, args }.run()?;
        }
        None => super::tenant::restore(&runtime, backup, &args.server, (&args.tenant_options, args.purpose), args.yes)?,
    }
    if args.yes { Ok(()) } else { print("nothing was changed: restore with --yes\n") }
}

async fn open(args: &Args) -> anyhow::Result<Backup> {
    let bucket = Bucket::open_for_command(&bucket_url(&args.from)?)?.read_only();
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

/// A restore into a bucket.
#[derive(Clone, Copy)]
struct Restore<'a> {
    runtime: &'a Runtime,
    backup: &'a Backup,
    target: &'a Bucket,
    args: &'a Args,
}

impl Restore<'_> {
    fn run(self) -> anyhow::Result<()> {
        let Self { runtime, backup, target, args } = self;
        let (cluster, url) = (backup.manifest.cluster.as_str(), target.url());
        let owner = runtime.wait_for(target.owner())?;
        ensure!(
            url.trim_end_matches('/') != backup.bucket.url().trim_end_matches('/'),
            "--to: {url} is the backup itself: name the bucket that is to get it"
        );
        let id = match owner.as_deref().map(Marker::parse) {
            None => {
                ensure!(
                    !target.directory().is_some_and(is_data_dir),
                    "--to: {url} is a node's data directory, not its bucket. The default bucket is {url}/bucket"
                );
                ensure!(
                    !runtime.wait_for(has_tables(target))?,
                    "{url} has tables, but no owner: write the id of their cluster to its _metrolith/cluster"
                );
                new_copy_id(&SystemRng)
            }
            // An earlier release has begun this copy.
            Some(Marker::Restoring(id)) if id == cluster => new_copy_id(&SystemRng),
            Some(Marker::Restoring(id) | Marker::Copy { id, .. }) => {
                let is_related = |last: Generation| last.cluster == cluster || last.location == backup.bucket.url();
                ensure!(
                    runtime.wait_for(target.generation())?.is_some_and(is_related),
                    "{url} is a copy of another cluster's backup: choose an empty location"
                );
                id.to_owned()
            }
            // The owner's id is not printed, because it would take over this bucket.
            Some(owner) => {
                ensure!(!args.purpose.drill, "--drill: {url} belongs to a cluster: choose an empty location");
                if args.purpose.replace_production && runtime.wait_for(target.is_drill())? {
                    eprintln!(
                        "warning: the cluster on {url} is a drill, and stays one until `metrolith cluster promote`"
                    );
                }
                return if owner == Marker::Cluster(cluster) { self.refill() } else { self.mend() };
            }
        };
        // A drill stays a drill. A copy without the mark may be from a release that did not ask.
        if !args.purpose.is_given() && (owner.is_none() || !runtime.wait_for(target.is_drill())?) {
            return Err(bucket_needs_purpose(url));
        }
        let (tables, tenants) = (backup.manifest.tables.len(), backup.settings.tenants.len());
        let replaced = if owner.is_some() { ", in place of what was restored to it before" } else { "" };
        print(&format!("{url} gets {tables} tables and the settings of {tenants} tenants{replaced}\n"))?;
        if args.yes { self.make_copy(&id, owner.as_deref()) } else { Ok(()) }
    }

    /// `marker` is that of an earlier restore. Its copy can be taken over until most blocks of this one are there.
    fn make_copy(self, id: &str, marker: Option<&str>) -> anyhow::Result<()> {
        let Self { runtime, backup, target, args } = self;
        let (Manifest { cluster, time_ms, .. }, url) = (&backup.manifest, target.url());
        let restoring = Marker::Restoring(id).to_string();
        let [before, during] = [marker.unwrap_or_default(), restoring.as_str()].map(|own| target.clone().fenced(own));
        let mut copier = Copier::new(runtime, Origin::Backup(backup), &before);
        copier.copy_ahead(&backup.manifest)?;
        let location = backup.bucket.url().to_owned();
        let (cluster, tables) = (cluster.clone(), backup.manifest.tables.clone());
        let mut generation = Generation { id: id.to_owned(), cluster, location, backup_ms: *time_ms, tables };
        // A repeat needs it as soon as the marker is there.
        if runtime.wait_for(target.generation())?.is_none_or(|last| last.id != id) {
            runtime.wait_for(target.put_json(layout::GENERATION, &generation))?;
        }
        runtime.wait_for(replace_marker(target, marker, &restoring))?;
        if args.purpose.drill {
            runtime.wait_for(during.mark_as_drill())?;
        } else if args.purpose.replace_production {
            runtime.wait_for(during.unmark_drill())?;
        }
        for (dir, version) in backup.manifest.tables()? {
            // It may be another generation's entry with that number.
            runtime.wait_for(during.delete(&layout::log_entry(&dir, version)))?;
        }
        copier.target = &during;
        let mut copied = backup.manifest.clone();
        copier.copy_tables(&mut copied, &Manifest::default())?;
        generation.tables = copied.tables;
        crash::point("restore-copied");
        runtime.wait_for(remove_others(backup, &during, copier.problems.is_empty()))?;
        runtime.wait_for(write_settings(backup, &during))?;
        let times =
            runtime.wait_for(backups(&backup.bucket))?.into_iter().fold(BackupTimes::default(), BackupTimes::with);
        runtime.wait_for(during.put_json(layout::BACKUP_TIMES, &times))?;
        runtime.wait_for(during.put_json(layout::GENERATION, &generation))?;
        let is_drill = runtime.wait_for(target.is_drill())?;
        runtime.wait_for(replace_marker(target, Some(&restoring), &Marker::Copy { id, is_drill }.to_string()))?;
        let advice = match is_drill {
            true => {
                "this is a drill: a cluster on it is silent until `metrolith cluster promote`, which needs \
                 --enable-admin-api\nstart new nodes"
            }
            false => {
                "this replaces production: a cluster on it notifies, sends and scrapes at once\n\
                 if the nodes of this bucket still have their disks, run `metrolith table accept-loss`\n\
                 otherwise start them"
            }
        };
        for (tenant, _) in backup.settings.tenants.iter().filter(|(_, settings)| settings.drill) {
            print(&super::tenant::silence_of(&printable(tenant)))?;
        }
        print(&format!("restored {}\n{advice} with --bucket {url} --take-over-bucket {id}\n", copier.summary()))?;
        copier.check_complete()
    }

    /// The backup's cluster owns the target, so its logs fit there too.
    fn refill(self) -> anyhow::Result<()> {
        let Self { runtime, backup, target, args } = self;
        let (tables, tenants, url) = (backup.manifest.tables.len(), backup.settings.tenants.len(), target.url());
        print(&format!("{url} gets what it lacks of {tables} tables and the settings of {tenants} tenants\n"))?;
        for (dir, version) in backup.manifest.tables()? {
            if runtime.wait_for(newest_version(target, &dir))? > Some(version) {
                let remedy = "what it has deleted, expired or given up since comes back only with --tenant";
                eprintln!("warning: the table of {} is newer than this backup, and stays so: {remedy}", dir.tenant());
            }
        }
        if !args.yes {
            return Ok(());
        }
        let (mut copier, mut manifest) =
            (Copier::new(runtime, Origin::Backup(backup), target), backup.manifest.clone());
        copier.copy_tables(&mut manifest, &Manifest::default())?;
        copier.check_missing()?;
        runtime.wait_for(write_settings(backup, target))?;
        print(&format!(
            "restored {}\n\
             if the nodes still have their disks, run `metrolith table accept-loss`\n\
             otherwise see \"Take over a bucket\" in docs/backup.md\n",
            copier.summary()
        ))?;
        copier.check_complete()
    }

    fn mend(self) -> anyhow::Result<()> {
        let Self { runtime, backup, target, args } = self;
        let url = target.url();
        print(&format!("{url} belongs to another cluster, so it gets only its missing and damaged blocks\n"))?;
        let mut copier = Copier::new(runtime, Origin::Backup(backup), target);
        if args.yes {
            copier.mend_tables(&backup.manifest)?;
            copier.check_missing()?;
            print(&format!("checked {}\n", copier.summary()))?;
        }
        copier.check_complete()
    }
}

/// Replaces the settings of earlier restores, but not those that the cluster has archived.
async fn write_settings(backup: &Backup, target: &Bucket) -> anyhow::Result<()> {
    remove_settings(target).await?;
    let source = Source::new(target, &backup.manifest.cluster);
    if source.objects(GroupId::ALERTING).await?.is_empty() {
        backup.settings.clone().write(&source, SETTINGS_INDEX, None).await?;
    }
    Ok(())
}

/// Removes from a copy what other backups have brought. It may have the only intact files of what a backup lacks.
async fn remove_others(backup: &Backup, copy: &Bucket, is_complete: bool) -> anyhow::Result<()> {
    for dir in copy.list_directories(&layout::tables()).await?.iter().filter_map(TableDir::parse) {
        let mut others = copy.sizes(&layout::table(&dir)).await?;
        if let Some(version) = backup.manifest.version_of(&dir) {
            let Some(table) = unless_damaged(backup.table(&dir, version).await)? else { continue };
            for key in files_of(&table) {
                others.remove(&key);
            }
            others.retain(|key, _| is_complete || key.prefix_matches(&layout::log(&dir)));
        } else {
            copy.delete(&layout::register_entry(&dir)).await?;
        }
        for key in others.keys() {
            copy.delete(key).await?;
        }
    }
    Ok(())
}
