//! Turns the register's problems into built-in alerts.
//!
//! *Invariants:* no query, shard or bucket is needed. A problem goes to its own tenant or to the operator, who does not
//! get a tenant's details. It fires at once if its alert is still open: after a short break, or after a restart.
//!
//! *Not here:* timing (`problems`); resolving, which happens to the orphan that a problem leaves (`queue`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::notification::{AlertKey, Annotations, Notification, RESEND_MS};
use super::tracker::FiredAlert;
use metrolith_config::Config;
use metrolith_env::problems::Entry;
use metrolith_env::problems::kinds::{Page, Route};
use metrolith_model::{Labels, TenantId};
use metrolith_rules::alert::ALERT_NAME;

/// An absent problem is not resent, so its alert would expire if it were kept much longer.
const MAX_KEEP_FIRING: Duration = Duration::from_secs(120);
const MAX_DESCRIPTION_CHARS: usize = 1000;

/// The tenant that receives an alert, and the alert's labels.
pub(super) type BuiltinKey = (TenantId, Labels);

pub(super) struct BuiltinSettings {
    pub is_enabled: bool,
    pub hold: Duration,
    pub operator: TenantId,
    node: String,
}

#[derive(Default)]
pub(super) struct BuiltinAlert {
    pub annotations: Annotations,
    is_due: bool,
    /// Whether this node sends the alert. The others follow it too, so that they can take over.
    pub is_mine: bool,
    fired_at: Option<i64>,
    queued_at: Option<i64>,
}

impl BuiltinSettings {
    pub(super) fn of(config: &Config) -> Self {
        let operator = TenantId::new(&config.builtin_alerts_tenant).unwrap_or_else(|_| config.files_tenant());
        let node = config.node_name.clone();
        Self { is_enabled: config.builtin_alerts, hold: config.builtin_alerts_for, operator, node }
    }

    /// How long a problem must be absent before its alert is resolved.
    pub(super) fn keep_firing(&self) -> Duration {
        if self.is_enabled { self.hold.min(MAX_KEEP_FIRING) } else { Duration::ZERO }
    }

    /// Only the time with a majority counts, so that the end of an outage fires nothing.
    pub(super) fn alerts(&self, entries: &[Entry], node_url: &str) -> BTreeMap<BuiltinKey, BuiltinAlert> {
        let mut alerts = BTreeMap::<_, BuiltinAlert>::new();
        for Entry { problem, age_in_contact, .. } in entries.iter().filter(|_| self.is_enabled) {
            let (kind, hold) = (problem.kind, problem.alert_hold.unwrap_or(self.hold));
            let (name, summary, route, hold) = match kind.page {
                Page::Never => continue,
                Page::Finding(least) => (kind.alert, &*problem.text, Route::Operator, hold.max(least)),
                Page::Each { alert, summary, route } => (alert, summary, route, hold),
            };
            let owner = problem.tenant.as_ref().unwrap_or(&self.operator);
            let to = if route == Route::Operator { &self.operator } else { owner };
            let node = if route == Route::Node { &self.node } else { &problem.node };
            let labels = problem.labels.iter().chain([(ALERT_NAME, name), ("node", node), ("severity", "critical")]);
            let alert = alerts.entry((to.clone(), Labels::from_pairs(labels))).or_default();
            (alert.is_due, alert.is_mine) = (alert.is_due || *age_in_contact >= hold, route == Route::Node);
            alert.annotations.insert("summary".to_owned(), summary.to_owned());
            alert.annotations.insert("runbook_url".to_owned(), kind.runbook_url(node_url));
            let description = alert.annotations.entry("description".to_owned()).or_default();
            let detail = if to == owner && !problem.detail.is_empty() { &problem.detail } else { kind.action };
            for part in [&problem.text, detail] {
                if part != summary && !description.contains(part) {
                    *description = format!("{description} {part}").trim().chars().take(MAX_DESCRIPTION_CHARS).collect();
                }
            }
        }
        alerts
    }
}

#[derive(Default)]
pub(super) struct BuiltinAlerts {
    pub alerts: BTreeMap<BuiltinKey, BuiltinAlert>,
    /// How long a problem must be absent before its alert is resolved.
    pub keep_firing: Duration,
}

impl BuiltinAlerts {
    /// Replaces the alerts, and returns those to send. `open_since` gives the start of an open alert.
    pub(super) fn update(
        &mut self,
        present: BTreeMap<BuiltinKey, BuiltinAlert>,
        now: i64,
        open_since: impl Fn(&BuiltinKey) -> Option<i64>,
    ) -> Vec<BuiltinKey> {
        let (before, mut due) = (std::mem::replace(&mut self.alerts, present), Vec::new());
        for (key, alert) in &mut self.alerts {
            let known = before.get(key);
            alert.fired_at = known.map_or_else(|| open_since(key), |old| old.fired_at).or(alert.is_due.then_some(now));
            alert.queued_at = known.and_then(|old| old.queued_at).filter(|at| alert.is_mine && now - at < RESEND_MS);
            if alert.is_mine && alert.fired_at.is_some() && alert.queued_at.is_none() {
                alert.queued_at = Some(now);
                due.push(key.clone());
            }
        }
        due
    }

