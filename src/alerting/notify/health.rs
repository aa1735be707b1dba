//! The problems of rules and notifications, for the judgement of health.
//!
//! *Invariants:* the criteria are those of the built-in alerts (`problems`), but they apply without an Alertmanager too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::context::NotifyContext;
use super::problems::{DeliveryFailure, GroupProgress, ProblemSettings};
use crate::alerting::alertmanager::service::IntegrationName;
use crate::alerting::replicated::definition::GroupKey;
use crate::config::Config;

/// The names of rule groups, with their tenants.
#[derive(Default)]
pub(crate) struct TroubledGroups {
    pub failing: Vec<String>,
    pub behind: Vec<String>,
}

/// Follows the progress of all rule groups.
pub(crate) struct RuleWatch {
    settings: ProblemSettings,
    progress: BTreeMap<GroupKey, GroupProgress>,
}

impl RuleWatch {
    /// A group is behind once it has kept skipping slots for `hold`.
    pub(crate) fn new(config: &Config, hold: Duration) -> Self {
        let mut settings = ProblemSettings::of(config);
        settings.hold = hold;
        Self { settings, progress: BTreeMap::new() }
    }

    pub(super) fn observe(&mut self, context: &NotifyContext) -> TroubledGroups {
        let mut troubled = TroubledGroups::default();
        // Without a pulse, this node's copy of the groups may be outdated.
        if !context.liveness.has_recent_pulse() {
            return troubled;
        }
        let (state, now) = (context.client.state.read(), context.clock.now_ms());
        self.progress.retain(|key, _| state.groups.contains_key(key));
        for (key, group) in state.groups.iter() {
            let name = || format!("{} (tenant {})", key.label(), key.tenant);
            let progress = self.progress.entry(key.clone()).or_insert_with(|| GroupProgress::new(now));
            let delay = progress.observe(&self.settings, key, group, now);
            troubled.behind.extend(delay.is_some_and(|problem| problem.hold < Duration::MAX).then(name));
            troubled.failing.extend(group.rules.iter().any(|rule| rule.error.is_some()).then(name));
        }
        troubled
    }
}

/// Names each Alertmanager and integration once.
pub(super) fn destination_names(alertmanagers: &[DeliveryFailure], integrations: &[IntegrationName]) -> Vec<String> {
    let alertmanagers = alertmanagers.iter().map(|failure| match failure.url.as_str() {
        "" => "any Alertmanager (discovery finds none)".to_owned(),
        url => url.to_owned(),
    });
    let integrations = integrations.iter().map(|name| {
        let owner = name.owner.as_ref().map_or_else(String::new, |tenant| format!(" (tenant {tenant})"));
        format!("{} of receiver {}{owner}", name.integration, name.receiver)
    });
    Vec::from_iter(alertmanagers.chain(integrations).collect::<BTreeSet<_>>())
}
