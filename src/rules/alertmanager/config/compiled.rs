//! The top level of a configuration.
//!
//! *Not here:* routes and inhibition rules (`routing`), receivers (`receiver`), AlertmanagerConfigs (`objects`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use serde_json::Value;

use super::receiver::{self, Receiver};
use super::routing;
use super::source::Source;
use crate::alertmanager::inhibit_rule::InhibitRule;
use crate::alertmanager::intervals::TimeIntervals;
use crate::alertmanager::receivers::Globals;
use crate::alertmanager::route::{Route, Routes};
use crate::alertmanager::section::{self, Section, Trust};
use crate::alertmanager::template::Templates;
use metrolith_config::ignored::Place;
use metrolith_config::yaml::to_yaml;
use metrolith_model::cold::CollectTree;

const DEFAULT_RESOLVE_TIMEOUT_MS: i64 = 300_000;

#[derive(Debug, metrolith_macros::SendSync)]
pub struct Config {
    /// How long an alert fires if its sender gives no end.
    pub resolve_timeout_ms: i64,
    pub routes: Routes,
    /// In the order of the file, then those of objects.
    pub receivers: Vec<Receiver>,
    receivers_by_name: BTreeMap<String, usize>,
    pub inhibit_rules: Vec<InhibitRule>,
    pub time_intervals: TimeIntervals,
    pub templates: Arc<Templates>,
    /// The configuration as YAML, with `<secret>` for each secret.
    pub redacted: String,
    pub warnings: Vec<String>,
    /// The secrets and certificates that are read for a notification.
    pub files: Vec<PathBuf>,
    /// The objects that were left out, by name, and why.
    pub rejected: BTreeMap<String, String>,
}

/// A configuration to which objects can still be added.
pub(super) struct Draft {
    pub parts: Parts,
    pub globals: Globals,
    /// The trees of the objects, whose routes come before those of `parts`.
    pub branches: Vec<Vec<Route>>,
    pub redacted: Value,
    resolve_timeout_ms: i64,
    templates: Arc<Templates>,
    warnings: Vec<String>,
    files: Vec<PathBuf>,
}

/// What both a file and an object define.
pub(super) struct Parts {
    pub receivers: Vec<Receiver>,
    pub time_intervals: TimeIntervals,
    /// In preorder.
    pub routes: Vec<Route>,
    pub inhibit_rules: Vec<InhibitRule>,
}

impl Config {
    pub fn compile(source: &Source, trust: &Trust) -> Result<Self, String> {
        Draft::compile(source, trust)?.finish(BTreeMap::new())
    }

    pub fn receiver(&self, name: &str) -> Option<&Receiver> {
        self.receivers_by_name.get(name).map(|&at| &self.receivers[at])
    }
}

impl Draft {
    pub(super) fn compile(source: &Source, trust: &Trust) -> Result<Self, String> {
        section::read(&source.text, trust, |top| Self::read(top, source))?
    }

    fn read(top: &Section<'_>, source: &Source) -> Result<Self, String> {
        if top.keys().next().is_none() {
            return Err("no route provided in config".into());
        }
        let ignored = Vec::from_iter(Place::Alertmanager.names());
        for key in ignored.iter().filter(|key| top.has(key)) {
            Place::Alertmanager.warning(key).inspect(|warning| top.warn(key, warning));
        }
        let global = top.section_or_empty("global");
        let resolve_timeout_ms = global.duration_ms("resolve_timeout").unwrap_or(DEFAULT_RESOLVE_TIMEOUT_MS);
        let globals = Globals::read(&global);
        let parts = Parts::read(top, &globals, None);
        let templates = Arc::new(Templates::parse(source.templates_in_use(top))?);
        top.check_templates(&|text| templates.check(text));
        Ok(Self {
            parts,
            globals,
            branches: Vec::new(),
            redacted: top.redacted(&ignored)?,
            resolve_timeout_ms,
            templates,
            warnings: top.warnings(),
            files: top.files(),
        })
    }

    pub(super) fn finish(mut self, rejected: BTreeMap<String, String>) -> Result<Config, String> {
        let Parts { receivers, time_intervals, routes, inhibit_rules } = self.parts;
        self.branches.push(routes);
        Ok(Config {
            resolve_timeout_ms: self.resolve_timeout_ms,
            routes: Routes::new(self.branches),
            receivers_by_name: receivers.iter().map(|receiver| receiver.name.clone()).zip(0..).collect_tree(),
            receivers,
            inhibit_rules,
            time_intervals,
            templates: self.templates,
            redacted: to_yaml(&self.redacted).map_err(|error| error.to_string())?,
            warnings: self.warnings,
            files: self.files,
            rejected,
        })
    }
}

impl Parts {
    /// With a `root`, the key `route` is a child of it.
    pub(super) fn read(top: &Section<'_>, globals: &Globals, root: Option<&Route>) -> Self {
        let receivers = receiver::read_all(top, globals);
        let time_intervals = TimeIntervals::read(top);
        let routes = match root {
            Some(root) => routing::read_branch(top, root, &receivers, &time_intervals),
            None => routing::read_routes(top, &receivers, &time_intervals),
        };
        let inhibit_rules = top.sections("inhibit_rules").iter().map(routing::read_inhibit_rule).collect();
        Self { receivers, time_intervals, routes, inhibit_rules }
    }
}
