//! Reads this node's rule files and proposes their groups to the cluster.
//!
//! *Invariants:*
//! - One invalid file leaves the rules in force unchanged. Only if no file's rules are in force does a starting node
//!   load the valid files alone.
//! - At start-up a node proposes its files only if they differ from its own last proposal. Otherwise a restart could
//!   overwrite newer files that another node has loaded.
//! - A node without `rule_files` removes no rules, unless it was the last node that had some.
//! - Rules that are in force in `anonymous` leave it only for an explicit `rule_files_tenant`.
//!
//! *Not here:* finding the files (`paths`), validating one (`rules::file`).

mod paths;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use crate::messages::{ReleaseFiles, SetFirstFiles};
use crate::metrics::Metrics;
use crate::replicated::client::Client;
use crate::replicated::command::{Command, SetFiles};
use crate::replicated::definition::{Definition, GroupDefaults, GroupKey, GroupOrigin};
use crate::replicated::file_commands::has_file_groups;
use metrolith_config::yaml::read_text;
use metrolith_config::{Config, LiveConfig, Role};
use metrolith_env::work::run_blocking;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{NodeId, TenantId};
use metrolith_promql::ParseOptions;
use metrolith_query::parse_options;
use metrolith_rules::file::{FileOptions, GroupSpec, read};

/// The rule files of a node.
#[derive(Debug, Clone)]
pub struct RuleFiles {
    pub me: NodeId,
    /// Glob patterns of the files.
    pub patterns: Vec<String>,
    /// The tenant whose samples the rules read and write.
    pub tenant: TenantId,
    follows_scrapes: bool,
    pub defaults: GroupDefaults,
    pub parse: ParseOptions,
    pub metrics: Metrics,
    status: Arc<Status>,
}

/// What the clones of [`RuleFiles`] share.
#[derive(Debug, Default)]
struct Status {
    rejection: Mutex<Option<String>>,
    is_configuration_rejected: AtomicBool,
    /// Whether `rule_files` is set, after all reloads.
    has_patterns: AtomicBool,
    /// Keeps the release of removed files from overtaking the load of new ones.
    proposing: tokio::sync::Mutex<()>,
}

/// The groups of the valid files, and one line for each problem, prefixed with the name of its file.
#[derive(Debug, Default)]
pub struct FileContents {
    pub groups: Vec<(GroupKey, Definition)>,
    pub warnings: Vec<String>,
    pub errors: Vec<String>,
    /// The files among the errors that do not exist.
    absent: Vec<String>,
    /// Nothing is there to load, as the warnings say.
    is_unmatched: bool,
}

impl FileContents {
    /// As in Prometheus, a name without a file adds no rules. It stays an error if it would remove some.
    async fn excuse_absent_files(&mut self, client: &Client) -> Result<(), Error> {
        if self.absent.is_empty() || self.absent.len() < self.errors.len() {
            return Ok(());
        }
        client.barrier().await?;
        let is_lost = |key: &GroupKey| {
            let is_of = |path: &String| {
                key.namespace.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('#'))
            };
            key.origin == GroupOrigin::File && (self.groups.is_empty() || self.absent.iter().any(is_of))
        };
        if !client.state.read().groups.keys().any(is_lost) {
            self.warnings.append(&mut self.errors);
            self.is_unmatched = self.groups.is_empty();
        }
        Ok(())
    }
}

/// A node without the role `rule` ignores `rule_files`, so that all nodes can share one configuration.
fn patterns_for(node: &Config, rule_files: &[String]) -> Vec<String> {
    if node.role_set.has(Role::Rule) { rule_files.to_vec() } else { Vec::new() }
}

pub fn ignores_rule_files(config: &Config) -> bool {
    !config.role_set.has(Role::Rule) && !config.rule_files.0.is_empty()
}

/// An empty directory is valid, as in Prometheus. But an unmounted one must not delete the rules of the whole cluster.
async fn accept_unmatched(client: &Client, warning: String) -> Result<(), Error> {
    client.barrier().await?;
    if has_file_groups(&client.state.read()) {
        return Err(Error::new(Kind::Invalid, warning));
    }
    tracing::warn!("{warning}");
    Ok(())
}

/// Fails if `scrape_tenant` alone would take the groups that `is_moved` selects from `anonymous` to `tenant`. Up to
/// release 0.3.0 they did not follow it, and they may be meant for the samples where they are.
pub fn check_move(client: &Client, tenant: &TenantId, is_moved: impl Fn(&GroupKey) -> bool) -> Result<(), String> {
    let anonymous = TenantId::anonymous();
    if client.state.read().groups.keys().any(|key| key.tenant == anonymous && is_moved(key)) {
        return Err(format!(
            "the rules in force read tenant {anonymous}, but scrape_tenant is {tenant}: set rule_files_tenant to \
             {anonymous} to keep them there, or to {tenant} to move them, and restart"
        ));
    }
    Ok(())
}

