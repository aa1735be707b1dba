//! The jobs that come from Kubernetes objects instead of a file.
//!
//! *Not here:* making them (`operator`).

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::config::scrape::ScrapeConfig;
use crate::model::TenantId;

#[derive(Default, PartialEq)]
pub(crate) struct Supplied {
    pub jobs: Vec<Arc<ScrapeConfig>>,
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
