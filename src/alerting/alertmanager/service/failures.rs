//! The integrations whose last request from this node has failed.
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

/// Each with the time at which it lapses.
#[derive(Default)]
pub(crate) struct Failures(Mutex<BTreeMap<IntegrationName, i64>>);

impl Failures {
    /// `None` records a success.
    pub(crate) fn record(&self, name: IntegrationName, failing_until_ms: Option<i64>) {
        match failing_until_ms {
            Some(until_ms) => self.0.lock().insert(name, until_ms),
            None => self.0.lock().remove(&name),
        };
    }

    pub(crate) fn current(&self, now_ms: i64) -> Vec<IntegrationName> {
        let mut failures = self.0.lock();
        failures.retain(|_, until_ms| *until_ms > now_ms);
        failures.keys().cloned().collect()
    }
}
