//! Proposes the operator's file and the tenants' own configurations, and finds the one that serves a tenant.
//!
//! *Invariants:*
//! - Only a valid configuration is proposed, so an invalid one leaves the one in force.
//! - Unless it is told to reload, a node proposes its file only if it differs from its own last proposal. So nodes with
//!   different files do not take turns, and a restart does not undo what another node has loaded.
//! - A node without a file removes the one in force only if it was the last to have one.
//!
//! *Not here:* the format (`alertmanager::config`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::compiled::{Compiled, Inputs, compile};
use super::handle::{LocalFile, Reading, Service, compute};
use super::majority::{REQUEST_WAIT, unexpected};
use super::rates::BYTES_PER_ALERT;
use crate::alertmanager::messages::{SetConfig, SetFile};
use crate::alertmanager::state::{Changes, StoredConfig};
use metrolith_config::Role;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{NodeId, TenantId};
use metrolith_rules::alertmanager::config::{Config, ObjectTrust, Source};
use metrolith_rules::alertmanager::section::Trust;

/// How often the file is read. Kubernetes replaces a mounted Secret without a signal.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

impl Service {
    /// The tenant's own configuration, or else the file's, with the tenant's objects.
    #[metrolith_macros::boxed]
    pub async fn config(&self, tenant: &TenantId) -> Result<Option<Arc<Compiled>>, Error> {
        let inputs = self.inputs(tenant);
        if inputs.base.is_none() && inputs.objects.by_name.is_empty() {
            return Ok(None);
        }
        let is_own = inputs.is_own;
        self.compiled.get(tenant, inputs).await.map(Some).map_err(|reason| {
            // Not every tenant that the file serves may see it.
            let reason = if is_own { &reason } else { "see the node's log" };
            Error::new(Kind::Internal, format!("cannot use the stored Alertmanager configuration: {reason}"))
        })
    }

    pub(super) fn inputs(&self, tenant: &TenantId) -> Inputs {
        let (state, limits) = (self.state().tenant(tenant), self.settings.limits_of(tenant));
        let (base, trust) = match &state.config {
            Some(own) => (Some(Arc::clone(own)), Trust::tenant(tenant, &limits)),
            // A node that has never had a majority pages by its own file.
            None => (self.state().file().or_else(|| self.file.lock().last_valid.clone()), self.file_trust()),
        };
        Inputs {
            base,
            is_own: state.config.is_some(),
            trust,
            objects: Arc::clone(&state.objects),
            object_trust: ObjectTrust { trusted: self.file_trust(), others: Trust::object(&limits) },
        }
    }

    /// Validates and stores a tenant's own configuration. [`Source::from_upload`] has checked its size.
    #[metrolith_macros::boxed]
    pub async fn set_config(
        &self,
        tenant: &TenantId,
        text: String,
        templates: Vec<(String, String)>,
    ) -> Result<(), Error> {
        let bytes = text.len() + templates.iter().map(|(_, text)| text.len()).sum::<usize>();
        self.admit(tenant, bytes.div_ceil(BYTES_PER_ALERT))?;
        let invalid =
            |reason: String| Error::new(Kind::Invalid, format!("error validating Alertmanager config: {reason}"));
        let trust = Trust::tenant(tenant, &self.settings.limits_of(tenant));
        let permit = Arc::clone(&self.uploads).acquire_owned().await;
        let validate = move || {
            // The work goes on if the client hangs up.
            let (_permit, source) = (permit, Source { text, templates });
            Config::compile(&source, &trust)?;
            Ok(StoredConfig::new(source.text, source.templates))
        };
        let config = compute("validating a configuration", validate).await?.map_err(invalid)?;
        self.propose_config(tenant, Some(&config), false).await
    }

    /// Afterwards the file serves the tenant.
    #[metrolith_macros::boxed]
    pub async fn delete_config(&self, tenant: &TenantId) -> Result<(), Error> {
        self.propose_config(tenant, None, false).await
    }

    /// Removes the tenant's configuration, objects, alerts, silences and notification log.
    #[metrolith_macros::boxed]
    pub async fn delete_tenant(&self, tenant: &TenantId) -> Result<(), Error> {
        self.propose_config(tenant, None, true).await
    }

    async fn propose_config(
        &self,
        tenant: &TenantId,
        config: Option<&StoredConfig>,
        clears_state: bool,
    ) -> Result<(), Error> {
        self.majority.catch_up(REQUEST_WAIT).await?;
        if !clears_state && self.state().tenant(tenant).config.as_deref() == config {
            return Ok(());
        }
        let command = SetConfig { tenant: tenant.as_str().into(), config: config.map(Into::into), clears_state };
        self.majority.propose(&command, REQUEST_WAIT).await?.map_err(unexpected)
    }

    /// Puts this node's file in force. Fails with [`Kind::Invalid`] if the file is at fault.
    #[metrolith_macros::boxed]
    pub async fn reload(&self) -> Result<(), Error> {
        if self.file_path().is_none() {
            return Ok(());
        }
        let _loading = self.loading_file.lock().await;
        self.load_file(self.read_file().await, true).await
    }

