//! Stores the restrictions in force: in the data directory for this node's next start, and in meta for other nodes.
//!
//! *Flow:* a node starts with its own restrictions, and adds the cluster's once. From then on it stores its own in both
//! places whenever they change. It does not follow the cluster's, because an edit reaches the nodes one by one.
//!
//! *Invariants:* only a node without restrictions of its own takes the cluster's guards. Any other would refuse all
//! clients if it restarted while, say, logins are being turned on.
//!
//! *Not here:* what is restricted (`restrictions`), the encoding (`format.md`).

use std::path::Path;
use std::time::Duration;

use super::restrictions::Restrictions;
use super::{WebConfig, WebError};
use metrolith_catalog::meta::amendment::Amendment;
use metrolith_catalog::meta::{self, protocol};
use metrolith_env::StateFile;

const FILE: &str = "access.json";
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// What a data directory tells of earlier web configurations.
pub(super) enum Past {
    None,
    /// A release that gave a caller whatever the file did not deny.
    EarlierRelease,
    Known(Restrictions),
}

/// Holds `None` until the node has run with a web configuration.
pub(super) fn file(data_dir: &Path) -> StateFile<Option<Restrictions>> {
    StateFile::json(data_dir.join(FILE))
}

pub(super) fn failure(data_dir: &Path, error: &std::io::Error) -> WebError {
    WebError::new(&data_dir.join(FILE), error.to_string())
}

impl Past {
    /// `has_run` is whether any node has started in the directory.
    pub(super) fn of(data_dir: &Path, has_run: bool) -> Result<Self, WebError> {
        let advice = |mut error: WebError| {
            error.reason.push_str(": check that web_config_file has all its restrictions, and remove this file");
            error
        };
        Ok(match file(data_dir).read().map_err(|e| advice(failure(data_dir, &e)))? {
            Some(Some(restrictions)) => Self::Known(restrictions),
            None if has_run => Self::EarlierRelease,
            Some(None) | None => Self::None,
        })
    }
}

impl WebConfig {
    /// Begins to store the restrictions in `data_dir`. The node must be a member, and serve no request yet.
    #[metrolith_macros::boxed]
    pub async fn remember_in(&self, data_dir: &Path, cluster: &meta::State) -> Result<(), WebError> {
        let mut saved = self.0.loading.lock().await;
        if saved.is_none() {
            self.adopt(cluster, true).await?;
            *saved = self.0.path.as_ref().map(|_| self.0.current.load().restrictions.clone());
            let restrictions = saved.clone();
            file(data_dir).offload(move |file| file.write(&restrictions)).await.map_err(|e| failure(data_dir, &e))?;
        }
        self.0.data_dir.get_or_init(|| data_dir.into());
        self.save(&mut saved).await
    }

    /// Stores the restrictions in force, if they differ from `saved`.
    pub(super) async fn save(&self, saved: &mut Option<Restrictions>) -> Result<(), WebError> {
        let in_force = Some(self.0.current.load().restrictions.clone());
        let Some(data_dir) = self.0.data_dir.get().filter(|_| self.0.path.is_some() && *saved != in_force) else {
            return Ok(());
        };
        let written = file(data_dir).offload(move |file| file.write(&in_force).map(|()| in_force)).await;
        *saved = written.map_err(|e| failure(data_dir, &e))?;
        Ok(())
    }

    /// Adds the cluster's restrictions to those in force. The caller holds the lock `loading`.
    async fn adopt(&self, cluster: &meta::State, with_guards: bool) -> Result<(), WebError> {
        let Some(path) = self.0.path.as_ref().filter(|_| !cluster.restrictions.is_empty()) else { return Ok(()) };
        let unreadable = |e| WebError::new(path, format!("read the restrictions that the cluster remembers: {e}"));
        let mut shared: Restrictions = serde_json::from_slice(&cluster.restrictions).map_err(unreadable)?;
        if !with_guards {
            shared.guards.clear();
        }
        let current = self.0.current.load_full();
        let mut both = current.restrictions.clone();
        both.keep(&shared);
        // The text belongs to this node's file.
        both.widened.clone_from(&current.restrictions.widened);
        if both != current.restrictions {
            self.load_keeping(path, both).await;
        }
        Ok(())
    }

    /// Exchanges restrictions with the cluster. Never returns.
    #[metrolith_macros::boxed]
    pub async fn share_restrictions(self, meta: meta::Client) {
        if self.0.path.is_none() {
            return std::future::pending().await;
        }
        while meta.views.current().protocol_level() < protocol::RESTRICTIONS || meta.barrier().await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let loading = self.0.loading.lock().await;
        if let Err(error) = self.adopt(&meta.views.current(), false).await {
            tracing::error!(%error, "only this node's own restrictions apply");
        }
        drop(loading);
        loop {
            let file = self.0.current.load_full();
            match publish(&file.restrictions, &meta).await {
                Ok(()) => file.replaced.cancelled().await,
                Err(error) => {
                    tracing::debug!(error, "cannot store the restrictions of the web configuration in the cluster yet");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}

async fn publish(restrictions: &Restrictions, meta: &meta::Client) -> Result<(), String> {
    let encoded = serde_json::to_vec(restrictions).map_err(|e| e.to_string())?;
    if meta.views.current().restrictions == encoded {
        return Ok(());
    }
    Amendment::SetRestrictions(encoded.into()).propose(meta).await.map_err(|e| e.to_string())
}
