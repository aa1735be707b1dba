//! Forgets alerts and silences some time after they have ended.
//!
//! *Invariants:* within `alertmanager.retention`, an alert stays while a receiver may still have to hear that it is
//! resolved. Every node looks for itself; replicas check again, so an alert that has fired meanwhile stays.
//!
//! *Not here:* removing groups (`dispatch`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::handle::{Service, compute};
use super::majority::{BACKGROUND_WAIT, unexpected};
use crate::alertmanager::messages::Forget;
use crate::alertmanager::state::{TenantState, is_near};
use metrolith_model::TenantId;
use metrolith_model::error::Error;
use metrolith_rules::alertmanager::alert::Fingerprint;

const INTERVAL: Duration = Duration::from_secs(30);
/// Longer than the 15 minutes for which Prometheus repeats a resolution.
const RESOLVED_RETENTION_MS: i64 = 30 * 60_000;
/// Near a limit, a storm that has ended must not keep new alerts out.
const CROWDED_RETENTION_MS: i64 = 60_000;
/// How many alerts or silences one entry removes.
const ENTRY_ITEMS: usize = 4096;

#[derive(Clone, Copy)]
struct Retention {
    resolved_ms: i64,
    /// For silences, and for alerts whose resolution is not sent.
    max_ms: i64,
}

impl Service {
    /// Also keeps the gauges current, and drops what this node remembers of tenants that are gone.
    pub(super) async fn expire(&self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let tenants = self.tenants();
            self.metrics.retain(&tenants);
            self.compiled.retain(|tenant| self.state().tenant(tenant).is_configured());
            self.rates.forget_idle(self.client().meta.clock.monotonic());
            for tenant in tenants {
                if let Err(error) = self.expire_tenant(tenant.clone()).await {
                    tracing::debug!(%tenant, %error, "cannot forget old alerts and silences yet");
                }
            }
        }
    }

    async fn expire_tenant(&self, tenant: TenantId) -> Result<(), Error> {
        self.metrics.record_config(&tenant, matches!(self.config(&tenant).await, Ok(Some(_))));
        let (state, now, metrics) = (self.view(&tenant), self.now_ms(), self.metrics.clone());
        let max_ms = i64::try_from(self.settings.alertmanager.retention.as_millis()).unwrap_or(i64::MAX);
        let (limits, (max_count, max_bytes)) = (self.settings.limits_of(&tenant), self.limits(&tenant));
        let is_crowded = state.is_crowded(max_count, max_bytes)
            || is_near(state.groups.len() as u64, limits.alertmanager_max_dispatcher_aggregation_groups);
        let retention =
            Retention { resolved_ms: if is_crowded { CROWDED_RETENTION_MS } else { RESOLVED_RETENTION_MS }, max_ms };
        let scan = {
            let tenant = tenant.clone();
            move || {
                metrics.record_state(&tenant, &state, now);
                !commands(&tenant, &state, now, retention).is_empty()
            }
        };
        if !compute("counting alerts", scan).await? || !self.has_majority() {
            return Ok(());
        }
        // A replica that is behind does not know all that was notified.
        self.majority.catch_up(BACKGROUND_WAIT).await?;
        let state = self.state().tenant(&tenant);
        for command in compute("finding old alerts", move || commands(&tenant, &state, now, retention)).await? {
            self.majority.propose(&command, BACKGROUND_WAIT).await?.map_err(unexpected)?;
        }
        Ok(())
    }
}

fn commands(tenant: &TenantId, state: &TenantState, now: i64, retention: Retention) -> Vec<Forget> {
    let empty = Forget {
        tenant: tenant.as_str().into(),
        alert_retention_ms: retention.resolved_ms,
        silence_retention_ms: retention.max_ms,
        ..Forget::default()
    };
    let alerts = old_alerts(state, now, retention);
    let silences = state.silences.values().filter(|silence| now.saturating_sub(silence.ends_at) >= retention.max_ms);
    let silences: Vec<Vec<u8>> = silences.map(|silence| silence.id.as_bytes().into()).collect();
    let alerts = alerts.chunks(ENTRY_ITEMS).map(|alerts| Forget { alerts: alerts.into(), ..empty.clone() });
    alerts.chain(silences.chunks(ENTRY_ITEMS).map(|ids| Forget { silences: ids.into(), ..empty.clone() })).collect()
}

fn old_alerts(state: &TenantState, now: i64, retention: Retention) -> Vec<Fingerprint> {
    let age = |ended_at| now.saturating_sub(ended_at);
    let alerts = state.alerts.values().map(|alert| (alert.fingerprint, alert.known_end()));
    let mut old: BTreeMap<Fingerprint, i64> = alerts.filter(|(_, end)| age(*end) >= retention.resolved_ms).collect();
    if old.is_empty() {
        return Vec::new();
    }
    // A flush that is still being retried may yet report any alert that fired at its tick.
    let mut unfinished_since = i64::MAX;
    for group in state.groups.values() {
        let flush = group.flush.unwrap_or_default();
        if flush.sender.is_some() {
            unfinished_since = unfinished_since.min(flush.tick_ms);
        }
        for log in &group.integrations {
            let sent_ms = log.notified.as_ref().map_or(0, |sent| sent.at_ms);
            // A node without a majority may have sent it as firing after its end.
            let is_open = |&end: &i64| flush.settled_ms < end.max(sent_ms) && age(end) < retention.max_ms;
            for fingerprint in log.notified.iter().flat_map(|sent| &sent.firing).chain(&log.unconfirmed) {
                if old.get(fingerprint).is_some_and(is_open) {
                    old.remove(fingerprint);
                }
            }
        }
    }
    old.retain(|_, end| *end <= unfinished_since || age(*end) >= retention.max_ms);
    old.into_keys().collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::alertmanager::messages::{Flush, Group, Integration, Notified};
    use crate::alertmanager::state::tests::alert;

    #[test]
    fn an_alert_stays_until_its_resolution_is_sent() {
        let retention = Retention { resolved_ms: RESOLVED_RETENTION_MS, max_ms: 1000 * 60_000 };
        let resolved = Arc::new(alert("a", 600, 60));
        let (settled, sending) =
            (Flush { settled_ms: 700_000, ..Flush::default() }, Flush { sender: Some(1), ..Flush::default() });
        for (what, was_notified, flush, minutes, stays) in [
            ("resolved with an earlier end", false, settled, 39, true),
            ("nobody knows it", false, Flush::default(), 40, false),
            ("the receiver is down", true, Flush::default(), 600, true),
            ("it resolved while muted", true, settled, 40, false),
            ("it may still be sent as firing", false, sending, 600, true),
            ("the retention has passed", true, sending, 1010, false),
        ] {
            let firing = Vec::from_iter(was_notified.then_some(resolved.fingerprint));
            let notified = Some(Notified { firing, ..Notified::default() });
            let integrations = vec![Integration { notified, ..Integration::default() }];
            let mut state = TenantState::default();
            state.insert_alert(Arc::clone(&resolved));
            state.groups.insert(1, Arc::new(Group { flush: Some(flush), integrations, ..Group::default() }));
            assert_eq!(old_alerts(&state, minutes * 60_000, retention).is_empty(), stays, "{what}");
        }
    }
}
