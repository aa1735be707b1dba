//! The integrations for which a group's last notification from this node has failed.
//!
//! *Invariants:* a failure lapses unless it is repeated, because its group or its receiver may be gone.
//!
//! *Not here:* the built-in alert about them (`alerting::notify`).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::model::TenantId;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IntegrationName {
    /// The tenant whose own configuration has it. The file has no owner.
    pub owner: Option<TenantId>,
    pub receiver: Arc<str>,
    pub integration: String,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Failure {
    pub integration: IntegrationName,
    pub tenant: TenantId,
    /// `None` if it says nothing about the message, so that the success of any group ends it.
    pub group: Option<u64>,
}

/// Each with the time at which it lapses.
#[derive(Default)]
pub(crate) struct Failures(Mutex<BTreeMap<Failure, i64>>);

impl Failures {
    /// `None` records a success.
    pub(crate) fn record(&self, failure: Failure, failing_until_ms: Option<i64>) {
        let mut failures = self.0.lock();
        if let Some(until_ms) = failing_until_ms {
            failures.insert(failure, until_ms);
        } else {
            failures.remove(&failure);
            failures.remove(&Failure { group: None, ..failure });
        }
    }

    pub(crate) fn forget(&self, tenant: &TenantId) {
        self.0.lock().retain(|failure, _| failure.tenant != *tenant);
    }

    pub(crate) fn current(&self, now_ms: i64) -> Vec<IntegrationName> {
        let mut failures = self.0.lock();
        failures.retain(|_, until_ms| *until_ms > now_ms);
        let mut names = Vec::from_iter(failures.keys().map(|failure| &failure.integration));
        names.dedup();
        names.into_iter().cloned().collect()
    }
}
