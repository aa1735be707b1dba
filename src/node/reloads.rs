//! Tells when a node should reload: on SIGHUP, and when Kubernetes replaces the volume of its configuration file.
//!
//! *Invariants:* a file outside such a volume is not watched, because it could be read while half written.
//!
//! *Not here:* the reload itself (`rules`).

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

/// A kubelet replaces all files of a ConfigMap or Secret at once, by pointing this link at a new directory.
const VERSION_LINK: &str = "..data";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a node reloads by itself when this configuration file changes.
pub(crate) fn is_watched(file: &Path) -> bool {
    file.with_file_name(VERSION_LINK).is_symlink()
}

pub(super) struct Reloads {
    hangups: Signal,
    /// The link, and its target at the last reload.
    volume: Option<(PathBuf, PathBuf)>,
}

impl Reloads {
    /// Installs the handler of SIGHUP. [`Self::next`] also reports signals and updates that precede its first call.
    pub(super) fn listen(file: Option<&Path>) -> io::Result<Self> {
        let link = file.map(|file| file.with_file_name(VERSION_LINK));
        let volume = link.and_then(|link| std::fs::read_link(&link).ok().map(|version| (link, version)));
        Ok(Self { hangups: signal(SignalKind::hangup())?, volume })
    }

    pub(super) async fn next(&mut self) {
        tokio::select! {
            Some(()) = self.hangups.recv() => {}
            () = replacement(self.volume.as_mut()) => tracing::info!("the volume of the configuration has changed"),
        }
    }
}

async fn replacement(volume: Option<&mut (PathBuf, PathBuf)>) {
    let Some((link, loaded)) = volume else { return std::future::pending().await };
    loop {
        let version = tokio::fs::read_link(&*link).await;
        // Also gives the kubelet time to add and remove the links of single files, which it does after the switch.
        sleep(CHECK_INTERVAL).await;
        if let Some(version) = version.ok().filter(|version| *version != *loaded) {
            *loaded = version;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn each_new_version_of_the_volume_asks_for_one_reload() {
        let dir = tempfile::tempdir().unwrap();
        let publish = |version: &str| {
            std::os::unix::fs::symlink(version, dir.path().join("next")).unwrap();
            std::fs::rename(dir.path().join("next"), dir.path().join(VERSION_LINK)).unwrap();
        };
        publish("..1");
        let mut reloads = Reloads::listen(Some(&dir.path().join("metrolith.yaml"))).unwrap();
        publish("..2");
        timeout(30 * CHECK_INTERVAL, reloads.next()).await.unwrap();
        assert!(timeout(2 * CHECK_INTERVAL, reloads.next()).await.is_err());
    }
}
