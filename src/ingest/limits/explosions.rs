//! The exploding metrics that this node has refused lately, kept in a file.
//!
//! A coordinator that knew nothing after a restart would hand an explosion half of what is left of the reserve.
//!
//! *Invariants:* a refusal is saved before it is answered. The file is only a hint, so its faults fail no write.
//!
//! *Not here:* deciding what explodes (`group_ledger`), the file's format (`format.md`).

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::env::disk::replace_file;
use crate::model::TenantId;

/// An entry counts for so long, and a refusal renews it after half that time.
const MEMORY_MS: u64 = 1_200_000;

#[derive(Serialize, Deserialize)]
struct Explosion {
    growth: u64,
    refused_ms: i64,
}

#[derive(Default)]
pub(crate) struct Explosions {
    /// By tenant and metric.
    known: Mutex<BTreeMap<String, BTreeMap<String, Explosion>>>,
    /// Locked while it is written. A simulated node has none.
    file: tokio::sync::Mutex<Option<PathBuf>>,
}

impl Explosions {
    pub(crate) async fn open(&self, data_dir: &Path) {
        let file = data_dir.join("explosions.json");
        match tokio::fs::read(&file).await.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(saved) => *self.known.lock() = saved,
            Err(e) if e.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(file = %file.display(), %error, "cannot read the exploding metrics, starting anew")
            }
        }
        *self.file.lock().await = Some(file);
    }

    pub(super) fn growth(&self, tenant: &TenantId, metric: &str, now_ms: i64) -> Option<u64> {
        let known = self.known.lock();
        let explosion = known.get(tenant.as_str())?.get(metric)?;
        (explosion.refused_ms.abs_diff(now_ms) < MEMORY_MS).then_some(explosion.growth)
    }

    pub(super) async fn record(&self, tenant: &TenantId, metric: &str, growth: u64, now_ms: i64) {
        let file = self.file.lock().await;
        let content = {
            let mut known = self.known.lock();
            let metrics = known.entry(tenant.to_string()).or_default();
            if metrics.get(metric).is_some_and(|last| last.refused_ms.abs_diff(now_ms) < MEMORY_MS / 2) {
                return;
            }
            metrics.insert(metric.to_owned(), Explosion { growth, refused_ms: now_ms });
            known.retain(|_, metrics| {
                metrics.retain(|_, explosion| explosion.refused_ms.abs_diff(now_ms) < MEMORY_MS);
                !metrics.is_empty()
            });
            serde_json::to_vec(&*known)
        };
        if let Some(file) = &*file
            && let Err(error) = async { replace_file(file, &content?).await }.await
        {
            tracing::warn!(file = %file.display(), %error, "cannot save the exploding metrics");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_explosion_outlives_a_restart_but_not_its_last_refusal() {
        let (dir, tenant) = (tempfile::tempdir().unwrap(), TenantId::anonymous());
        std::fs::write(dir.path().join("explosions.json"), "{damaged").unwrap();
        let [before, after]: [Explosions; 2] = Default::default();
        before.open(dir.path()).await;
        before.record(&tenant, "ended", 5, 0).await;
        for minute in 0..60 {
            before.record(&tenant, "bad", 7, minute * 60_000).await;
        }
        after.open(dir.path()).await;
        let growth = |(metric, minute): (&str, i64)| after.growth(&tenant, metric, minute * 60_000);
        assert_eq!([("bad", 65), ("bad", 80), ("ended", 0)].map(growth), [Some(7), None, None]);
    }
}
