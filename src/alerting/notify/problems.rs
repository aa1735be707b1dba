//! The problems that built-in alerts report.
//!
//! *Invariants:* no query, shard or bucket is needed. A tenant learns only of its own groups and Alertmanagers. The
//! operator learns the names of tenants, but not an Alertmanager's answer to them, which may quote their alerts.
//!
//! *Not here:* when a problem fires (`builtin`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::builtin::Problem;
use crate::alerting::alertmanager::service::IntegrationName;
use crate::alerting::replicated::definition::GroupKey;
use crate::alerting::replicated::state::RuleGroup;
use crate::config::Config;
use crate::model::{Labels, TenantId};
use crate::rules::alert::ALERT_NAME;

/// How long an evaluation may wait for the senders.
const SENDER_WAIT_MS: i64 = 60_000;
/// A rule must fail twice in a row, unless that takes longer than this.
const MAX_FAILURE_HOLD_MS: i64 = 10 * 60_000;
/// An outage skips slots once or twice. A slow group does so again and again.
const MIN_SKIPS: u32 = 3;
/// Skips belong together if they are at most this many evaluations apart.
const MAX_EVALUATIONS_BETWEEN_SKIPS: i64 = 5;
/// An absent problem is not resent, so its alert would expire if it were kept much longer.
const MAX_KEEP_FIRING: Duration = Duration::from_secs(120);
const MAX_DESCRIPTION_CHARS: usize = 1000;

/// The settings of built-in alerts.
pub(super) struct ProblemSettings {
    pub(super) is_enabled: bool,
    pub(super) hold: Duration,
    /// The tenant that receives the alerts about nodes.
    pub(super) operator: TenantId,
    node: String,
}

/// A tenant's alerts do not reach an Alertmanager.
pub(super) struct DeliveryFailure {
    pub tenant: TenantId,
    /// Empty if discovery finds none.
    pub url: String,
    pub error: String,
    /// Whether the Alertmanager's entry names the tenant.
    pub is_own: bool,
}

impl ProblemSettings {
    pub(super) fn of(config: &Config) -> Self {
        let operator = TenantId::new(&config.builtin_alerts_tenant).unwrap_or_else(|_| config.files_tenant());
        Self {
            is_enabled: config.builtin_alerts,
            hold: config.builtin_alerts_for,
            operator,
            node: config.node_name.clone(),
        }
    }

    /// How long a problem must be absent before its alert is resolved.
    pub(super) fn keep_firing(&self) -> Duration {
        if self.is_enabled { self.hold.min(MAX_KEEP_FIRING) } else { Duration::ZERO }
    }

    fn problem(&self, tenant: &TenantId, labels: &[(&str, &str)], summary: &str, description: &str) -> Problem {
        let description: String = description.chars().take(MAX_DESCRIPTION_CHARS).collect();
        Problem {
            key: (tenant.clone(), Labels::from_pairs(labels.iter().copied().chain([("severity", "critical")]))),
            annotations: [("summary".to_owned(), summary.to_owned()), ("description".to_owned(), description)].into(),
            hold: self.hold,
            is_mine: true,
        }
    }

    fn group_problem(&self, name: &str, key: &GroupKey, summary: &str, description: &str) -> Problem {
        let group = key.label();
        let labels = [(ALERT_NAME, name), ("tenant", key.tenant.as_str()), ("rule_group", group.as_str())];
        self.problem(&key.tenant, &labels, summary, description)
    }

    pub(super) fn rejected_files(&self, reason: &str) -> Problem {
        let labels = [(ALERT_NAME, "MetrolithRuleFilesRejected"), ("node", self.node.as_str())];
        self.problem(&self.operator, &labels, "Rule files were rejected. Correct them and reload.", reason)
    }

    pub(super) fn rejected_alertmanager_file(&self, reason: &str) -> Problem {
        let labels = [(ALERT_NAME, "MetrolithAlertmanagerConfigRejected"), ("node", self.node.as_str())];
        self.problem(&self.operator, &labels, "A node cannot use an Alertmanager configuration. Correct it.", reason)
    }

