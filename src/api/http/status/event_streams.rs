//! Counts the open event streams, and lets those of one tenant share the work of computing versions.
//!
//! *Invariants:* a tenant is known only while it has a stream, and cannot take all of the node's streams.
//!
//! *Not here:* topics and their versions (`events`).

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::http::reply::{ApiError, ErrorType};
use metrolith_model::TenantId;

const MAX_STREAMS: usize = 1000;
const MAX_STREAMS_PER_TENANT: usize = 200;

/// The open streams of a node. Each holds one reference to its tenant's [`SharedVersions`].
#[derive(Default)]
pub struct EventStreams(Mutex<HashMap<TenantId, Weak<SharedVersions>>>);

/// By topic, the last computed version and its time on the monotonic clock.
#[derive(Default)]
pub(super) struct SharedVersions(Mutex<HashMap<&'static str, (u64, Duration)>>);

impl EventStreams {
    /// Admits a stream, which counts as open until the result is dropped.
    pub(super) fn open(&self, tenant: &TenantId) -> Result<Arc<SharedVersions>, ApiError> {
        let too_many = |whose: &str, limit: usize| {
            let message = format!("{whose} already has {limit} event streams: poll, or try again later");
            Err(ApiError::new(ErrorType::TooManyRequests, message))
        };
        let mut tenants = self.0.lock();
        tenants.retain(|_, versions| versions.strong_count() > 0);
        if tenants.values().map(Weak::strong_count).sum::<usize>() >= MAX_STREAMS {
            return too_many("this node", MAX_STREAMS);
        }
        let shared = tenants.entry(tenant.clone()).or_default();
        if shared.strong_count() >= MAX_STREAMS_PER_TENANT {
            return too_many("this tenant", MAX_STREAMS_PER_TENANT);
        }
        let versions = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&versions);
        Ok(versions)
    }
}

impl SharedVersions {
    /// Returns the version of `topic`, and computes it only if the last one is `max_age` old.
    pub(super) fn get(
        &self,
        topic: &'static str,
        now: Duration,
        max_age: Duration,
        compute: impl FnOnce() -> u64,
    ) -> u64 {
        let mut versions = self.0.lock();
        let fresh = versions.get(topic).copied().filter(|(_, at)| now.saturating_sub(*at) < max_age);
        let (version, at) = fresh.unwrap_or_else(|| (compute(), now));
        versions.insert(topic, (version, at));
        version
    }
}
