//! Recent problems of tenants' writes, for the log and for findings.
//!
//! *Invariants:* a problem that goes on is logged once.
//!
//! *Not here:* the findings (`health::local`).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::model::TenantId;

/// Longer than the interval of any sender.
const LIFETIME: Duration = Duration::from_secs(300);
const MAX_NOTICES: usize = 100;

/// By tenant and subject, the text and the monotonic time of the last occurrence.
#[derive(Default)]
pub(crate) struct Notices(Mutex<BTreeMap<(TenantId, String), (String, Duration)>>);

impl Notices {
    pub(super) fn note(&self, tenant: &TenantId, subject: &str, text: &str, now: Duration) {
        let (mut all, key) = (self.0.lock(), (tenant.clone(), subject.to_owned()));
        if (all.len() < MAX_NOTICES || all.contains_key(&key)) && all.insert(key, (text.to_owned(), now)).is_none() {
            tracing::warn!(%tenant, problem = text, "pushed or scraped series are not stored as they were sent");
        }
    }

    pub(crate) fn current(&self, now: Duration) -> Vec<String> {
        let mut all = self.0.lock();
        all.retain(|_, (_, at)| now.saturating_sub(*at) < LIFETIME);
        all.iter().map(|((tenant, _), (text, _))| format!("{text} (tenant {tenant})")).collect()
    }
}