impl RuleFiles {
    pub fn from_config(config: &Config, me: NodeId, metrics: Metrics) -> Self {
        let tenant = config.rules_tenant();
        Self {
            me,
            patterns: patterns_for(config, &config.rule_files.0),
            defaults: GroupDefaults::new(config, config.limits_of(&tenant)),
            tenant,
            follows_scrapes: config.rules_follow_scrapes(),
            parse: parse_options(config.query.features),
            metrics,
            status: Arc::new(Status {
                has_patterns: AtomicBool::new(!patterns_for(config, &config.rule_files.0).is_empty()),
                ..Status::default()
            }),
        }
    }

    /// Why this node's files were rejected, until a load succeeds. Clones share it.
    pub(crate) fn rejection(&self) -> Option<String> {
        self.status.rejection.lock().clone()
    }

    /// Whether the last reload failed on the configuration file itself.
    pub(crate) fn is_configuration_rejected(&self) -> bool {
        self.status.is_configuration_rejected.load(Ordering::SeqCst)
    }

    fn record_success(&self, client: &Client) {
        *self.status.rejection.lock() = None;
        self.metrics.record_reload(Some(client.meta.clock.now_ms()));
    }

    /// Reads all files.
    pub fn read(&self) -> FileContents {
        let mut contents = FileContents::default();
        let paths = paths::expand(&self.patterns).unwrap_or_else(|reason| {
            contents.errors.push(format!("setting rule_files: {reason}"));
            Vec::new()
        });
        if paths.is_empty() && !self.patterns.is_empty() && contents.errors.is_empty() {
            contents.is_unmatched = true;
            contents.warnings.push(format!("setting rule_files: no file matches {}", self.patterns.join(" or ")));
        }
        for path in paths {
            if let Err(message) = self.read_file(&path, &mut contents) {
                contents.absent.extend(matches!(path.try_exists(), Ok(false)).then(|| path.display().to_string()));
                contents.errors.extend(message.lines().map(|line| format!("{}: {line}", path.display())));
            }
        }
        contents
    }

    fn read_file(&self, path: &Path, contents: &mut FileContents) -> Result<(), String> {
        if path.is_dir() {
            return Err(format!("it is a directory: name its files, as in {}", path.join("*.yml").display()));
        }
        let text = File::open(path).and_then(read_text).map_err(|e| e.to_string())?;
        let options = FileOptions { allows_extensions: true, parse: self.parse, ..FileOptions::default() };
        let (file, path, mut groups) = (read(&text, options)?, path.display(), Vec::new());
        for (object, group) in file.all_groups() {
            let namespace = object.map_or_else(|| path.to_string(), |object| format!("{path}#{object}"));
            let key = GroupKey {
                tenant: self.tenant.clone(),
                origin: GroupOrigin::File,
                namespace,
                name: group.name.clone(),
            };
            // Only the configuration API returns these fields.
            let group = GroupSpec { offset_fields: BTreeMap::new(), ..group.clone() };
            groups.push((key, Definition::new(group, self.defaults, self.parse)?));
        }
        contents.groups.extend(groups);
        contents.warnings.extend(file.warnings.iter().map(|warning| format!("{path}: {warning}")));
        Ok(())
    }

    /// Reads the files and proposes their groups if they changed or `force` is set. Proposes nothing if `rule_files` is
    /// empty. The metrics record the time of a successful load, or `None` for invalid files.
    #[metrolith_macros::boxed]
    pub async fn load(&self, client: &Client, force: bool) -> Result<(), Error> {
        if self.patterns.is_empty() {
            self.status.has_patterns.store(false, Ordering::SeqCst);
            self.record_success(client);
            return Ok(());
        }
        let result = self.try_load(client, force).await;
        match &result {
            Ok(()) => self.record_success(client),
            Err(e) if e.kind == Kind::Invalid => {
                tracing::error!(error = %e, "invalid rule files: correct them and reload; rules in force stay");
                *self.status.rejection.lock() = Some(e.to_string());
                self.metrics.record_reload(None);
            }
            Err(e) => tracing::debug!(error = %e, "cannot load rule files yet"),
        }
        result
    }

