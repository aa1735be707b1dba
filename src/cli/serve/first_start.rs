//! Remembers that a node began with a command line of Prometheus, which then means what it does there.
//!
//! *Invariants:* only a new node gets the file, so an upgrade changes nothing that a node keeps. A new node
//! that may meet stored samples, in a cluster or a bucket, takes no retention from Prometheus' file.
//!
//! *Not here:* the effect on the settings (`config::storage`), the import (`swap`).

use std::path::Path;

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::prometheus::Flags;
use super::swap::{cannot_store, is_alone, is_new};
use metrolith_catalog::store::directory_of;
use metrolith_catalog::store::layout::OWNER;
use metrolith_config::Config;
use metrolith_config::storage::Adoption;
use metrolith_env::StateFile;
use metrolith_env::disk::DiskSpace;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FirstStart {
    is_founder: bool,
    /// Known only of a local bucket.
    had_empty_bucket: bool,
    /// It has never taken a push that its flags did not allow. Releases up to 0.3.0 took all.
    #[serde(default)]
    pub began_closed: bool,
}

impl FirstStart {
    /// `None` unless the node has Prometheus' flags, and has had them from the start.
    pub(super) fn find(config: &Config, flags: &Flags) -> anyhow::Result<Option<Self>> {
        if !flags.are_given || config.read_only {
            return Ok(None);
        }
        if is_new(config) {
            let had_empty_bucket = directory_of(&config.bucket).is_some_and(|dir| !dir.join(OWNER).exists());
            return Ok(Some(Self { is_founder: is_alone(config), had_empty_bucket, began_closed: flags.is_in_place }));
        }
        let file = Self::file(config);
        file.read().with_context(|| format!("read {}: repair or delete it", file.path().display()))
    }

    /// Call it before the node stores anything.
    pub(super) fn save(self, config: &Config) -> anyhow::Result<()> {
        if !is_new(config) {
            return Ok(());
        }
        let dir = &config.data_dir;
        std::fs::create_dir_all(dir).and_then(|()| Self::file(config).write(&self)).with_context(|| cannot_store(dir))
    }

    fn file(config: &Config) -> StateFile<Self> {
        StateFile::pretty_json(config.data_dir.join("prometheus-flags.json"))
    }
}

pub(super) fn adoption(first: Option<FirstStart>, flags: &Flags) -> Adoption {
    Adoption {
        sets_retention: first.is_some_and(|first| first.is_founder && first.had_empty_bucket),
        spares_rollups: first.is_some_and(|first| first.is_founder),
        adds_native_histograms: flags.has_native_histograms,
        adds_scrape_metrics: flags.has_scrape_metrics,
        disk_bytes: Some(disk_bytes),
    }
}

fn disk_bytes(dir: &Path) -> Option<u64> {
    // A new node has no directory yet.
    Some(std::path::absolute(dir).ok()?.ancestors().find_map(DiskSpace::of)?.total_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_began_without_samples_adopts_a_retention() {
        let (dir, flags) =
            (tempfile::tempdir().unwrap(), Flags { are_given: true, has_native_histograms: true, ..Flags::default() });
        let (data_dir, bucket) = (dir.path().join("data"), format!("file://{}", dir.path().display()));
        let config = Config { data_dir, bucket, ..Config::default() };
        let adopted = |config: &Config| {
            let found = adoption(FirstStart::find(config, &flags).unwrap(), &flags);
            [found.sets_retention, found.spares_rollups, found.adds_native_histograms]
        };
        assert_eq!(FirstStart::find(&config, &Flags::default()).unwrap(), None);
        assert_eq!(adopted(&Config { join: "a:1".into(), ..config.clone() }), [false, false, true]);
        FirstStart::find(&config, &flags).unwrap().unwrap().save(&config).unwrap();
        std::fs::create_dir_all(dir.path().join(OWNER)).unwrap();
        assert_eq!(adopted(&config), [false, true, true], "a new disk for a used bucket");
        std::fs::write(config.data_dir.join("node.json"), "{}").unwrap();
        assert_eq!(adopted(&config), [true; 3], "a restart");
        FirstStart::file(&config).remove().unwrap();
        assert_eq!(adopted(&config), [false, false, true], "an upgrade");
    }
}
