//! The alerts that a node holds in memory because it could not commit them.
//!
//! *Invariants:* an alert is released only once the local replica has it, so it never leaves the view in between. A
//! tenant takes at most half of the room that the others leave.
//!
//! *Not here:* when alerts are held and proposed (`intake`).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;

use crate::alertmanager::state::{Arrival, Changes, StateHandle, TenantState};
use metrolith_model::TenantId;
use metrolith_rules::alertmanager::alert::Alert;

/// The memory of all held alerts.
const MAX_BYTES: u64 = 256 << 20;

pub(super) struct Overlay {
    state: StateHandle,
    tenants: Mutex<BTreeMap<TenantId, TenantOverlay>>,
    count: Gauge,
}

#[derive(Default)]
struct TenantOverlay {
    held: TenantState,
    /// The replica's state from which `view` was built. Without a majority it does not change.
    base: Arc<TenantState>,
    view: Arc<TenantState>,
    /// When alerts were last added.
    now_ms: i64,
}

/// How many alerts were not held.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Refused {
    pub over_limit: u64,
    pub without_room: u64,
}

impl TenantOverlay {
    fn rebase(&mut self, base: Arc<TenantState>) {
        // An unknown tenant gets a new empty state each time.
        let is_empty = |state: &TenantState| *state == TenantState::default();
        if Arc::ptr_eq(&base, &self.base) || (is_empty(&base) && is_empty(&self.base)) {
            return;
        }
        let (mut view, arrival) =
            (TenantState::clone(&base), Arrival { now_ms: self.now_ms, version: 0, was_held: true });
        for held in self.held.alerts.values() {
            if let Some(alert) = arrival.merge(base.alert(held.fingerprint), Alert::clone(held)) {
                view.insert_alert(if alert == **held { Arc::clone(held) } else { Arc::new(alert) });
            }
        }
        (self.base, self.view) = (base, Arc::new(view));
    }
}

impl Overlay {
    pub(super) fn new(state: StateHandle, count: Gauge) -> Self {
        Self { state, tenants: Mutex::default(), count }
    }

    pub(super) fn tenants(&self) -> Vec<TenantId> {
        self.tenants.lock().keys().cloned().collect()
    }

    pub(super) fn held(&self, tenant: &TenantId) -> Vec<Arc<Alert>> {
        self.tenants.lock().get(tenant).map_or_else(Vec::new, |overlay| overlay.held.alerts.values().cloned().collect())
    }

    /// The replica's state with the held alerts, which have version 0.
    pub(super) fn view(&self, tenant: &TenantId) -> Arc<TenantState> {
        let mut tenants = self.tenants.lock();
        let base = self.state.tenant(tenant);
        let Some(overlay) = tenants.get_mut(tenant) else { return base };
        overlay.rebase(base);
        Arc::clone(&overlay.view)
    }

    /// `limits` are the tenant's, of alerts and of bytes. Without them, the alerts also pass a full overlay.
    pub(super) fn hold(&self, tenant: &TenantId, alerts: &[Alert], limits: Option<(u64, u64)>, now_ms: i64) -> Refused {
        let (mut tenants, mut changes, mut refused) = (self.tenants.lock(), Changes::default(), Refused::default());
        let others = tenants.iter().filter(|(other, _)| *other != tenant).map(|(_, overlay)| overlay.held.alerts_bytes);
        let room = limits.map_or(0, |_| (MAX_BYTES.saturating_sub(others.sum()) / 2).max(1));
        let (max_count, max_bytes) = limits.unwrap_or_default();
        let overlay = tenants.entry(tenant.clone()).or_default();
        overlay.now_ms = now_ms;
        overlay.rebase(self.state.tenant(tenant));
        let (view, arrival) = (Arc::make_mut(&mut overlay.view), Arrival { now_ms, version: 0, was_held: true });
        for update in alerts {
            let stored = view.alert(update.fingerprint);
            let Some(mut alert) = arrival.merge(stored, update.clone()) else { continue };
            let fits = view.has_room(stored, &alert, max_count, max_bytes);
            refused.over_limit += u64::from(!fits);
            match stored {
                Some(stored) if !fits || stored.has_texts_of(&alert) => alert = alert.with_texts_of(stored),
                None if !fits => continue,
                _ => {}
            }
            if !overlay.held.has_room(overlay.held.alert(alert.fingerprint), &alert, 0, room) {
                refused.without_room += 1;
                continue;
            }
            changes.of(tenant).alerts.insert(alert.fingerprint);
            let alert = Arc::new(alert);
            overlay.held.insert_alert(Arc::clone(&alert));
            view.insert_alert(alert);
        }
        self.finish(&mut tenants, &changes);
        refused
    }

