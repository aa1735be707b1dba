//! Prometheus' section `storage`, whose retention wins over the flags there.
//!
//! *Invariants:* the section only raises limits. Earlier releases ignored it, and an upgrade must not begin to delete.
//!
//! *Not here:* the flags (`cli::serve::prometheus`).

use std::path::Path;
use std::time::Duration;

use serde::Deserialize;

use super::scrape::values::{scalar, size};
use super::value::SettingValue;
use super::{ByteSize, Limits};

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
    /// Raises the limits that would keep less than the section, and returns a warning for each.
    pub(super) fn raise(&self, limits: &mut Limits, data_dir: &Path) -> Vec<String> {
        let Retention { time, size, .. } = self.tsdb.retention;
        let share =
            self.tsdb.retention.percentage.as_deref().map_or(Some(0), |percent| share_of_disk(percent, data_dir));
        let size = ByteSize(share.unwrap_or(0).max(size as u64));
        let warnings = [
            raise("retention", &mut limits.retention, Duration::ZERO..time),
            raise("retention_1h", &mut limits.retention_1h, Duration::ZERO..time),
            raise("retention_size", &mut limits.retention_size, ByteSize(0)..size),
            share
                .is_none()
                .then(|| "storage.tsdb.retention.percentage is ignored: it or the disk cannot be read".to_owned()),
        ];
        warnings.into_iter().flatten().collect()
    }
}

fn share_of_disk(percent: &str, dir: &Path) -> Option<u64> {
    let percent = percent.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent))?;
    // A new node has no directory yet.
    let disk = std::path::absolute(dir).ok()?.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok())?;
    Some((disk.f_blocks as f64 * disk.f_frsize as f64 * percent / 100.0) as u64)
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
    use crate::config::Config;

    #[test]
    fn a_percentage_raises_a_size_and_sets_none() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("prometheus.yml");
        std::fs::write(&file, "storage: {tsdb: {retention: {percentage: 80}}}").unwrap();
        let bytes = |size: &str| {
            let flags = [("limits.retention_size".into(), size.into())];
            Config::load(Some(&file), &|_| None, &flags).unwrap().config.limits.retention_size.0
        };
        assert!(bytes("1MiB") > 1 << 20);
        assert_eq!(bytes("0"), 0);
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
