//! Prometheus' section `storage`, whose retention wins over the flags there, and what else a node adopts.
//!
//! *Invariants:* by default, the section only raises limits. Earlier releases ignored it, and an upgrade must not begin
//! to delete.
//!
//! *Not here:* the flags (`cli::serve::prometheus`), which node adopts what (`cli::serve::first_start`).

use std::path::Path;
use std::time::Duration;

use serde::Deserialize;

use super::retention::MIN_SIZE_BYTES;
use super::scrape::values::{scalar, size};
use super::value::SettingValue;
use super::{ByteSize, Config, Limits, Origins};
use crate::model::time::WINDOW_MS;

/// Returns the size of the file system that holds a directory, or will hold it.
type DiskBytes = fn(&Path) -> Option<u64>;

/// How far a configuration means what it does in Prometheus. An explicit setting wins over each of these.
#[derive(Debug, Clone, Copy, Default)]
pub struct Adoption {
    /// The section also limits what would be kept for ever.
    pub sets_retention: bool,
    /// A retention by size turns rollups off. They would push out raw samples for which Prometheus had room.
    pub spares_rollups: bool,
    pub adds_native_histograms: bool,
    /// `None` where no node runs.
    pub disk_bytes: Option<DiskBytes>,
}

/// A zero means that the setting is not set. Other keys tune Prometheus' own engine.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Storage {
    tsdb: Tsdb,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Tsdb {
    retention: Retention,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Retention {
    #[serde(deserialize_with = "scalar")]
    time: Duration,
    #[serde(deserialize_with = "size")]
    size: usize,
    /// Of the file system that holds the data directory.
    percentage: Option<String>,
}

impl Storage {
    /// Changes the limits, and returns a warning for each change and for what is ignored.
    pub(super) fn apply(&self, config: &mut Config, origins: &Origins, adoption: Adoption) -> Vec<String> {
        let (Retention { time, size, percentage }, limits) = (&self.tsdb.retention, &mut config.limits);
        let disk_bytes = || adoption.disk_bytes.and_then(|measure| measure(&config.data_dir));
        let share = percentage.as_deref().map_or(Some(0), |percent| share_of(percent, disk_bytes()?));
        let (time, size) = (*time, ByteSize(share.unwrap_or(0).max(*size as u64)));
        let is_open = |name: &str| !origins.contains_key(&format!("limits.{name}"));
        if adoption.sets_retention && !time.is_zero() && is_open("retention") {
            limits.retention = time.max(Duration::from_millis(WINDOW_MS.unsigned_abs()));
        }
        if adoption.sets_retention && size.0 > 0 && is_open("retention_size") {
            limits.retention_size = ByteSize(size.0.max(MIN_SIZE_BYTES));
        }
        let changes = [
            raise("retention", &mut limits.retention, Duration::ZERO..time),
            raise("retention_1h", &mut limits.retention_1h, Duration::ZERO..time),
            raise("retention_size", &mut limits.retention_size, ByteSize(0)..size),
        ];
        let mut warnings = Vec::from_iter(changes.into_iter().flatten());
        if share.is_none() {
            warnings.push("storage.tsdb.retention.percentage is ignored: it or the disk cannot be read here".into());
        }
        if limits.retention < time || limits.retention_size < size {
            let fix = "elsewhere, set limits.retention or limits.retention_size";
            warnings
                .push(format!("storage.tsdb.retention removes samples only on a node that replaced Prometheus: {fix}"));
        }
        let needs_rollups = limits.rollups_outlive_raw() || config.overrides.values().any(Limits::rollups_outlive_raw);
        if adoption.spares_rollups && limits.retention_size.0 > 0 && is_open("rollups") && !needs_rollups {
            limits.rollups = false;
            let remedy = "for faster queries over months, raise it and add --limits-rollups";
            warnings.push(format!("rollups are off, because they count towards the retention's size: {remedy}"));
        }
        warnings
    }
}

fn share_of(percent: &str, disk_bytes: u64) -> Option<u64> {
    let percent = percent.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent))?;
    Some((disk_bytes as f64 * percent / 100.0) as u64)
}

/// Moves a limit within `too_low` to its end. Its start means unlimited.
fn raise<T: SettingValue + PartialOrd>(name: &str, limit: &mut T, too_low: std::ops::Range<T>) -> Option<String> {
    (too_low.start < *limit && *limit < too_low.end).then(|| {
        let given = std::mem::replace(limit, too_low.end);
        format!("storage.tsdb.retention raises limits.{name} from {} to {}", given.show(), limit.show())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str, adopts: bool) -> Config {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("prometheus.yml");
        std::fs::write(&file, text).unwrap();
        let disk: DiskBytes = |_| Some(10 << 30);
        let adoption = Adoption {
            sets_retention: adopts,
            spares_rollups: adopts,
            adds_native_histograms: adopts,
            disk_bytes: Some(disk),
        };
        Config::default().load_over(adoption, Some(&file), &|_| None, &[]).unwrap().config
    }

    #[test]
    fn the_section_sets_limits_only_if_it_is_adopted_and_no_setting_decides() {
        for (limits, adopts, expected) in [
            ("rollups: true", false, (0, 0, true)),
            ("retention_size: 1MiB", false, (0, 8, true)),
            ("retention_size: 1MiB", true, (30, 8, false)),
            ("rollups: true", true, (30, 8, true)),
            ("retention_1h: 1y", true, (30, 8, true)),
            ("retention: 0s, retention_size: 0", true, (0, 0, true)),
        ] {
            let storage = "storage: {tsdb: {retention: {time: 30d, percentage: 80}}}";
            let found = load(&format!("{storage}\nlimits: {{{limits}}}"), adopts).limits;
            assert_eq!(
                (found.retention.as_secs() / 86_400, found.retention_size.0 >> 30, found.rollups),
                expected,
                "{limits}"
            );
        }
    }

    #[test]
    fn native_histograms_join_the_classic_ones_unless_the_file_decides() {
        for (text, expected) in
            [("", (Some(true), Some(true))), ("global: {scrape_native_histograms: false}", (Some(false), None))]
        {
            let config = load(&format!("scrape_configs: [{{job_name: a}}]\n{text}"), true);
            let job = config.scraping.first_job();
            assert_eq!((job.scrape_native_histograms, job.always_scrape_classic_histograms), expected);
        }
    }

    #[test]
    fn the_files_retention_raises_that_of_a_flag_and_lowers_none() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("prometheus.yml");
        std::fs::write(&file, "storage: {exemplars: {}, tsdb: {retention: {time: 30d, size: 2GB}}}").unwrap();
        for (time, size, days, gib) in [("15d", "1GiB", 30, 2), ("90d", "3GiB", 90, 3), ("0s", "0", 0, 0)] {
            let flags = [("limits.retention".into(), time.into()), ("limits.retention_size".into(), size.into())];
            let limits = Config::load(Some(&file), &|_| None, &flags).unwrap().config.limits;
            assert_eq!((limits.retention.as_secs() / 86_400, limits.retention_size.0 >> 30), (days, gib));
        }
    }
}