    /// Fails if this node's file is invalid and the cluster has none in force: it would take alerts and page nobody.
    #[metrolith_macros::boxed]
    pub async fn check_start(&self) -> Result<(), Error> {
        if self.state().file().is_some() {
            return Ok(());
        }
        let Err(error) = self.judge_file(self.read_file().await).await else { return Ok(()) };
        // A node that cannot tell starts, because the others may need it for their majority.
        let is_current = self.majority.catch_up(REQUEST_WAIT).await.is_ok();
        if is_current && self.state().file().is_none() { Err(error) } else { Ok(()) }
    }

    /// Why this node cannot use its file, or else a stored configuration, until that is corrected.
    pub(crate) fn file_rejection(&self) -> Option<String> {
        self.file.lock().rejection.clone().or_else(|| self.compiled.failure())
    }

    /// Loads the file at the start and whenever it changes.
    pub(super) async fn follow_file(&self) {
        let (mut previous, mut loaded) = (None, None);
        while loaded != Some(Ok(None)) {
            let (loading, mut wait) = (self.loading_file.lock().await, POLL_INTERVAL);
            let reading = self.read_file().await;
            // Half of a file may be valid too, so a change counts once it has been read twice.
            let is_steady = previous.replace(reading.clone()).is_none_or(|previous| previous == reading);
            if is_steady && (loaded != previous || self.file.lock().last_judged != previous) {
                match self.load_file(reading, false).await {
                    Err(error) if error.kind != Kind::Invalid => {
                        tracing::debug!(%error, "cannot load the Alertmanager's configuration yet");
                        (loaded, wait) = (None, RETRY_INTERVAL);
                    }
                    _ => loaded.clone_from(&previous),
                }
            }
            drop(loading);
            tokio::time::sleep(wait).await;
        }
    }

    /// A node without the role `rule` ignores the file, so that all nodes can share their settings.
    fn file_path(&self) -> Option<&Path> {
        self.settings.alertmanager.file().filter(|_| self.settings.role_set.has(Role::Rule))
    }

    fn file_trust(&self) -> Trust {
        Trust::operator(self.settings.alertmanager.file())
    }

    async fn read_file(&self) -> Reading {
        let Some(path) = self.file_path().map(Path::to_owned) else { return Ok(None) };
        let source = compute("reading it", move || Source::read(&path)).await.map_err(|error| error.message)??;
        Ok(Some(Arc::new(StoredConfig::new(source.text, source.templates))))
    }

    async fn load_file(&self, reading: Reading, force: bool) -> Result<(), Error> {
        let file = self.judge_file(reading).await?;
        self.majority.catch_up(REQUEST_WAIT).await?;
        let (digests, cluster) = (self.state().file_digests(), self.client().meta.views.current());
        // A float holds 48 bits exactly.
        self.metrics.config_hash.set(file.as_ref().map_or(0, |file| (file.digest & ((1 << 48) - 1)) as i64));
        let is_new = digests.get(&self.me) != file.as_ref().map(|file| &file.digest);
        if is_new || (force && self.state().file() != file) {
            let has_left = |node: &NodeId| node.0 < cluster.next_node && !cluster.nodes.contains_key(node);
            let departed = digests.into_keys().filter(has_left).map(|node| node.0).collect();
            let command = SetFile { node: self.me.0, config: file.as_deref().map(Into::into), departed };
            self.majority.propose(&command, REQUEST_WAIT).await?.map_err(unexpected)?;
            match file {
                Some(_) => tracing::info!("Alertmanager configuration loaded"),
                None => tracing::info!("alertmanager.config_file was removed: it stays in force while a node has it"),
            }
        }
        self.metrics.record_reload(Some(self.now_ms()));
        Ok(())
    }

    /// Validates the file unless it is unchanged, and reports the verdict.
    async fn judge_file(&self, reading: Reading) -> Result<Option<Arc<StoredConfig>>, Error> {
        let last_valid = self.file.lock().last_valid.clone();
        let warnings = match &reading {
            Ok(Some(file)) if last_valid.as_ref() != Some(file) => {
                compile(file, self.file_trust()).await.map(|config| config.warnings)
            }
            _ => Ok(Vec::new()),
        };
        let (path, last_judged) = (&self.settings.alertmanager.config_file, Some(reading.clone()));
        for warning in warnings.iter().flatten() {
            tracing::warn!("{path}: {warning}");
        }
        match warnings.and(reading) {
            Ok(file) => {
                *self.file.lock() = LocalFile { last_judged, last_valid: file.clone(), rejection: None };
                let is_file_changed = file != last_valid && self.state().file().is_none();
                self.state().publish(&Changes { is_file_changed, ..Changes::default() });
                Ok(file)
            }
            Err(reason) => {
                let error = format!("{path}: {reason}");
                tracing::error!(error, "invalid Alertmanager configuration: correct it; the one in force stays");
                self.metrics.record_reload(None);
                *self.file.lock() = LocalFile { last_judged, last_valid, rejection: Some(error.clone()) };
                Err(Error::new(Kind::Invalid, error))
            }
        }
    }
}
