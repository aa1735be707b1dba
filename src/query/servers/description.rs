//! What a server is, and which labels it adds to its series.
//!
//! Prometheus adds its external labels to remote read, but neither to queries nor to look-ups, and it evaluates only
//! equalities on them. So matchers are translated into those of the labels that it has stored.
//!
//! *Invariants:* a series shows its stored labels and the external ones that it lacks, without the replica labels.
//!
//! *Not here:* how long a description holds (`replicas`), `__tenant_id__` (`storage::federated`).

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::server::{Form, Server, failure, parse};
use crate::jobs::budget::QueryBudget;
use crate::lookups::external::outgoing;
use metrolith_config::syntax;
use metrolith_model::error::Error;
use metrolith_model::{Labels, METRIC_NAME, MatchOp, Matcher};

pub(super) const BUILD_INFO: &[&str] = &["status", "buildinfo"];

#[derive(Debug, Default)]
pub(super) struct Description {
    pub is_metrolith: bool,
    /// Whether it evaluates PromQL as this engine does. The ranges of Prometheus 2 include their start.
    pub is_compatible: bool,
    /// The external labels that are shown.
    pub external: Labels,
    /// Those that are not. A stored label of the same name has another value, and stays.
    hidden: Labels,
    /// When a Prometheus started, in Unix milliseconds; 0 if that is unknown.
    pub started_ms: i64,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct BuildInfo {
    /// Prometheus has none.
    application: String,
    version: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeInfo {
    start_time: String,
}

#[derive(Deserialize)]
struct ConfigText {
    yaml: String,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct ConfigFile {
    global: Global,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Global {
    external_labels: BTreeMap<String, String>,
}

impl Server {
    pub(super) async fn describe(&self, budget: &QueryBudget) -> Result<Description, Error> {
        let (build, runtime, config) = futures::join!(
            self.status::<BuildInfo>(BUILD_INFO, budget),
            self.status::<RuntimeInfo>(&["status", "runtimeinfo"], budget),
            self.status::<ConfigText>(&["status", "config"], budget)
        );
        let BuildInfo { application, version } = build?.unwrap_or_default();
        if application == "Metrolith" {
            // It is asked not to add any.
            return Ok(Description { is_metrolith: true, is_compatible: true, ..Description::default() });
        }
        if !application.is_empty() {
            return Ok(Description::default());
        }
        let advice = "status/config is refused, so its external labels are unknown: let this entry's login read it";
        let file: ConfigFile = syntax::parse(&config?.ok_or_else(|| failure(advice))?.yaml)
            .map_err(|e| failure(format!("status/config cannot be read: {e}")))?;
        let (hidden, shown): (Vec<_>, Vec<_>) =
            file.global.external_labels.into_iter().partition(|(name, _)| self.config.replica_labels.contains(name));
        let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        // It only orders the replicas, so a gateway need not pass it on.
        let started = runtime.ok().flatten().and_then(|info| info.start_time.parse::<jiff::Timestamp>().ok());
        Ok(Description {
            is_metrolith: false,
            is_compatible: major.is_some_and(|major| major >= 3),
            external: Labels::from_pairs(shown),
            hidden: Labels::from_pairs(hidden),
            started_ms: started.map_or(0, |time| time.as_millisecond()),
        })
    }

    /// `None` if the server does not offer the endpoint to this login.
    async fn status<T: DeserializeOwned>(&self, path: &[&str], budget: &QueryBudget) -> Result<Option<T>, Error> {
        match self.open(self.get(path, &Form::new())?).await? {
            Ok(download) => Ok(Some(parse(download, budget).await?.0.data)),
            Err((403, _)) => Ok(None),
            Err((_, text)) => Err(failure(format!("{}: {text}", path.join("/")))),
        }
    }
}

impl Description {
    /// The labels under which a series of the server appears, whether it came with the external labels or not.
    pub(super) fn shown(&self, labels: Labels) -> Labels {
        let labels = match self.hidden.is_empty() {
            true => labels,
            false => Labels::from_sorted(labels.iter().filter(|(name, value)| self.hidden.get(name) != *value)),
        };
        outgoing(labels, &self.external)
    }

    /// Selectors of stored labels that share no series, and together find those that `matchers` find among the shown
    /// ones. Each is valid in PromQL.
    pub(super) fn stored_selectors(&self, matchers: &[Matcher]) -> Vec<Vec<Matcher>> {
        let mut selectors = vec![Vec::new()];
        for matcher in matchers {
            let choices = self.stored_choices(matcher);
            let extended =
                |selector: &Vec<Matcher>| Vec::from_iter(choices.iter().map(|c| [&selector[..], c].concat()));
            selectors = selectors.iter().flat_map(extended).collect();
            // Otherwise each matcher on one label would double them.
            selectors.retain(|selector| !is_contradiction(selector));
        }
        for selector in selectors.iter_mut().filter(|selector| selector.iter().all(Matcher::matches_empty)) {
            selector.push(is_present(METRIC_NAME));
        }
        selectors
    }

    fn stored_choices(&self, matcher: &Matcher) -> Vec<Vec<Matcher>> {
        let (name, same) = (&*matcher.name, matcher.clone());
        let value = self.external.get(name);
        match (matcher.matches(value), matcher.matches_empty()) {
            (true, true) | (false, false) => vec![vec![same]],
            (false, true) => vec![vec![same, is_present(name)]],
            (true, false) if matcher.op == MatchOp::Equal => vec![vec![Matcher::one_of(name, ["", value])]],
            (true, false) => vec![vec![Matcher::equal(name, "")], vec![same]],
        }
    }
}

fn is_present(name: &str) -> Matcher {
    let mut matcher = Matcher::equal(name, "");
    matcher.op = MatchOp::NotEqual;
    matcher
}

/// Whether the selector wants a label both absent and present.
fn is_contradiction(selector: &[Matcher]) -> bool {
    let mut absent = selector.iter().filter(|m| m.op == MatchOp::Equal && m.value.is_empty());
    absent.any(|absent| selector.iter().any(|other| other.name == absent.name && !other.matches_empty()))
}

pub(super) fn selector_text(matchers: &[Matcher]) -> String {
    format!("{{{}}}", Vec::from_iter(matchers.iter().map(Matcher::to_string)).join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::matcher::all_match;

    #[test]
    fn stored_selectors_find_each_shown_series_once() {
        let (external, hidden) = (Labels::from_pairs([("dc", "eu")]), Labels::from_pairs([("replica", "a")]));
        let description = Description { external, hidden, ..Description::default() };
        let mut matchers = Vec::new();
        for name in ["dc", "replica", "job"] {
            for op in [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex] {
                matchers.extend(["", "eu", "us", "|us", "e.|us"].map(|value| Matcher::new(name, op, value).unwrap()));
            }
        }
        let series = |own| Labels::from_pairs([("__name__", "up"), ("dc", own), ("job", "eu"), ("replica", own)]);
        let stored = ["", "eu", "us"].map(series);
        assert_eq!(description.shown(stored[1].clone()), stored[1]);
        for pair in matchers.iter().flat_map(|a| matchers.iter().map(|b| [a.clone(), b.clone()])) {
            let selectors = description.stored_selectors(&pair);
            assert!(selectors.len() <= 2 && selectors.iter().all(|all| !all.iter().all(Matcher::matches_empty)));
            for labels in &stored {
                let found = selectors.iter().filter(|selector| all_match(selector, labels.canonical())).count();
                let is_wanted = all_match(&pair, description.shown(labels.clone()).canonical());
                assert_eq!(found, usize::from(is_wanted), "{pair:?} as {selectors:?} on {labels}");
            }
        }
    }
}
