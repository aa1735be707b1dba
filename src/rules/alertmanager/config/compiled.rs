//! The top level of a configuration.
//!
//! *Not here:* routes and inhibition rules (`routing`), receivers (`receiver`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use super::receiver::{self, Receiver};
use super::routing;
use super::source::Source;
use crate::alertmanager::inhibit_rule::InhibitRule;
use crate::alertmanager::intervals::TimeIntervals;
use crate::alertmanager::route::Routes;
use crate::alertmanager::section::{self, Section, Trust};
use crate::alertmanager::template::Templates;
use metrolith_config::ignored::Place;
use metrolith_model::cold::CollectTree;

const DEFAULT_RESOLVE_TIMEOUT_MS: i64 = 300_000;

#[derive(Debug, metrolith_macros::SendSync)]
pub struct Config {
    /// How long an alert fires if its sender gives no end.
    pub resolve_timeout_ms: i64,
    pub routes: Routes,
    /// In the order of the file.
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
    pub trust: Trust,
}

impl Config {
    pub fn compile(source: &Source, trust: &Trust) -> Result<Self, String> {
        section::read(&source.text, trust, |top| Self::read(top, source))?
    }

    pub fn receiver(&self, name: &str) -> Option<&Receiver> {
        self.receivers_by_name.get(name).map(|&at| &self.receivers[at])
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
        let receivers = receiver::read_all(top, &global);
        let time_intervals = TimeIntervals::read(top);
        let routes = routing::read_routes(top, &receivers, &time_intervals);
        let inhibit_rules = top.sections("inhibit_rules").iter().map(routing::read_inhibit_rule).collect();
        let templates = Arc::new(Templates::parse(source.templates_in_use(top))?);
        top.check_templates(&|text| templates.check(text));
        let (redacted, warnings, trust) = (top.redacted(&ignored)?, top.warnings(), top.trust().clone());
        Ok(Self {
            resolve_timeout_ms,
            routes,
            receivers_by_name: receivers.iter().map(|receiver| receiver.name.clone()).zip(0..).collect_tree(),
            receivers,
            inhibit_rules,
            time_intervals,
            templates,
            redacted,
            warnings,
            files: top.files(),
            trust,
        })
    }
}