    pub(super) fn limited_job(&self, tenant: &TenantId, job: &str, limit: &str) -> Problem {
        let labels =
            [(ALERT_NAME, "MetrolithScrapeLimited"), ("node", &self.node), ("tenant", tenant.as_str()), ("job", job)];
        let description = format!(
            "The limit is {limit}. The page Targets has the details. A dropped series counts until it is idle."
        );
        self.problem(tenant, &labels, "Scraped samples are refused. Raise the limit, or drop series.", &description)
    }

    pub(super) fn failing_remote_write(&self, problems: &[String]) -> Option<Problem> {
        let labels = [(ALERT_NAME, "MetrolithRemoteWriteFailing"), ("node", self.node.as_str())];
        let summary = "Samples do not reach a destination of remote_write.";
        (!problems.is_empty()).then(|| self.problem(&self.operator, &labels, summary, &problems.join("; ")))
    }

    pub(super) fn failing_receiver(&self, name: &IntegrationName) -> Problem {
        self.receiver_problem("MetrolithReceiverFailing", name, "Notifications do not reach a receiver.")
    }

    pub(super) fn failing_template(&self, name: &IntegrationName) -> Problem {
        self.receiver_problem("MetrolithTemplateFailing", name, "A template fails, so a receiver gets default texts.")
    }

    fn receiver_problem(&self, alert: &str, name: &IntegrationName, summary: &str) -> Problem {
        let labels = [
            (ALERT_NAME, alert),
            ("node", self.node.as_str()),
            ("receiver", &*name.receiver),
            ("integration", name.integration.as_str()),
        ];
        let (to, advice) = (
            name.owner.as_ref().unwrap_or(&self.operator),
            "The node's log has the error, and so has the page of an affected alert.",
        );
        self.problem(to, &labels, summary, advice)
    }

    /// One problem per Alertmanager for the operator, and one for each tenant whose own Alertmanager it is.
    pub(super) fn undelivered(&self, failures: &[DeliveryFailure]) -> Vec<Problem> {
        let problem = |to: &TenantId, tenant: &str, url: &str, description: &str| {
            let (name, node) = ("MetrolithNotificationsFailing", self.node.as_str());
            let labels = [(ALERT_NAME, name), ("node", node), ("alertmanager", url), ("tenant", tenant)];
            self.problem(to, &labels, "Alerts do not reach an Alertmanager.", description)
        };
        let (mut problems, mut tenants) = (Vec::new(), BTreeMap::<&str, BTreeSet<&str>>::new());
        for DeliveryFailure { tenant, url, error, is_own } in failures {
            tenants.entry(url.as_str()).or_default().insert(tenant.as_str());
            if *is_own && *tenant != self.operator {
                problems.push(problem(tenant, tenant.as_str(), url, error));
            }
        }
        for (url, tenants) in tenants {
            let cause = if url.is_empty() { "Discovery finds no Alertmanager" } else { "The node's log has the error" };
            let description = format!("{cause}. Tenants: {}", Vec::from_iter(tenants).join(", "));
            problems.push(problem(&self.operator, "", url, &description));
        }
        problems
    }

    pub(super) fn failing_rules(&self, key: &GroupKey, group: &RuleGroup) -> Option<Problem> {
        let rules = group.definition.group.rules.iter().zip(&group.rules);
        let mut failed = rules.filter_map(|(rule, state)| Some((rule.name(), state.error.as_ref()?)));
        let (name, error) = failed.next()?;
        let description = format!("{} of {} rules fail. {name}: {error}", 1 + failed.count(), group.rules.len());
        let two_failures_ms = (group.definition.interval_ms * 3 / 2).min(MAX_FAILURE_HOLD_MS);
        let problem = self.group_problem("MetrolithRuleFailing", key, "Rules fail to evaluate.", &description);
        Some(Problem { hold: self.hold.max(Duration::from_millis(two_failures_ms.unsigned_abs())), ..problem })
    }
}

/// What this node has seen of a group's progress.
pub(super) struct GroupProgress {
    first_seen: i64,
    missed: u64,
    /// The length, start and end of the latest series of skips.
    skips: u32,
    first_skip: i64,
    last_skip: i64,
}

