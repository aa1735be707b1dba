//! Reads this node's rule files and proposes their groups to the cluster.
//!
//! *Invariants:* loading is all or nothing: one invalid file leaves the current rules unchanged. At start-up a node
//! proposes its files only if they differ from its own last proposal. Otherwise a restart could overwrite newer files
//! that another node has loaded.
//!
//! *Not here:* validating a file (`rules::file`).

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::client::Client;
use super::command::{Command, SetFiles};
use super::definition::{Definition, GroupDefaults, GroupKey, GroupOrigin};
use super::metrics::Metrics;
use crate::config::{Config, LiveConfig};
use crate::env::work::run_blocking;
use crate::error::{Error, Kind};
use crate::model::{NodeId, TenantId};
use crate::promql::ParseOptions;
use crate::query::parse_options;
use crate::rules::file::{FileOptions, read};

/// The rule files of a node.
#[derive(Debug, Clone)]
pub struct RuleFiles {
    pub me: NodeId,
    /// Glob patterns of the files.
    pub patterns: Vec<String>,
    /// The tenant whose samples the rules read and write.
    pub tenant: TenantId,
    pub defaults: GroupDefaults,
    pub parse: ParseOptions,
    pub metrics: Metrics,
    rejection: Arc<Mutex<Option<String>>>,
}

impl RuleFiles {
    pub fn from_config(config: &Config, me: NodeId, metrics: Metrics) -> Self {
        Self {
            me,
            patterns: config.rule_files.0.clone(),
            tenant: TenantId::new(&config.rule_files_tenant).unwrap_or_else(|_| TenantId::anonymous()),
            defaults: GroupDefaults {
                interval_ms: config.evaluation_interval.as_millis() as i64,
                query_offset_ms: config.rule_query_offset.as_millis() as i64,
            },
            parse: parse_options(config.query.features),
            metrics,
            rejection: Arc::default(),
        }
    }

    /// Why this node's files were rejected, until a load succeeds. Clones share it.
    pub(crate) fn rejection(&self) -> Option<String> {
        self.rejection.lock().clone()
    }

    fn record_success(&self, client: &Client) {
        *self.rejection.lock() = None;
        self.metrics.record_reload(Some(client.meta.clock.now_ms()));
    }

    /// Reads all files. An error has one line per problem, prefixed with the file name.
    pub fn groups(&self) -> Result<Vec<(GroupKey, Definition)>, String> {
        let (mut groups, mut errors, paths) = (Vec::new(), Vec::new(), self.paths()?);
        if paths.is_empty() && !self.patterns.is_empty() {
            // An unmounted directory must not delete the rules of the whole cluster.
            return Err(format!("setting rule_files: no file matches {}", self.patterns.join(" or ")));
        }
        for path in paths {
            let name = path.display().to_string();
            let text = std::fs::read_to_string(&path).map_err(|e| e.to_string());
            let options = FileOptions { allows_mimir_fields: true, parse: self.parse, ..FileOptions::default() };
            let found = text.and_then(|text| read(&text, options)).and_then(|file| {
                let group = |group: crate::rules::file::GroupSpec| {
                    let (tenant, namespace) = (self.tenant.clone(), name.clone());
                    let key = GroupKey { tenant, origin: GroupOrigin::File, namespace, name: group.name.clone() };
                    Ok((key, Definition::new(group, self.defaults, self.parse)?))
                };
                file.groups.into_iter().map(group).collect::<Result<Vec<_>, String>>()
            });
            match found {
                Ok(found) => groups.extend(found),
                Err(message) => errors.extend(message.lines().map(|line| format!("{name}: {line}"))),
            }
        }
        if errors.is_empty() { Ok(groups) } else { Err(errors.join("\n")) }
    }

    /// Expands the patterns into sorted, unique paths.
    fn paths(&self) -> Result<Vec<PathBuf>, String> {
        let mut paths = Vec::new();
        for pattern in &self.patterns {
            let found = glob::glob(pattern).map_err(|e| format!("setting rule_files: {pattern:?}: {e}"))?;
            let mut found: Vec<PathBuf> = found.filter_map(Result::ok).collect();
            if found.is_empty() && !pattern.contains(['*', '?', '[']) {
                // A literal path must exist. Keep it, so that reading it reports the error.
                found.push(PathBuf::from(pattern));
            }
            paths.extend(found);
        }
        paths.sort();
        paths.dedup();
        Ok(paths)
    }

    /// Reads the files and proposes their groups if they changed or `force` is set. Proposes nothing if `rule_files` is
    /// empty. The metrics record the time of a successful load, or `None` for invalid files.
    pub async fn load(&self, client: &Client, force: bool) -> Result<(), Error> {
        if self.patterns.is_empty() {
            self.record_success(client);
            return Ok(());
        }
        let result = self.try_load(client, force).await;
        match &result {
            Ok(()) => self.record_success(client),
            Err(e) if e.kind == Kind::Invalid => {
                tracing::error!(error = %e, "invalid rule files, keeping the current rules");
                *self.rejection.lock() = Some(e.to_string());
                self.metrics.record_reload(None);
            }
            Err(e) => tracing::debug!(error = %e, "cannot load rule files yet"),
        }
        result
    }

    /// Reloads the configuration and the rule files. If either is invalid, nothing changes.
    pub async fn reload(&self, config: &LiveConfig, client: &Client) -> Result<(), Error> {
        let config = config.clone();
        let read = run_blocking(move || config.prepare_reload()).await;
        let read = read.map_err(|_| Error::new(Kind::Internal, "reading the configuration stopped unexpectedly"))?;
        let new_config = read.map_err(|e| {
            tracing::error!(error = %e, "invalid configuration, keeping the current settings");
            self.metrics.record_reload(None);
            Error::new(Kind::Invalid, e.to_string())
        })?;
        let files = Self { patterns: new_config.config().rule_files.0.clone(), ..self.clone() };
        let result = files.load(client, true).await;
        if !matches!(&result, Err(e) if e.kind == Kind::Invalid) {
            new_config.apply();
        }
        result
    }

    async fn try_load(&self, client: &Client, force: bool) -> Result<(), Error> {
        let this = self.clone();
        let read = run_blocking(move || this.groups()).await;
        let read = read.map_err(|_| Error::new(Kind::Internal, "reading rule files stopped unexpectedly"))?;
        let groups = read.map_err(|message| Error::new(Kind::Invalid, message))?;
        let (count, mut files) = (groups.len(), SetFiles { node: self.me, digest: 0, groups });
        files.digest = xxh3_128(&files.encode());
        // Wait for the local replica to catch up, so that it has the digest of this node's last proposal.
        client.barrier().await?;
        let previous_digest = client.state.read().files.get(&self.me).copied();
        let is_new = match previous_digest {
            None => force || count > 0,
            Some(previous_digest) => force || previous_digest != files.digest,
        };
        if !is_new {
            return Ok(());
        }
        let reply = client.propose(&files).await?;
        reply.map_err(|rejection| Error::new(Kind::Invalid, rejection.to_string()))?;
        tracing::info!(groups = count, "rule files loaded");
        Ok(())
    }
}
