//! The first reading of the web configuration file, by a starting node or by `config check`.
//!
//! *Invariants:* a node that has run with this release starts on any file that it would load while running. Any other
//! node does not start on a file with objections, whose author may expect the rights that 0.3.0 gave.
//!
//! *Not here:* later readings (`reload`).

use std::path::Path;
use std::sync::Arc;

use prometheus_client::registry::Registry;

use super::file::WebFile;
use super::memory::{self, Past};
use super::raw::RawWebFile;
use super::reload::Reading;
use super::restrictions::{Guard, Restrictions};
use super::{WebConfig, WebConfigState, WebError, upgrade};
use metrolith_config::Config;

impl WebConfig {
    /// Reads a file that has no past, and fails on any objection. An empty path gives the default configuration.
    pub fn open(path: &str) -> Result<Self, WebError> {
        if path.is_empty() {
            return Ok(Self::default());
        }
        Self::first(path.as_ref(), &read(path.as_ref())?, Past::None, false)
    }

    /// Reads the file as a node would, but fails on any objection. `has_run` is whether `data_dir` is a node's. If it is
    /// not, also returns what would keep a node of an earlier release from being upgraded.
    pub fn check(config: &Config, has_run: bool) -> Result<(Self, Vec<String>), WebError> {
        if config.web_config_file.is_empty() {
            return Ok(Default::default());
        }
        let path = Path::new(&config.web_config_file);
        let text = read(path)?;
        let has_mirror = config.scraping.remote_write.has_mirror();
        let past = if has_run { Past::of(&config.data_dir, true)? } else { Past::None };
        let web = Self::first(path, &text, past, has_mirror)?;
        refuse(path, &web.0.current.load().objections)?;
        let raw = RawWebFile::parse(&text).map_err(|reason| WebError::new(path, reason))?;
        Ok((web, if has_run { Vec::new() } else { upgrade::doubts(&raw, has_mirror) }))
    }

    /// For a starting node: waits until the file has stopped changing, and registers the metrics.
    #[metrolith_macros::boxed]
    pub async fn start(config: &Config, has_run: bool, registry: &mut Registry) -> Result<Self, WebError> {
        let path = Path::new(&config.web_config_file);
        let past = Past::of(&config.data_dir, has_run)?;
        let is_new = matches!(past, Past::None);
        let web = if config.web_config_file.is_empty() {
            if matches!(&past, Past::Known(earlier) if earlier.has(Guard::Logins)) {
                tracing::warn!("web_config_file is not set, so this node, which had logins, now serves everybody");
            }
            Self(Arc::new(WebConfigState { loading: past.into_saved().into(), ..WebConfigState::default() }))
        } else {
            let reading = Reading::settled(path).await.and_then(Reading::into_text);
            let text = reading.map_err(|reason| WebError::new(path, reason))?;
            Self::first(path, &text, past, config.scraping.remote_write.has_mirror())?
        };
        if is_new && !has_run {
            // An interrupted first start must not look like an earlier release.
            let written = memory::file(&config.data_dir).offload(|file| file.write(&None)).await;
            written.map_err(|e| memory::failure(&config.data_dir, &e))?;
        }
        let help = "Whether the web configuration file was last loaded without an error";
        registry.register("web_config_last_reload_successful", help, web.0.reload_successful.clone());
        web.0.reload_successful.set(i64::from(web.0.current.load().objections.is_empty()));
        web.0.refusals.register(registry);
        Ok(web)
    }

    pub(super) fn first(path: &Path, text: &[u8], past: Past, has_mirror: bool) -> Result<Self, WebError> {
        let invalid = |reason| WebError::new(path, reason);
        let is_upgrade = matches!(past, Past::EarlierRelease);
        let saved = past.into_saved();
        let file = WebFile::default().followed_by(text, path, saved.as_ref().unwrap_or(&Restrictions::default()));
        let file = file.map_err(invalid)?;
        let mut objections = file.objections.clone();
        if is_upgrade {
            objections.extend(upgrade::doubts(&RawWebFile::parse(text).map_err(invalid)?, has_mirror));
        }
        if saved.is_none() || file.lacks_tls {
            refuse(path, &objections)?;
        }
        let (path, current, loading) = (Some(path.into()), Arc::new(file).into(), saved.into());
        Ok(Self(Arc::new(WebConfigState { path, current, loading, ..WebConfigState::default() })))
    }
}

impl Past {
    fn into_saved(self) -> Option<Restrictions> {
        match self {
            Self::Known(restrictions) => Some(restrictions),
            Self::None | Self::EarlierRelease => None,
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, WebError> {
    std::fs::read(path).map_err(|e| WebError::new(path, e.to_string()))
}

fn refuse(path: &Path, objections: &[String]) -> Result<(), WebError> {
    match objections {
        [] => Ok(()),
        [only] => Err(WebError::new(path, only.clone())),
        all => Err(WebError::new(path, format!("{} problems:\n- {}", all.len(), all.join("\n- ")))),
    }
}