impl GroupProgress {
    /// Earlier skips count as one at `now`, so that an open alert survives a restart.
    pub(super) fn new(now: i64) -> Self {
        Self { first_seen: now, missed: 0, skips: 0, first_skip: now, last_skip: now }
    }

    /// Returns a problem if the group is not evaluated, or keeps skipping slots.
    pub(super) fn observe(
        &mut self,
        settings: &ProblemSettings,
        key: &GroupKey,
        group: &RuleGroup,
        now: i64,
    ) -> Option<Problem> {
        let (interval_ms, hold_ms) = (group.definition.interval_ms, settings.hold.as_millis() as i64);
        let duration_ms = || (group.rules.iter().map(|rule| rule.duration_us).sum::<u64>() / 1000) as i64;
        let max_pause_ms = || hold_ms.max(MAX_EVALUATIONS_BETWEEN_SKIPS * interval_ms.max(duration_ms()));
        if self.skips > 0 && now - self.last_skip > max_pause_ms() {
            self.skips = 0;
        }
        if group.missed > std::mem::replace(&mut self.missed, group.missed) {
            self.first_skip = if self.skips == 0 { now } else { self.first_skip };
            (self.skips, self.last_skip) = (self.skips.saturating_add(1), now);
        }
        let problem = |description: &str, hold: Duration| {
            let summary = "A rule group is behind, so its alerts are late.";
            Some(Problem { hold, ..settings.group_problem("MetrolithRuleGroupBehind", key, summary, description) })
        };
        let skipping = "The group skips evaluations. Split it or raise its interval.";
        if self.skips >= MIN_SKIPS && self.last_skip - self.first_skip >= hold_ms {
            return problem(skipping, Duration::ZERO);
        }
        // A group may also be ahead, of a clock that was set back.
        let age_ms = (now - group.position.map_or(self.first_seen, |position| position.slot)).abs();
        if age_ms > 2 * interval_ms + SENDER_WAIT_MS {
            return problem(&format!("The group has not been evaluated for {} s.", age_ms / 1000), settings.hold);
        }
        // A few skips keep an alert firing, but fire none.
        if self.skips > 0 { problem(skipping, Duration::MAX) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_group;
    use super::*;

    /// The hold time of a group's problem after a history of (time in seconds, last slot in seconds, missed slots).
    fn hold_after(history: &[(i64, i64, u64)]) -> Option<Duration> {
        let (settings, mut progress, mut hold) = (ProblemSettings::of(&Config::default()), GroupProgress::new(0), None);
        for (now, slot, missed) in history {
            let (key, mut group) = test_group::at_slot(slot * 1000);
            group.missed = *missed;
            hold = progress.observe(&settings, &key, &group, now * 1000).map(|problem| problem.hold);
        }
        hold
    }

    #[test]
    fn a_group_is_behind_if_it_is_stuck_or_keeps_skipping_slots() {
        assert_eq!(hold_after(&[(75, 0, 0)]), None, "it waits for the senders");
        assert_eq!(hold_after(&[(90, 0, 0)]), Some(Duration::from_secs(60)));
        assert_eq!(hold_after(&[(0, 0, 1), (30, 30, 2), (60, 60, 3)]), Some(Duration::ZERO));
        assert_eq!(hold_after(&[(0, 0, 1), (30, 30, 2), (60, 60, 3), (130, 130, 3)]), None);
        assert_eq!(hold_after(&[(0, 0, 50), (10, 10, 51), (65, 60, 51)]), Some(Duration::MAX), "one outage");
    }

    #[test]
    fn only_a_tenant_itself_sees_what_its_alertmanager_answered() {
        let failure = |tenant: &str, is_own| {
            let (url, error) = ("http://am".to_owned(), format!("secret of {tenant}"));
            DeliveryFailure { tenant: TenantId::new(tenant).unwrap(), url, error, is_own }
        };
        let problems = ProblemSettings::of(&Config::default()).undelivered(&[failure("a", true), failure("b", false)]);
        let told: Vec<_> = problems.iter().map(|p| (p.key.0.as_str(), p.annotations["description"].as_str())).collect();
        assert_eq!(told, [("a", "secret of a"), ("anonymous", "The node's log has the error. Tenants: a, b")]);
    }
}
