//! Restores the sources that are not the cluster's own, and removes them.
//!
//! *Invariants:* an object is removed only once the bucket holds its content elsewhere. What cannot be restored stays,
//! with a finding, and does not keep the rest from being restored.
//!
//! *Not here:* one shard (`import`), one tenant's settings (`settings`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Instant, sleep};

use crate::messages::Settings;
use crate::objects::{Listing, Object, Source};
use crate::{Recovery, UnknownDeletes};
use metrolith_catalog::meta::editor::to_error;
use metrolith_catalog::store::generation::Marker;
use metrolith_env::crash;
use metrolith_env::problems::Problem;
use metrolith_env::problems::kinds::{LOST_IN_RECOVERY, RESTORE_INCOMPLETE};
use metrolith_model::error::Error;
use metrolith_model::time::DAY_MS;
use metrolith_raft::GroupId;

/// Nodes of a new cluster join meanwhile, so early failures are retried at once.
const QUICK_ATTEMPTS: u32 = 5;
const QUICK_RETRY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);
/// Ends the name of a source that holds only receivers which could not be decrypted.
const RECEIVERS: &str = "receivers";

/// For each source, the failures in a row and the time of the next attempt.
type Failures = BTreeMap<String, (u32, Instant)>;

impl Recovery {
    pub(crate) async fn keep_replaying(&self, interval: Duration) {
        let mut failures = Failures::new();
        loop {
            if !(self.meta().group.is_leader() && self.is_active()) {
                self.problems.end(&RESTORE_INCOMPLETE, |_| true);
                self.problems.end(&LOST_IN_RECOVERY, |_| true);
                failures.clear();
                sleep(QUICK_RETRY).await;
                continue;
            }
            if let Err(e) = self.replay_all(&mut failures).boxed().await {
                tracing::debug!(error = %e, "cannot look through the archive");
            }
            match failures.values().map(|(_, at)| at.saturating_duration_since(Instant::now())).min() {
                Some(until_retry) => sleep(until_retry.min(interval).max(QUICK_RETRY)).await,
                None => self.ingest.idleness.pause(interval.max(QUICK_RETRY)).await,
            }
        }
    }

    async fn other_sources(&self) -> Result<Vec<(Source, Listing)>, Error> {
        let mut found = Vec::new();
        for source in Source::all(&self.source.bucket).await? {
            if source.name != self.source.name {
                let listing = source.list().await?;
                found.extend((!listing.groups.is_empty()).then_some((source, listing)));
            }
        }
        // The settings in a copy are for a new cluster. This one removes them when it claims the copy.
        if !found.is_empty() {
            let marker = self.source.bucket.owner().await.map_err(to_error)?;
            if marker.is_some_and(|marker| Marker::parse(&marker).is_of_restore()) {
                found.clear();
            }
        }
        Ok(found)
    }

    /// The number of groups of former clusters that wait for their replay.
    #[metrolith_macros::boxed]
    pub async fn groups_to_replay(&self) -> Result<usize, Error> {
        let is_awaited = |(source, listing): &(Source, Listing)| {
            let is_former = !source.name.starts_with(&self.source.name) && !source.name.ends_with(RECEIVERS);
            self.is_active() && is_former && is_complete(source, listing) && !listing.has(Object::Failed)
        };
        Ok(self.other_sources().await?.into_iter().filter(is_awaited).map(|(_, listing)| listing.groups.len()).sum())
    }

    /// The directories with samples that are not in the tables yet.
    #[metrolith_macros::boxed]
    pub async fn unreplayed_samples(&self) -> Result<Vec<String>, Error> {
        let mut sources = self.other_sources().await?;
        sources.retain(|(source, listing)| {
            is_complete(source, listing) && listing.objects().any(|(_, object)| object.last().is_some())
        });
        Ok(sources.iter().map(|(source, _)| source.dir().to_string()).collect())
    }

    /// The cluster's settings, with the receivers that still wait for their key.
    #[metrolith_macros::boxed]
    pub async fn archived_settings(&self) -> Result<Settings, Error> {
        let mut settings = self.without_deleted_metadata(Settings::read(&self.source).await?).await?;
        for (source, _) in self.other_sources().await? {
            if source.name.ends_with(RECEIVERS) {
                for (tenant, locked) in Settings::read(&source).await?.tenants {
                    let own = &mut settings.tenants.entry(tenant).or_default().receivers;
                    *own = own.take().or(locked.receivers);
                }
            }
        }
        Ok(settings)
    }