    /// Drops those of `proposed` that were not posted again meanwhile.
    pub(super) fn release(&self, tenant: &TenantId, proposed: &[Arc<Alert>]) {
        let (mut tenants, mut changes) = (self.tenants.lock(), Changes::default());
        let Some(overlay) = tenants.get_mut(tenant) else { return };
        let view = Arc::make_mut(&mut overlay.view);
        for alert in proposed {
            if overlay.held.alerts.get(&alert.fingerprint).is_some_and(|held| Arc::ptr_eq(held, alert)) {
                overlay.held.remove_alert(alert.fingerprint);
                match overlay.base.alerts.get(&alert.fingerprint) {
                    Some(committed) => view.insert_alert(Arc::clone(committed)),
                    None => view.remove_alert(alert.fingerprint),
                }
                changes.of(tenant).alerts.insert(alert.fingerprint);
            }
        }
        self.finish(&mut tenants, &changes);
    }

    fn finish(&self, tenants: &mut BTreeMap<TenantId, TenantOverlay>, changes: &Changes) {
        tenants.retain(|_, overlay| !overlay.held.alerts.is_empty());
        self.count.set(tenants.values().map(|overlay| overlay.held.alerts.len() as i64).sum());
        self.state.publish(changes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alertmanager::state::tests::{Replica, alert, tenant};

    #[test]
    fn a_held_alert_is_seen_until_a_later_update_commits() {
        let mut replica = Replica::default();
        let overlay = Overlay::new(replica.state.clone(), Gauge::default());
        let seen =
            || overlay.view(&tenant()).alerts.values().map(|a| (a.ends_at / 1000, a.version)).collect::<Vec<_>>();
        let refused = overlay.hold(&tenant(), &[alert("a", 10, 300), alert("b", 10, 300)], Some((1, 0)), 10_000);
        assert_eq!((refused, seen()), (Refused { over_limit: 1, without_room: 0 }, vec![(300, 0)]));

        let proposed = overlay.held(&tenant());
        overlay.hold(&tenant(), &[alert("a", 20, 310)], Some((1, 0)), 20_000);
        replica.post(&proposed[0]);
        overlay.release(&tenant(), &proposed);
        assert_eq!(seen(), [(310, 0)], "it was posted again while it was proposed");

        replica.post(&alert("a", 30, 30));
        assert_eq!(seen(), [(30, 2)], "the majority has resolved it");
        overlay.release(&tenant(), &overlay.held(&tenant()));
        assert_eq!((overlay.tenants().len(), overlay.count.get()), (0, 0));
    }

    #[test]
    fn one_tenant_cannot_fill_the_overlay() {
        let overlay = Overlay::new(StateHandle::default(), Gauge::default());
        let large = Alert { generator_url: "x".repeat(1 << 20).into(), ..alert("a", 0, 300) };
        let alerts: Vec<Alert> = (0..300).map(|fingerprint| Alert { fingerprint, ..large.clone() }).collect();
        let held = |name| 300 - overlay.hold(&TenantId::new(name).unwrap(), &alerts, Some((0, 0)), 0).without_room;
        assert_eq!([held("a"), held("b")], [127, 64]);
    }
}
