//! The Kubernetes objects that supply no jobs or rules, and why.
//!
//! *Not here:* reading them (`operator`), the jobs of the others (`config::scrape::Jobs`).

use std::collections::BTreeSet;
use std::time::Duration;

use metrolith_env::problems::{Problem, kinds};
use metrolith_model::TenantId;

#[derive(Default, PartialEq)]
pub struct Supplied {
    pub rejections: BTreeSet<Rejection>,
    /// In effect for fewer namespaces than they ask for. The settings intend that, so it raises no alert.
    pub narrowed: BTreeSet<Rejection>,
}

/// An object, or all of a kind, that is not in effect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rejection {
    pub subject: String,
    pub reason: String,
    /// Who may see it. `None` stands for all tenants.
    pub tenant: Option<TenantId>,
}

impl Rejection {
    /// `hold` is `builtin_alerts_for`.
    pub(crate) fn problem(&self, hold: Duration) -> Problem {
        let Self { subject, reason, tenant } = self;
        let problem = Problem::new(&kinds::OBJECT_REJECTED, format!("Not in effect: {subject}.")).because(reason);
        match tenant {
            Some(tenant) => problem.of(tenant).labelled(&[("tenant", tenant.as_str()), ("object", subject)]),
            // An upgrade takes the API server away for minutes, in which the known objects stay in effect.
            None => problem.about(subject).fires_after(hold.max(Duration::from_mins(15))),
        }
    }
}

impl Supplied {
    pub(crate) fn warnings(&self, tenant: &TenantId) -> Vec<String> {
        let visible = self
            .rejections
            .iter()
            .chain(&self.narrowed)
            .filter(|rejection| rejection.tenant.as_ref().is_none_or(|own| own == tenant));
        visible.map(|Rejection { subject, reason, .. }| format!("{subject}: {reason}")).collect()
    }
}
