//! Counts what a replay does not bring back: the state of alerts, and samples that waited for remote write.
//!
//! *Invariants:* the counts are names of objects, in a source that is never complete. So they survive restarts, a
//! repeated replay counts nothing twice, and they are removed after a day.
//!
//! *Not here:* keeping both from a survivor (`node::successor`).

use std::time::Duration;

use crate::Recovery;
use crate::objects::{Listing, Object, Source};
use metrolith_catalog::meta::META;
use metrolith_env::problems::Problem;
use metrolith_env::problems::kinds::LOST_IN_RECOVERY;
use metrolith_model::error::Error;
use metrolith_raft::GroupId;

impl Source {
    /// Replaces the number of firing alerts. `index` is the alerting group's last entry.
    pub(crate) async fn set_firing(&self, index: u64, alerts: u64) -> Result<(), Error> {
        let (current, mut stored) = (Object::Firing { index, alerts }, self.objects(META).await?);
        if alerts > 0 {
            self.mark(current).await?;
        }
        stored.retain(|object| matches!(object, Object::Firing { .. }) && *object != current);
        self.remove(META, &stored).await
    }

    /// For a survivor whose log reaches up to `end`: only a later count has alerts that it may lack.
    pub async fn forget_firing_before(&self, end: u64) -> Result<(), Error> {
        let mut stored = self.objects(META).await?;
        stored.retain(|object| matches!(object, Object::Firing { index, .. } if *index < end));
        self.remove(META, &stored).await
    }
}

impl Recovery {
    pub(crate) fn firing_alerts(&self) -> u64 {
        self.alerting.state.firing_alerts(self.meta().clock.now_ms())
    }

    /// `count` is the firing alerts of the alerting group, or the waiting samples of a shard.
    pub(crate) async fn count_loss(&self, group: GroupId, count: u64) -> Result<(), Error> {
        if count > 0 {
            let source = self.source.sibling("lost");
            source.write(group, Object::Lost { count }, ()).await?;
            self.report_losses(&source, &source.list().await?);
        }
        Ok(())
    }

    pub(crate) fn report_losses(&self, source: &Source, listing: &Listing) {
        if let Some(losses) = describe(listing) {
            let text = format!("A recovery has lost {losses}. The record is in {}.", source.dir());
            self.problems
                .report(Problem::new(&LOST_IN_RECOVERY, text).about(&source.name).after(Duration::ZERO), Duration::MAX);
        }
    }
}

fn describe(listing: &Listing) -> Option<String> {
    let (mut alerts, mut samples) = (0_u64, 0_u64);
    for (group, objects) in &listing.groups {
        // A replica and the archive are copies of one group, so the highest count stands for both.
        if let Some(Object::Lost { count }) = objects.last() {
            let total = if *group == GroupId::ALERTING { &mut alerts } else { &mut samples };
            *total = total.saturating_add(*count);
        }
    }
    let alerts = (alerts > 0).then(|| format!("the state of up to {alerts} firing alerts"));
    let samples = (samples > 0).then(|| format!("the remote write of up to {samples} samples, which are stored"));
    alerts.into_iter().chain(samples).reduce(|alerts, samples| format!("{alerts}, and {samples}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_catalog::meta::shard_group;
    use metrolith_catalog::store::Bucket;
    use metrolith_model::{Epoch, ShardId};

    #[tokio::test]
    async fn copies_of_a_group_count_once_and_firing_alone_is_no_loss() {
        let source = Source::new(&Bucket::open("memory://").unwrap(), "c");
        for (alerts, expected) in [(0, 0), (3, 1), (3, 1), (2, 1), (0, 0)] {
            source.set_firing(7, alerts).await.unwrap();
            assert_eq!(source.objects(META).await.unwrap(), vec![Object::Firing { index: 7, alerts }; expected]);
            assert_eq!(describe(&source.list().await.unwrap()), None);
        }
        let shard = |id| shard_group(Epoch(1), ShardId(id));
        for (group, count) in [(shard(0), 9), (shard(0), 20), (shard(1), 5), (GroupId::ALERTING, 2)] {
            source.write(group, Object::Lost { count }, ()).await.unwrap();
        }
        let text = describe(&source.list().await.unwrap()).unwrap();
        assert!(text.contains("up to 2 firing alerts") && text.contains("up to 25 samples"), "{text}");
    }
}
