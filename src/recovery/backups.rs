//! Knows when the cluster was backed up, and reports when that has stopped.
//!
//! Backups have stopped once the last is older than one and a half times the longest gap between the last eight days
//! with a backup, and at least 36 hours. So a schedule that skips weekends raises no finding.
//!
//! *Invariants:* the times are in the bucket, so they outlast nodes and clusters. While the bucket is unavailable, a
//! node goes on from those that it has read.
//!
//! *Not here:* taking a backup (`cli::backup`).

use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::Recovery;
use metrolith_catalog::meta::editor::to_error;
use metrolith_catalog::store::{self, layout::BACKUP_TIMES};
use metrolith_env::problems::Problem;
use metrolith_env::problems::kinds::BACKUPS_STOPPED;
use metrolith_model::error::Error;
use metrolith_model::time::{DAY_MS, format_time};

/// Enough to include the weekend of a schedule for working days.
const DAYS_KEPT: usize = 8;
const UPDATE_INTERVAL: Duration = Duration::from_secs(5);
const READ_INTERVAL: Duration = Duration::from_secs(60);
/// Applies to a cluster without backups.
const RARE_READ_INTERVAL: Duration = Duration::from_secs(900);

/// The last backup of each of the latest days (UTC) that had one, oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BackupTimes {
    times_ms: Vec<i64>,
}

impl BackupTimes {
    pub fn with(mut self, time_ms: i64) -> Self {
        // This also drops what a clock that was ahead has recorded.
        self.times_ms.retain(|earlier| earlier / DAY_MS < time_ms / DAY_MS);
        self.times_ms.push(time_ms);
        self.times_ms.drain(..self.times_ms.len().saturating_sub(DAYS_KEPT));
        self
    }

    /// The backups of a single day are no schedule.
    fn have_stopped(&self, now_ms: i64) -> bool {
        let longest_gap = self.times_ms.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max();
        let age = self.times_ms.last().map(|last| now_ms.saturating_sub(*last));
        longest_gap.zip(age).is_some_and(|(gap, age)| age / 3 > gap.max(DAY_MS) / 2)
    }
}

/// What a node knows of the backups.
#[derive(Default)]
pub struct BackupWatch {
    times: Mutex<BackupTimes>,
    /// Held during a request for the times, so that a slow read does not replace newer ones.
    requesting: tokio::sync::Mutex<()>,
    /// Has no series before the first backup.
    age: Family<Vec<(String, String)>, Gauge>,
}

impl BackupWatch {
    pub fn register(&self, registry: &mut Registry) {
        registry.register("backup_age_seconds", "Time since the last complete backup ended", self.age.clone());
    }
}

impl Recovery {
    pub(crate) async fn keep_watching_backups(&self) {
        let read = async {
            while !self.editor.bucket.is_read_only() {
                let requesting = self.backups.requesting.lock().await;
                let outcome = self.read_backup_times().await.map(|times| *self.backups.times.lock() = times);
                drop(requesting);
                self.publish_backup_age();
                if let Err(error) = &outcome {
                    tracing::debug!(%error, "cannot read the times of the backups");
                }
                let has_none = outcome.is_ok() && self.backups.times.lock().times_ms.is_empty();
                sleep(if has_none { RARE_READ_INTERVAL } else { READ_INTERVAL }).await;
            }
        };
        let publish = async {
            loop {
                sleep(UPDATE_INTERVAL).await;
                self.publish_backup_age();
            }
        };
        tokio::join!(read, publish);
    }

    /// Notes that a complete backup has just ended.
    pub async fn record_backup(&self) -> Result<(), Error> {
        self.change_backup_times(|times| times.with(self.meta().clock.now_ms())).await
    }

    pub async fn forget_backups(&self) -> Result<(), Error> {
        self.change_backup_times(|_| BackupTimes::default()).await
    }

    async fn change_backup_times(&self, change: impl FnOnce(BackupTimes) -> BackupTimes) -> Result<(), Error> {
        let _requesting = self.backups.requesting.lock().await;
        let times = change(self.read_backup_times().await?);
        self.editor.bucket.put_json(BACKUP_TIMES, &times).await.map_err(to_error)?;
        *self.backups.times.lock() = times;
        self.publish_backup_age();
        Ok(())
    }

    async fn read_backup_times(&self) -> Result<BackupTimes, Error> {
        match self.editor.bucket.get_json::<BackupTimes>(BACKUP_TIMES).await {
            Err(error @ store::Error::Corrupt { .. }) => {
                tracing::warn!(%error, "the age of the last backup is unknown until the next one");
                Ok(BackupTimes::default())
            }
            times => times.map(Option::unwrap_or_default).map_err(to_error),
        }
    }

    fn publish_backup_age(&self) {
        let (times, now_ms) = (self.backups.times.lock(), self.meta().clock.now_ms());
        let last_ms = times.times_ms.last().copied();
        match last_ms {
            Some(ms) => _ = self.backups.age.get_or_create(&Vec::new()).set(now_ms.saturating_sub(ms).max(0) / 1000),
            None => self.backups.age.clear(),
        }
        match last_ms.filter(|_| times.have_stopped(now_ms) && !self.meta().views.current().is_drill()) {
            Some(ms) => {
                let text = format!("Backups have stopped: the last complete one ended at {}.", format_time(ms));
                self.problems.report(Problem::new(&BACKUPS_STOPPED, text), Duration::MAX);
            }
            None => self.problems.end(&BACKUPS_STOPPED, |_| true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::time::HOUR_MS;

    /// The whole hours after the last backup at which the finding begins.
    fn stopped_after(hours: impl IntoIterator<Item = i64>) -> Option<i64> {
        let times = hours.into_iter().map(|hour| hour * HOUR_MS).fold(BackupTimes::default(), BackupTimes::with);
        let last_ms = times.times_ms.last().copied().unwrap_or(0);
        (0..2000).find(|hours| times.have_stopped(last_ms + hours * HOUR_MS))
    }

    #[test]
    fn only_a_schedule_that_is_overdue_has_stopped() {
        assert_eq!([stopped_after([]), stopped_after([9]), stopped_after([9, 10, 15])], [None; 3]);
        assert_eq!([stopped_after(0..100), stopped_after([2, 26])], [Some(37); 2]);
        assert_eq!(stopped_after([0, 168].into_iter().chain(200..215)), Some(253), "weekly, and some by hand");
        assert_eq!(stopped_after((0..19).filter(|day| day % 7 < 5).map(|day| day * 24)), Some(109), "working days");
        assert_eq!(stopped_after([0].into_iter().chain((30..38).map(|day| day * 24))), Some(37), "a past outage");
        assert_eq!(stopped_after([2, 90_000, 26]), Some(37), "a wrong clock");
    }
}
