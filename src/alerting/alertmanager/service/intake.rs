//! Takes posted alerts: commits them, or holds them while the node is cut off and commits them afterwards.
//!
//! *Invariants:* entries are small and few are under way, so that rules and pulses wait little. An alert whose texts the
//! replica has is proposed without them.
//!
//! *Not here:* merging and limits (`state`), the held alerts (`overlay`).

use std::borrow::Borrow;
use std::time::Duration;

use prost::Message;

use super::handle::{MAX_PROPOSED_BYTES, Service, compute};
use super::majority::{BACKGROUND_WAIT, REQUEST_WAIT, unexpected};
use crate::alertmanager::messages::PutAlerts;
use crate::alertmanager::state::{TenantState, encode_alert, footprint};
use crate::replicated::state::CommandRejection;
use metrolith_model::TenantId;
use metrolith_model::error::{Error, Kind};
use metrolith_model::labels::Quoted;
use metrolith_rules::alertmanager::alert::{Alert, PostedAlert};

/// An entry ends with the alert that reaches this size.
const ENTRY_BYTES: u64 = 256 << 10;
const MAX_ALERT_BYTES: usize = 1 << 20;
/// A tenant can always page, however many others have filled the limit for all.
const MIN_SHARE_BYTES: u64 = 128 << 10;
/// Up to so many alerts are validated faster than another thread wakes up.
const MAX_INLINE_ALERTS: usize = 256;
/// For a tenant without a usable configuration.
const DEFAULT_RESOLVE_TIMEOUT_MS: i64 = 5 * 60_000;
const MAX_REPORTED_ERRORS: usize = 10;
const REJOIN_INTERVAL: Duration = Duration::from_millis(250);

impl Service {
    /// Keeps the valid alerts that are within the limits, even if it fails because of others.
    #[metrolith_macros::boxed]
    pub async fn post_alerts(&self, tenant: &TenantId, posted: Vec<PostedAlert>) -> Result<(), Error> {
        self.admit(tenant, posted.len()).inspect_err(|_| self.metrics.record_limited(tenant, posted.len() as u64))?;
        self.post_rule_alerts(tenant, posted).await
    }

    /// Like [`Self::post_alerts`], without the rate limit.
    pub(crate) async fn post_rule_alerts(&self, tenant: &TenantId, posted: Vec<PostedAlert>) -> Result<(), Error> {
        let now = self.now_ms();
        let timeout_ms = match self.config(tenant).await {
            Ok(Some(compiled)) => compiled.config.resolve_timeout_ms,
            // The alerts are notified once the configuration is there.
            Ok(None) | Err(_) => DEFAULT_RESOLVE_TIMEOUT_MS,
        };
        let (alerts, mut errors) = match posted.len() <= MAX_INLINE_ALERTS {
            true => validate(posted, now, timeout_ms),
            false => compute("validating alerts", move || validate(posted, now, timeout_ms)).await?,
        };
        self.metrics.record_received(tenant, &alerts, errors.len());
        self.store(tenant, &alerts).await?;
        errors.truncate(MAX_REPORTED_ERRORS);
        if errors.is_empty() { Ok(()) } else { Err(Error::new(Kind::Invalid, errors.join("; "))) }
    }

    /// Holds alerts of the node itself, at once and whatever the limits.
    pub(crate) fn hold_alerts(&self, tenant: &TenantId, alerts: &[Alert]) {
        self.overlay.hold(tenant, alerts, None, self.now_ms());
        self.majority.rejoin.notify_one();
    }

    async fn store(&self, tenant: &TenantId, alerts: &[Alert]) -> Result<(), Error> {
        let (mut over_limit, mut without_room) = (0, 0);
        for entry in entries(alerts) {
            match self.commit(tenant, entry, false).await {
                Ok(refused) => over_limit += refused,
                Err(error) if error.kind != Kind::Unavailable => return Err(error),
                Err(_) => {
                    let refused = self.overlay.hold(tenant, entry, Some(self.limits(tenant)), self.now_ms());
                    (over_limit, without_room) = (over_limit + refused.over_limit, without_room + refused.without_room);
                    self.majority.rejoin.notify_one();
                }
            }
        }
        self.metrics.record_limited(tenant, over_limit + without_room);
        if without_room > 0 {
            let message = format!(
                "this node reaches no majority and cannot hold {without_room} more alerts: send them to another node"
            );
            return Err(Error::new(Kind::Unavailable, message));
        }
        if over_limit > 0 { Err(self.limit_error(tenant, over_limit)) } else { Ok(()) }
    }

    /// How many alerts the tenant may have, and how many bytes of them.
    pub(super) fn limits(&self, tenant: &TenantId) -> (u64, u64) {
        let limits = self.settings.limits_of(tenant);
        let own = Some(limits.alertmanager_max_alerts_size_bytes.0).filter(|bytes| *bytes > 0);
        (limits.alertmanager_max_alerts_count, own.into_iter().chain(self.share(tenant)).min().unwrap_or(0))
    }

    /// The tenant's part of the limit for all tenants: half of what the others leave, so that the next one finds room.
    fn share(&self, tenant: &TenantId) -> Option<u64> {
        let total = Some(self.settings.alertmanager.max_total_alerts_bytes.0).filter(|bytes| *bytes > 0)?;
        let (own, others) = self.state().alerts_bytes(tenant);
        let left = total.saturating_sub(others);
        // The reserve for built-in alerts begins at this limit, so it covers what the tenant stored when it had more.
        Some(own.clamp(left / 2, left).max(MIN_SHARE_BYTES))
    }

