//! The Kubernetes objects that supply no jobs or rules, and why.
//!
//! *Not here:* reading them (`operator`), the jobs of the others (`config::scrape::Jobs`).

use std::collections::BTreeSet;

use crate::model::TenantId;

#[derive(Default, PartialEq)]
pub(crate) struct Supplied {
    pub rejections: BTreeSet<Rejection>,
}

/// An object, or all of a kind, that is not in effect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rejection {
    pub subject: String,
    pub reason: String,
    /// Who may see it. `None` stands for all tenants.
    pub tenant: Option<TenantId>,
}

impl Supplied {
    pub(crate) fn subjects(&self) -> Vec<&str> {
        self.rejections.iter().map(|rejection| rejection.subject.as_str()).collect()
    }

    pub(super) fn warnings(&self, tenant: &TenantId) -> Vec<String> {
        let visible =
            self.rejections.iter().filter(|rejection| rejection.tenant.as_ref().is_none_or(|own| own == tenant));
        visible.map(|Rejection { subject, reason, .. }| format!("{subject}: {reason}")).collect()
    }
}