    /// Reloads the configuration and the rule files. If either is invalid, nothing changes.
    #[metrolith_macros::boxed]
    pub async fn reload(&self, config: &LiveConfig, client: &Client) -> Result<(), Error> {
        let live = config.clone();
        let read = run_blocking(move || live.prepare_reload()).await;
        let read = read.map_err(|_| Error::new(Kind::Internal, "reading the configuration stopped unexpectedly"))?;
        self.status.is_configuration_rejected.store(read.is_err(), Ordering::SeqCst);
        let new_config = read.map_err(|e| {
            tracing::error!(error = %e, "invalid configuration, keeping the current settings");
            self.metrics.record_reload(None);
            Error::new(Kind::Invalid, e.to_string())
        })?;
        // Unlike `scrape_tenant`, this setting changes only with a restart.
        let next = Config { rule_files_tenant: config.rule_files_tenant.clone(), ..new_config.config().clone() };
        let (tenant, follows_scrapes) = (next.rules_tenant(), next.rules_follow_scrapes());
        let defaults = GroupDefaults::new(&next, next.limits_of(&tenant));
        let patterns = patterns_for(config, &new_config.config().rule_files.0);
        if ignores_rule_files(new_config.config()) {
            tracing::warn!("this node does not load rule_files: reload them on a node with the role rule");
        }
        let files = Self { patterns, tenant, follows_scrapes, defaults, ..self.clone() };
        let result = files.load(client, true).await;
        if !matches!(&result, Err(e) if e.kind == Kind::Invalid) {
            new_config.apply();
        }
        result
    }

    async fn try_load(&self, client: &Client, force: bool) -> Result<(), Error> {
        let this = self.clone();
        let read = run_blocking(move || this.read()).await;
        let mut contents = read.map_err(|_| Error::new(Kind::Internal, "reading rule files stopped unexpectedly"))?;
        contents.excuse_absent_files(client).await?;
        let FileContents { groups, warnings, errors, is_unmatched, .. } = contents;
        if is_unmatched {
            return accept_unmatched(client, warnings.join("; ")).await;
        }
        let verdict = if errors.is_empty() { Ok(()) } else { Err(Error::new(Kind::Invalid, errors.join("\n"))) };
        if verdict.is_err() && (force || groups.is_empty()) {
            return verdict;
        }
        self.status.has_patterns.store(true, Ordering::SeqCst);
        let (count, mut files) = (groups.len(), SetFiles { node: self.me, digest: 0, groups });
        files.digest = xxh3_128(&files.encode());
        // Wait for the local replica to catch up, so that it has the digest of this node's last proposal.
        client.barrier().await?;
        for warning in warnings {
            tracing::warn!("rule file {warning}");
        }
        let previous_digest = client.state.read().files.get(&self.me).copied();
        let is_new = force || previous_digest.map_or(count > 0, |digest| digest != files.digest);
        if !is_new || (verdict.is_err() && has_file_groups(&client.state.read())) {
            return verdict;
        }
        if self.follows_scrapes {
            let checked = check_move(client, &self.tenant, |key| key.origin == GroupOrigin::File);
            checked.map_err(|reason| Error::new(Kind::Invalid, reason))?;
        }
        let _proposing = self.status.proposing.lock().await;
        let reply = match verdict.is_err() {
            true => client.propose(&SetFirstFiles::of(&files)).await?,
            false => client.propose(&files).await?,
        };
        if reply.is_ok() {
            tracing::info!(groups = count, "rule files loaded");
        }
        verdict.and(reply.map_err(|rejection| Error::new(Kind::Invalid, rejection.to_string())))
    }

    /// Whether this node has loaded files and has no `rule_files` any more.
    pub(super) fn are_removed(&self, client: &Client) -> bool {
        !self.status.has_patterns.load(Ordering::SeqCst) && client.state.read().files.contains_key(&self.me)
    }

    /// Tells the cluster if `rule_files` was removed.
    pub(crate) async fn release(&self, client: &Client) -> Result<(), Error> {
        let _proposing = self.status.proposing.lock().await;
        if !self.are_removed(client) {
            return Ok(());
        }
        let cluster = client.meta.views.current();
        let has_left = |node: &NodeId| node.0 < cluster.next_node && !cluster.nodes.contains_key(node);
        let nodes =
            client.state.read().files.keys().copied().filter(has_left).chain([self.me]).map(|node| node.0).collect();
        let reply = client.propose(&ReleaseFiles { nodes }).await?;
        match reply.map_err(|rejection| Error::new(Kind::Internal, rejection.to_string()))? {
            0 => tracing::info!("no node has rule_files any more, so their rules were removed"),
            nodes => tracing::warn!(nodes, "rule_files was removed, but its rules stay while other nodes have it"),
        }
        Ok(())
    }
}
