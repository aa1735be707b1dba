//! Tells a subscriber which parts of the state have changed, so that it need not scan them all.
//!
//! *Invariants:* a change is published after it is visible, so a subscriber that first takes the changes and then reads
//! the state misses nothing. A subscriber that falls far behind gets a reset.
//!
//! *Not here:* changes that only time brings, such as the end of a silence.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::data::GroupId;
use metrolith_model::TenantId;
use metrolith_rules::alertmanager::alert::Fingerprint;
use metrolith_rules::alertmanager::silence::SilenceId;

/// How many changes of one tenant wait for a subscriber.
const MAX_PENDING: usize = 1 << 18;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Changes {
    /// Anything may have changed.
    pub is_reset: bool,
    pub is_file_changed: bool,
    pub tenants: BTreeMap<TenantId, TenantChanges>,
}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct TenantChanges {
    /// Anything of this tenant may have changed, its configuration too.
    pub is_reset: bool,
    /// Alerts that were added or removed, or may have begun or ceased to fire. Omits a timely resend.
    pub alerts: BTreeSet<Fingerprint>,
    pub silences: BTreeSet<SilenceId>,
    pub groups: BTreeSet<GroupId>,
}

impl Changes {
    pub(super) fn reset() -> Self {
        Self { is_reset: true, ..Self::default() }
    }

    pub(crate) fn of(&mut self, tenant: &TenantId) -> &mut TenantChanges {
        self.tenants.entry(tenant.clone()).or_default()
    }

    fn add(&mut self, later: &Self) {
        self.is_reset |= later.is_reset;
        self.is_file_changed |= later.is_file_changed;
        for (tenant, later) in &later.tenants {
            let pending = self.of(tenant);
            pending.is_reset |= later.is_reset;
            pending.alerts.extend(&later.alerts);
            pending.silences.extend(&later.silences);
            pending.groups.extend(&later.groups);
            if pending.alerts.len() + pending.silences.len() + pending.groups.len() > MAX_PENDING {
                *pending = TenantChanges { is_reset: true, ..TenantChanges::default() };
            }
        }
    }
}

struct Inbox {
    pending: Mutex<Changes>,
    wake: Notify,
}

/// One subscription, which ends when it is dropped.
pub(crate) struct Feed(Arc<Inbox>);

impl Feed {
    /// The changes since the last call. The first call returns a reset.
    pub(crate) fn take(&self) -> Changes {
        std::mem::take(&mut self.0.pending.lock())
    }

    /// Waits until something has been published since this last returned.
    pub(crate) async fn changed(&self) {
        self.0.wake.notified().await;
    }
}

#[derive(Default)]
pub(super) struct Subscribers(Mutex<Vec<Arc<Inbox>>>);

impl Subscribers {
    pub(super) fn subscribe(&self) -> Feed {
        let inbox = Arc::new(Inbox { pending: Mutex::new(Changes::reset()), wake: Notify::new() });
        inbox.wake.notify_one();
        self.0.lock().push(Arc::clone(&inbox));
        Feed(inbox)
    }

    pub(super) fn publish(&self, changes: &Changes) {
        if *changes == Changes::default() {
            return;
        }
        let mut inboxes = self.0.lock();
        inboxes.retain(|inbox| Arc::strong_count(inbox) > 1);
        for inbox in inboxes.iter() {
            inbox.pending.lock().add(changes);
            inbox.wake.notify_one();
        }
    }
}