    /// Those of a tenant's firing alerts that are `selected`.
    pub(super) fn firing(&self, tenant: &TenantId, selected: fn(&BuiltinAlert) -> bool) -> Vec<FiredAlert> {
        let of_tenant = self.alerts.range((tenant.clone(), Labels::empty())..).take_while(|(key, _)| key.0 == *tenant);
        let firing = of_tenant.filter(|(_, alert)| alert.fired_at.is_some() && selected(alert));
        let alert = |labels: Labels| FiredAlert { key: AlertKey::Builtin(labels.clone()), labels, is_firing: true };
        firing.map(|((_, labels), _)| alert(labels.clone())).collect()
    }

    pub(super) fn notification(&self, tenant: &TenantId, labels: &Labels, external_url: &str) -> Option<Notification> {
        let known = self.alerts.get(&(tenant.clone(), labels.clone()))?;
        let (key, link) = (AlertKey::Builtin(labels.clone()), format!("{external_url}/"));
        let annotations = known.annotations.clone();
        Some(Notification { annotations, ..Notification::new(key, labels.clone(), known.fired_at?, link) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::problems::kinds::{self, Kind};
    use metrolith_env::problems::{Problem, Register, Source};

    /// The minutes in which the alert of a finding is sent. Each mark of `history` is a minute: `x` with the finding,
    /// `o` with another node as the sender, `-` without a majority, and `.` without the finding.
    fn sent_in(kind: &'static Kind, history: &str, open_since: Option<i64>) -> Vec<usize> {
        let (settings, register) = (BuiltinSettings::of(&Config::default()), Register::default());
        let (mut alerts, mut sent) = (BuiltinAlerts::default(), Vec::new());
        for (second, mark) in history.chars().flat_map(|mark| [mark; 60]).enumerate() {
            register.replace(Source::Verdict, Vec::from_iter((mark != '.').then(|| Problem::new(kind, ""))));
            register.findings(|_| true);
            let mut present = settings.alerts(&register.tick(mark != '-'), "");
            present.values_mut().for_each(|alert| alert.is_mine = mark == 'x');
            sent.extend(alerts.update(present, second as i64 * 1000, |_| open_since).iter().map(|_| second / 60));
        }
        sent
    }

    #[test]
    fn only_a_lasting_finding_pages() {
        assert_eq!(sent_in(&kinds::DISK_HUNG, "x.x.xxx.", None), [5, 6]);
        assert_eq!(sent_in(&kinds::DISK_HUNG, "oox", None), [2], "a failover");
        assert_eq!(sent_in(&kinds::DISK_HUNG, "x", Some(0)), [0], "a restart");
        assert_eq!(sent_in(&kinds::MAJORITY_LOST, "---x.", None), [0; 0], "the end of an outage");
        assert_eq!(sent_in(&kinds::BUCKET_UNAVAILABLE, &format!("xxxxx.{}", "x".repeat(16)), None), [21]);
        let reboot_and_death = ["x".repeat(20), "x".repeat(31)].join(".");
        assert_eq!(sent_in(&kinds::NODE_UNREACHABLE, &reboot_and_death, None), [51]);
    }

    #[test]
    fn the_findings_of_an_upgrade_a_drain_or_a_laptop_page_nobody() {
        use kinds::*;
        for kind in [&REPLICAS_MISSING, &RELEASES_DIFFER, &SETTINGS_DIFFER, &DISK_LOW, &CLOCK_WRONG] {
            assert_eq!(sent_in(kind, &"x".repeat(60), None), [0; 0], "{}", kind.name);
        }
    }

    #[test]
    fn only_its_tenant_gets_the_details_of_a_problem() {
        let (register, tenant) = (Register::default(), TenantId::new("a").unwrap());
        for kind in [&kinds::RULE_FAILING, &kinds::OBJECT_REJECTED, &kinds::TABLE_UNREADABLE] {
            register.report(Problem::new(kind, "Wrong.").of(&tenant).because("secret"), Duration::MAX);
        }
        let alerts = BuiltinSettings::of(&Config::default()).alerts(&register.tick(true), "http://n1");
        let link = &alerts.values().next().unwrap().annotations["runbook_url"];
        assert_eq!(link, "http://n1/runbook#metrolithruleevaluationsfail");
        let told = alerts.iter().map(|((to, labels), alert)| {
            (to.as_str(), labels.get(ALERT_NAME), alert.annotations["description"].contains("secret"))
        });
        let expected = [("a", "MetrolithRuleFailing", true), ("anonymous", "MetrolithObjectsRejected", false)];
        assert_eq!(Vec::from_iter(told), expected);
    }
}
