//! Loads the web configuration file at start-up, when it changes, and on request.
//!
//! *Invariants:* a node loads a text only after reading it twice, a pause apart, with no write in between. A file with
//! objections keeps a node from starting. A running node loads it, so that its revocations apply, and reports them.
//!
//! *Not here:* what a file may change (`file`, `grants`).

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use prometheus_client::registry::Registry;
use tokio::time::sleep;

use super::file::WebFile;
use super::{WebConfig, WebConfigState, WebError};
use crate::env::work::run_blocking;
use crate::health::WebStatus;

/// How often the file and its certificates are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_millis(2500);
/// The checks for which an empty file must stay so. It locks everyone out, and `slow-command > file` leaves one.
const EMPTY_FILE_CHECKS: u32 = 4;
/// The pause between two readings while somebody waits: at start-up, and for a requested reload.
const SETTLE_TIME: Duration = Duration::from_secs(1);
const SETTLE_ATTEMPTS: usize = 10;
/// How long a key is still accepted after its issuer has withdrawn it.
const KEY_INTERVAL: Duration = Duration::from_secs(60);

/// One reading of the file.
#[derive(Clone, PartialEq)]
struct Reading {
    text: String,
    modified: Option<SystemTime>,
}

impl Reading {
    async fn take(path: &Path) -> Result<Self, String> {
        let text = tokio::fs::read_to_string(path).await.map_err(|e| e.to_string())?;
        let metadata = tokio::fs::metadata(path).await.map_err(|e| e.to_string())?;
        Ok(Self { text, modified: metadata.modified().ok() })
    }

    /// Waits until the file has stopped changing.
    async fn settled(path: &Path) -> Result<Self, String> {
        let mut last = Self::take(path).await?;
        for _ in 0..SETTLE_ATTEMPTS {
            sleep(SETTLE_TIME).await;
            let reading = Self::take(path).await?;
            if reading == last {
                return Ok(reading);
            }
            last = reading;
        }
        Err("the file keeps changing: write another file and rename it".to_owned())
    }
}

impl WebConfig {
    /// Reads the file. An empty path gives the default configuration.
    pub fn open(path: &str) -> Result<Self, WebError> {
        if path.is_empty() {
            return Ok(Self::default());
        }
        Self::first(Path::new(path), std::fs::read_to_string(path).map_err(|e| e.to_string()))
    }

    /// Like [`Self::open`] for a starting node: waits until the file has stopped changing, and registers the metrics.
    #[metrolith_macros::boxed]
    #[doc(hidden)]
    pub async fn start(path: &str, registry: &mut Registry) -> Result<Self, WebError> {
        let web = match path {
            "" => Self::default(),
            _ => Self::first(path.as_ref(), Reading::settled(path.as_ref()).await.map(|reading| reading.text))?,
        };
        let help = "Whether the web configuration file was last loaded without an error";
        registry.register("web_config_last_reload_successful", help, web.0.reload_successful.clone());
        web.0.reload_successful.set(1);
        web.0.refusals.register(registry);
        Ok(web)
    }

    fn first(path: &Path, text: Result<String, String>) -> Result<Self, WebError> {
        let invalid = |reason| WebError::new(path, reason);
        let file = text.and_then(|text| WebFile::default().followed_by(&text, path)).map_err(invalid)?;
        if !file.objections.is_empty() {
            return Err(invalid(file.objections.join("; ")));
        }
        file.warn_of_restricted_admins();
        let (path, current) = (Some(path.into()), Arc::new(file).into());
        Ok(Self(Arc::new(WebConfigState { path, current, ..WebConfigState::default() })))
    }

    /// Reloads the files when they change, as Prometheus does. Never returns.
    #[metrolith_macros::boxed]
    pub async fn watch(self) -> Infallible {
        tokio::select! { never = self.watch_file() => never, never = self.watch_keys() => never }
    }

    /// Saves the keys of issuers in `dir`, for a start at which they are away.
    #[doc(hidden)]
    pub fn keep_keys_in(&self, dir: &Path) {
        self.0.key_dir.get_or_init(|| dir.into());
    }

    async fn watch_keys(&self) -> Infallible {
        loop {
            let file = self.0.current.load_full();
            join_all(file.issuers.iter().map(|issuer| issuer.refresh(self.key_dir()))).await;
            file.replaced.run_until_cancelled(sleep(KEY_INTERVAL)).await;
        }
    }

    async fn watch_file(&self) -> Infallible {
        let Some(path) = &self.0.path else { return std::future::pending().await };
        let (mut last, mut unchanged_checks, mut last_result) = (None, 0_u32, Ok(()));
        loop {
            sleep(CHECK_INTERVAL).await;
            let _loading = self.0.loading.lock().await;
            let reading = Reading::take(path).await;
            unchanged_checks = if last.as_ref() == Some(&reading) { unchanged_checks.saturating_add(1) } else { 0 };
            let is_empty = reading.as_ref().is_ok_and(|reading| reading.text.is_empty());
            if unchanged_checks >= if is_empty { EMPTY_FILE_CHECKS } else { 1 } {
                let result = self.load(path, reading.clone()).await;
                if result != last_result {
                    last_result = result.inspect_err(log_failure);
                }
            }
            last = Some(reading);
        }
    }

    #[doc(hidden)]
    pub fn status(&self) -> WebStatus {
        let file = self.0.current.load();
        let certificate = file.server_tls.as_ref().and_then(|tls| tls.validity);
        WebStatus {
            is_rejected: self.0.reload_successful.get() == 0,
            certificate,
            unrestricted: file.unrestricted.clone(),
            missing_settings: file.missing_settings(),
            trusts_mirrors: file.trusts_mirrors,
        }
    }

    /// Reloads the files now. Logs and returns an error if they are invalid or meet objections.
    pub(crate) async fn reload(&self) -> Result<(), WebError> {
        let Some(path) = &self.0.path else { return Ok(()) };
        let _loading = self.0.loading.lock().await;
        self.load(path, Reading::settled(path).await).await.inspect_err(log_failure)
    }

    async fn load(&self, path: &Arc<Path>, reading: Result<Reading, String>) -> Result<(), WebError> {
        let (current, file_path) = (self.0.current.load_full(), Arc::clone(path));
        let file = run_blocking(move || current.followed_by(&reading?.text, &file_path)).await;
        let result = match file.map_err(|e| e.to_string()).flatten() {
            Ok(file) => self.apply(file),
            Err(reason) => Err(format!("{reason}. The previous file stays in force, with all its users and tokens")),
        };
        self.0.reload_successful.set(i64::from(result.is_ok()));
        result.map_err(|reason| WebError::new(path, reason))
    }

    fn apply(&self, file: WebFile) -> Result<(), String> {
        let objections = file.objections.join("; ");
        if file.digest != self.0.current.load().digest {
            file.warn_of_restricted_admins();
            self.0.current.swap(Arc::new(file)).replaced.cancel();
            tracing::info!("reloaded the web configuration file");
        }
        if objections.is_empty() { Ok(()) } else { Err(format!("{objections}. The rest of the file is in force")) }
    }
}

fn log_failure(error: &WebError) {
    tracing::error!(%error, "cannot apply the web configuration file as written");
}