    async fn replay_all(&self, failures: &mut Failures) -> Result<(), Error> {
        let sources = self.other_sources().await?;
        let exists = |name: &str| sources.iter().any(|(source, _)| source.name == *name);
        failures.retain(|name, _| exists(name));
        self.problems.end(&RESTORE_INCOMPLETE, |name| !exists(name));
        self.problems.end(&LOST_IN_RECOVERY, |name| !exists(name));
        for (source, listing) in sources {
            self.report_losses(&source, &listing);
            if !is_complete(&source, &listing) {
                if self.meta().clock.now_ms() - listing.modified_ms > DAY_MS {
                    remove_all(&source, &listing).await?;
                }
            } else if failures.get(&source.name).is_none_or(|(_, at)| Instant::now() >= *at) {
                let count = failures.remove(&source.name).map_or(1, |(count, _)| count + 1);
                let Err(e) = self.replay_found(source.clone()).await else { continue };
                tracing::warn!(source = %source.dir(), error = %e, "cannot replay a part of the archive, trying again");
                let delay = QUICK_RETRY * 4u32.saturating_pow(count.saturating_sub(QUICK_ATTEMPTS));
                failures.insert(source.name.clone(), (count, Instant::now() + delay.min(MAX_RETRY_DELAY)));
                if count >= QUICK_ATTEMPTS {
                    self.report_unreplayed(&source, &e.to_string());
                    source.mark(Object::Failed).await?;
                }
            }
        }
        Ok(())
    }

    async fn replay_found(&self, mut source: Source) -> Result<u64, Error> {
        // A survivor may have been recovered onto a copy.
        if let Some((cluster, _)) = source.name.split_once('.')
            && cluster != self.source.name
        {
            source.divergence = source.bucket.diverged_from(cluster).await.map_err(to_error)?;
        }
        // A leader has applied all but the last minutes' deletes, and no log is trimmed that soon.
        let unknown = if source.is_of_cluster() { UnknownDeletes::Ignore } else { UnknownDeletes::FailIfTrimmed };
        self.replay(&source, unknown).await
    }

    /// Returns the number of imported samples.
    #[metrolith_macros::boxed]
    pub async fn replay(&self, source: &Source, unknown: UnknownDeletes) -> Result<u64, Error> {
        let _one_at_a_time = self.replaying.lock().await;
        if source.name.ends_with(RECEIVERS) {
            return self.retry_receivers(source).await.map(|()| 0);
        }
        let (listing, mut samples) = (source.list().await?, 0);
        for (_, object) in Vec::from_iter(listing.objects()) {
            if let Object::Firing { alerts, .. } = object {
                self.count_loss(GroupId::ALERTING, alerts).await?;
            }
        }
        let mut outcome = self.replay_settings(source, &listing).await;
        for (group, objects) in &listing.groups {
            let log = Vec::from_iter(objects.iter().copied().filter(|object| object.last().is_some()));
            match self.import_shard(source, *group, &log, unknown).boxed().await {
                Ok(count) => samples += count,
                Err(e) => {
                    outcome = outcome.and(Err(Error::new(e.kind, format!("{}: {e}", group.name()))));
                    continue;
                }
            }
            crash::point("replay-imported");
            // From the end, so that an interruption leaves no gap.
            for object in log.into_iter().rev() {
                source.remove(*group, &[object]).await?;
            }
        }
        outcome?;
        tracing::info!(source = %source.dir(), samples, "replayed a part of the archive");
        remove_all(source, &source.list().await?).await.map(|()| samples)
    }

    async fn replay_settings(&self, source: &Source, listing: &Listing) -> Result<(), Error> {
        let is_setting =
            |(_, object): &(GroupId, Object)| matches!(object, Object::Settings { .. } | Object::Metadata { .. });
        let objects = Vec::from_iter(listing.objects().filter(is_setting));
        if objects.is_empty() {
            return Ok(());
        }
        let settings = self.without_deleted_metadata(Settings::read(source).await?).await?;
        let locked = self.restore_settings(settings).await?;
        if !locked.tenants.is_empty() {
            tracing::warn!(
                tenants = locked.tenants.len(),
                "the archive has receivers that archive.key_file does not decrypt"
            );
            locked.write(&source.sibling(RECEIVERS), 0, None).await?;
            source.sibling(RECEIVERS).mark(Object::Complete).await?;
        }
        self.archive_everywhere().await?;
        for (group, object) in objects {
            source.remove(group, &[object]).await?;
        }
        Ok(())
    }

    async fn retry_receivers(&self, source: &Source) -> Result<(), Error> {
        let locked = self.restore_settings(Settings::read(source).await?).await?;
        let Some(first) = locked.tenants.keys().next() else {
            self.archive_everywhere().await?;
            return remove_all(source, &source.list().await?).await;
        };
        let problem = format!(
            "{} tenants, such as {first}, lack their Alertmanager configuration. Set archive.key_file to the key \
             that it was archived with, or upload it again",
            locked.tenants.len()
        );
        self.report_unreplayed(source, &problem);
        Ok(())
    }

    fn report_unreplayed(&self, source: &Source, cause: &str) {
        let text = format!("Not restored: {}: {cause}.", source.dir());
        self.problems.report(Problem::new(&RESTORE_INCOMPLETE, text).about(&source.name), Duration::MAX);
    }
}

fn is_complete(source: &Source, listing: &Listing) -> bool {
    source.is_of_cluster() || listing.has(Object::Complete)
}

/// The markers go last.
async fn remove_all(source: &Source, listing: &Listing) -> Result<(), Error> {
    for (group, objects) in listing.groups.iter().rev() {
        source.remove(*group, objects).await?;
    }
    Ok(())
}