    fn limit_error(&self, tenant: &TenantId, alerts: u64) -> Error {
        let (max_count, max_bytes) = self.limits(tenant);
        let bytes_limit = match max_bytes == self.settings.limits_of(tenant).alertmanager_max_alerts_size_bytes.0 {
            true => format!("limits.alertmanager_max_alerts_size_bytes ({max_bytes})"),
            false => format!("alertmanager.max_total_alerts_bytes (the tenant's share is {max_bytes})"),
        };
        let message = format!(
            "tenant {tenant} has no room for {alerts} of these alerts: raise limits.alertmanager_max_alerts_count \
             ({max_count}) or {bytes_limit}"
        );
        Error::new(Kind::Limited, message)
    }

    /// Commits one entry, and returns how many of its alerts were over a limit.
    async fn commit(&self, tenant: &TenantId, alerts: &[Alert], were_held: bool) -> Result<u64, Error> {
        let (max_count, max_bytes) = self.limits(tenant);
        let command = |known: &TenantState| PutAlerts {
            tenant: tenant.as_str().into(),
            alerts: alerts.iter().map(|alert| encode_alert(alert, known.alert(alert.fingerprint))).collect(),
            now_ms: self.now_ms(),
            were_held,
            max_count,
            max_bytes,
        };
        let short = command(&self.state().tenant(tenant));
        match self.propose_alerts(short).await? {
            // The local replica was behind.
            Err(CommandRejection::Stale) => self.propose_alerts(command(&TenantState::default())).await?,
            reply => reply,
        }
        .map_err(unexpected)
    }

    async fn propose_alerts(&self, command: PutAlerts) -> Result<Result<u64, CommandRejection>, Error> {
        if command.were_held {
            // One task proposes these. With a permit, it would keep posts waiting that are to be answered at once.
            return self.majority.propose(&command, BACKGROUND_WAIT).await;
        }
        if self.has_majority() {
            let _permit = self.proposed_bytes.acquire_many(command.encoded_len().min(MAX_PROPOSED_BYTES) as u32).await;
            if self.has_majority() {
                return self.majority.propose(&command, REQUEST_WAIT).await;
            }
        }
        Err(Error::new(Kind::Unavailable, "this node reaches no majority"))
    }

    /// Whenever the node is cut off, waits for the majority and proposes what the node holds.
    pub(super) async fn rejoin(&self) {
        loop {
            self.majority.rejoin.notified().await;
            while let Err(error) = self.propose_overlay().await {
                tracing::debug!(%error, "cannot commit the held alerts yet");
                tokio::time::sleep(REJOIN_INTERVAL).await;
            }
        }
    }

    async fn propose_overlay(&self) -> Result<(), Error> {
        self.majority.catch_up(BACKGROUND_WAIT).await?;
        // If the alerts came first, their owners would notify them again. That is still better than a long wait.
        let mut has_unrecorded = self.has_unrecorded_notifications.subscribe();
        let _ = tokio::time::timeout(self.client().deadline(REQUEST_WAIT), has_unrecorded.wait_for(|has| !has)).await;
        for tenant in self.overlay.tenants() {
            let (held, mut over_limit) = (self.overlay.held(&tenant), 0);
            for entry in entries(&held) {
                let alerts: Vec<Alert> = entry.iter().map(|alert| Alert::clone(alert)).collect();
                over_limit += self.commit(&tenant, &alerts, true).await?;
                self.majority.catch_up(BACKGROUND_WAIT).await?;
                self.overlay.release(&tenant, entry);
            }
            if over_limit > 0 {
                self.metrics.record_limited(&tenant, over_limit);
                tracing::warn!(error = %self.limit_error(&tenant, over_limit), "dropping alerts that were held");
            }
        }
        self.majority.mark_found();
        Ok(())
    }
}

/// Returns the valid alerts, and an error for each other one.
fn validate(posted: Vec<PostedAlert>, now: i64, resolve_timeout_ms: i64) -> (Vec<Alert>, Vec<String>) {
    let (mut alerts, mut errors) = (Vec::with_capacity(posted.len()), Vec::new());
    for posted in posted {
        match posted.into_alert(now, resolve_timeout_ms) {
            Ok(alert) if alert.bytes() > MAX_ALERT_BYTES => errors.push(format!(
                "alert {:.100} has {} bytes (limit: {MAX_ALERT_BYTES}): shorten its labels and annotations",
                Quoted(alert.labels.get("alertname")).to_string(),
                alert.bytes()
            )),
            Ok(alert) => alerts.push(alert),
            Err(error) => errors.push(error),
        }
    }
    (alerts, errors)
}

fn entries<A: Borrow<Alert>>(alerts: &[A]) -> Vec<&[A]> {
    let mut bytes = 0;
    let is_last = |alert: &A| {
        bytes = footprint(alert.borrow()) + if bytes < ENTRY_BYTES { bytes } else { 0 };
        bytes >= ENTRY_BYTES
    };
    alerts.split_inclusive(is_last).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::Labels;

    #[test]
    fn a_large_request_becomes_small_entries() {
        let posted = |kib: usize| PostedAlert {
            labels: Labels::from_pairs([("alertname", "A")]),
            generator_url: "x".repeat(kib << 10).into(),
            ..PostedAlert::default()
        };
        let (alerts, errors) = validate([100, 100, 100, 1024, 300, 1, 1].map(posted).into(), 0, 1);
        assert_eq!(entries(&alerts).iter().map(|entry| entry.len()).collect::<Vec<_>>(), [3, 1, 2]);
        assert!(errors.concat().starts_with(r#"alert "A" has 1048588 bytes"#), "{errors:?}");
    }
}
