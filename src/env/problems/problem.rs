//! One thing that is wrong.

use std::time::Duration;

use super::kinds::{self, Kind};
use metrolith_formats::proto::v1::HealthFinding;
use metrolith_model::{Labels, TenantId};

/// Longer than an election or a quick restart.
pub const DEFAULT_HOLD: Duration = Duration::from_secs(10);
/// While nothing is lost, a problem pages after this multiple of `builtin_alerts_for`, as in Prometheus' mixin.
pub const MAINTENANCE_FACTOR: u32 = 15;
const MAX_LISTED_NAMES: usize = 5;
const MAX_TEXT_CHARS: usize = 600;

#[derive(Debug, Clone)]
pub struct Problem {
    pub kind: &'static Kind,
    /// `None` if the problem is the operator's.
    pub tenant: Option<TenantId>,
    /// Of the built-in alert. Problems with the same labels share an alert.
    pub labels: Labels,
    /// Empty for the whole cluster.
    pub node: String,
    /// Tells apart the problems that agree in all of the above.
    pub subject: String,
    /// A sentence of the finding. It quotes no file and no answer to a tenant, which may hold secrets.
    pub text: String,
    /// Only the log and `tenant` see it.
    pub detail: String,
    /// How long the problem must last to become a finding.
    pub hold: Duration,
    /// How long it must last to fire its alert, if not `builtin_alerts_for`.
    pub alert_hold: Option<Duration>,
}

impl Problem {
    pub fn new(kind: &'static Kind, text: impl AsRef<str>) -> Self {
        let (tenant, node, subject, detail, alert_hold) = Default::default();
        let text = text.as_ref().chars().take(MAX_TEXT_CHARS).collect();
        Self { kind, tenant, labels: Labels::empty(), node, subject, text, detail, hold: DEFAULT_HOLD, alert_hold }
    }

    /// `None` for a kind that only a newer release knows.
    pub fn of_finding(finding: &HealthFinding) -> Option<Self> {
        let problem = Self::new(kinds::ALL.iter().find(|kind| kind.name == finding.kind)?, "").on(&finding.node);
        Some(Self { text: finding.summary.clone(), hold: Duration::ZERO, ..problem })
    }

    pub fn of(self, tenant: &TenantId) -> Self {
        Self { tenant: Some(tenant.clone()), ..self }
    }

    pub fn labelled(self, labels: &[(&str, &str)]) -> Self {
        Self { labels: Labels::from_pairs(labels.iter().copied()), ..self }
    }

    pub fn on(self, node: &str) -> Self {
        Self { node: node.to_owned(), ..self }
    }

    pub fn about(self, subject: impl ToString) -> Self {
        Self { subject: subject.to_string(), ..self }
    }

    pub fn because(self, detail: impl ToString) -> Self {
        Self { detail: detail.to_string(), ..self }
    }

    pub fn after(self, hold: Duration) -> Self {
        Self { hold, ..self }
    }

    pub fn fires_after(self, hold: Duration) -> Self {
        Self { alert_hold: Some(hold), ..self }
    }
}

/// `a, b, c, d, e and 3 more`.
pub fn list(names: impl IntoIterator<Item = impl ToString>) -> String {
    let mut names = names.into_iter();
    let listed: Vec<String> = names.by_ref().take(MAX_LISTED_NAMES).map(|name| name.to_string()).collect();
    match names.count() {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}
