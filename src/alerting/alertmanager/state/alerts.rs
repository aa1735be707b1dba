//! Stores posted alerts, and keeps them firing through an outage of the cluster.
//!
//! *Invariants:* a limit refuses new alerts and longer texts, never the resend or the resolution of a stored alert.
//!
//! *Not here:* upstream's rules for merging (`alertmanager::alert`), which alerts are forgotten (`service`).

use std::sync::Arc;

use super::codec::AlertDecoder;
use super::data::{State, TenantState};
use super::feed::Changes;
use crate::alertmanager::messages::PutAlerts;
use crate::replicated::state::CommandRejection;
use metrolith_catalog::meta::protocol::CLOCK_STEPS;
use metrolith_model::TenantId;
use metrolith_rules::alertmanager::alert::{Alert, Fingerprint};
use metrolith_rules::alertmanager::silence::{Silence, SilenceState};

/// The memory of an alert without its texts.
const ALERT_BYTES: u64 = 192;
/// The alerts and bytes by which built-in alerts may exceed the limits, because they report that a tenant is full.
const BUILT_IN_RESERVE: (u64, u64) = (1000, 4 << 20);
/// Updates this close in time count in the order of the log, because the nodes' clocks differ a little.
const CLOCK_SKEW_MS: i64 = 1_000;
/// A time this far ahead came from a wrong clock.
const WRONG_CLOCK_MS: i64 = 5 * 60_000;
/// A resend this close to the alert's end may be applied after a reader has seen it end.
const COMMIT_MARGIN_MS: i64 = 30_000;
/// A longer time without any pulse is an outage.
const OUTAGE_MS: i64 = 10_000;
/// How long senders get to repeat their alerts after an outage.
const GRACE_MS: i64 = 5 * 60_000;

/// What an alert counts towards limits of bytes.
pub(crate) fn footprint(alert: &Alert) -> u64 {
    ALERT_BYTES + alert.bytes() as u64
}

/// Whether nine tenths of a limit are used. A limit of 0 means none.
pub(crate) fn is_near(used: u64, limit: u64) -> bool {
    limit > 0 && used >= limit - limit / 10
}

/// How an update of an alert reaches the state.
#[derive(Clone, Copy)]
pub(crate) struct Arrival {
    pub now_ms: i64,
    /// The log index, or 0 outside the log.
    pub version: u64,
    /// It waited on a node without a majority, so its place in the log says nothing.
    pub was_held: bool,
}

impl Arrival {
    /// The alert after `update`, or `None` if it stays as it is.
    pub(crate) fn merge(self, stored: Option<&Alert>, update: Alert) -> Option<Alert> {
        let Some(stored) = stored else { return Some(Alert { version: self.version, ..update }) };
        let tolerance = if self.was_held { 0 } else { CLOCK_SKEW_MS };
        let is_overtaken = stored.updated_at.saturating_sub(update.updated_at) > tolerance;
        if is_overtaken && stored.updated_at.saturating_sub(self.now_ms) < WRONG_CLOCK_MS {
            return None;
        }
        let merged = stored.merge(update);
        if merged.is_resolved_by_sender() && merged.ends_at == stored.ends_at {
            // Senders repeat a resolution. With a new version or time, it would be notified again.
            return (!stored.is_resolved_by_sender()).then_some(Alert { updated_at: stored.ends_at, ..stored.clone() });
        }
        Some(Alert { version: self.version, ..merged })
    }

    /// Whether subscribers need not hear of the change.
    fn only_extends(self, stored: &Alert, alert: &Alert) -> bool {
        let is_timely = !stored.is_resolved(self.now_ms.saturating_add(COMMIT_MARGIN_MS));
        is_timely && alert.ends_at >= stored.ends_at && alert.labels == stored.labels
    }
}

impl TenantState {
    pub(crate) fn alert(&self, fingerprint: Fingerprint) -> Option<&Alert> {
        self.alerts.get(&fingerprint).map(Arc::as_ref)
    }

    pub(crate) fn insert_alert(&mut self, alert: Arc<Alert>) {
        self.alerts_version = self.alerts_version.max(alert.version);
        self.alerts_bytes += footprint(&alert);
        self.alerts_bytes -= self.alerts.insert(alert.fingerprint, alert).map_or(0, |old| footprint(&old));
    }

    pub(crate) fn remove_alert(&mut self, fingerprint: Fingerprint) {
        self.alerts_bytes -= self.alerts.remove(&fingerprint).map_or(0, |old| footprint(&old));
    }

    pub(crate) fn is_crowded(&self, max_count: u64, max_bytes: u64) -> bool {
        is_near(self.alerts.len() as u64, max_count) || is_near(self.alerts_bytes, max_bytes)
    }

    /// Whether `alert` may take the place of `stored`. A limit of 0 means none.
    pub(crate) fn has_room(&self, stored: Option<&Alert>, alert: &Alert, max_count: u64, max_bytes: u64) -> bool {
        let growth = footprint(alert).saturating_sub(stored.map_or(0, footprint));
        let fits = |(count, bytes): (u64, u64)| {
            (stored.is_some() || max_count == 0 || (self.alerts.len() as u64) < max_count.saturating_add(count))
                && (growth == 0 || max_bytes == 0 || self.alerts_bytes + growth <= max_bytes.saturating_add(bytes))
        };
        fits((0, 0)) || (alert.is_built_in() && fits(BUILT_IN_RESERVE))
    }
}

/// Returns how many alerts were over a limit.
pub(super) fn put(
    state: &mut TenantState,
    tenant: &TenantId,
    command: &PutAlerts,
    index: u64,
    changes: &mut Changes,
) -> Result<u64, CommandRejection> {
    let mut decoder = AlertDecoder::default();
    let updates = command.alerts.iter().map(|alert| decoder.decode(alert, state.alert(alert.fingerprint)));
    let updates = updates.collect::<Option<Vec<Alert>>>().ok_or(CommandRejection::Stale)?;
    let arrival = Arrival { now_ms: command.now_ms, version: index, was_held: command.were_held };
    let mut over_limit = 0;
    for update in updates {
        let stored = state.alert(update.fingerprint);
        let Some(mut alert) = arrival.merge(stored, update) else { continue };
        // The last room is for firing alerts, not for repeated resolutions of forgotten ones.
        let is_unheard_of = stored.is_none() && alert.is_resolved_by_sender() && !command.were_held;
        if is_unheard_of && state.is_crowded(command.max_count, command.max_bytes) {
            continue;
        }
        if !state.has_room(stored, &alert, command.max_count, command.max_bytes) {
            over_limit += 1;
            let Some(stored) = stored else { continue };
            alert = alert.with_texts_of(stored);
        }
        if !stored.is_some_and(|stored| arrival.only_extends(stored, &alert)) {
            changes.of(tenant).alerts.insert(alert.fingerprint);
        }
        state.insert_alert(Arc::new(alert));
    }
    Ok(over_limit)
}

/// Notes the time of the newest pulse. Resends cannot commit during an outage, so afterwards no alert ends for lack of
/// one until senders have had time. Nodes notify only after a pulse, so they never see these alerts ended.
pub(super) fn record_pulse(state: &mut State, now: i64, level: u32, changes: &mut Changes) {
    let is_used = !state.tenants.is_empty() || !state.dispatchers.is_empty();
    let before = std::mem::replace(&mut state.pulse_ms, if is_used { now } else { 0 });
    let (until, granted) = (now.saturating_add(GRACE_MS), state.grace_until_ms);
    if level >= CLOCK_STEPS && before.saturating_sub(now) > OUTAGE_MS {
        state.tenants.values_mut().for_each(|tenant| rewind_acknowledgements(tenant, before, now));
        rewind(state, now, changes);
    }
    if before != 0 && now.saturating_sub(before) > OUTAGE_MS {
        grant_grace(state, until, level, &|alert| before < alert.ends_at && alert.ends_at < until, changes);
    } else if granted != 0 && granted.saturating_sub(until) > WRONG_CLOCK_MS {
        // What looked like an outage was a clock that has since been corrected.
        grant_grace(state, until, level, &|alert| alert.ends_at == granted, changes);
    }
}

fn grant_grace(state: &mut State, until: i64, level: u32, is_affected: &dyn Fn(&Alert) -> bool, changes: &mut Changes) {
    state.grace_until_ms = until;
    for (tenant, state) in &mut state.tenants {
        let alerts = state.alerts.clone();
        for alert in alerts.values().filter(|alert| !alert.is_resolved_by_sender() && is_affected(alert)) {
            let lapses_at = (level >= CLOCK_STEPS).then(|| alert.confirmed_end().min(until));
            Arc::make_mut(state).insert_alert(Arc::new(Alert { ends_at: until, lapses_at, ..Alert::clone(alert) }));
            changes.of(tenant).alerts.insert(alert.fingerprint);
        }
    }
}

/// An acknowledgement mutes the alerts that arrived before its start. So both move back together, which keeps their
/// order, and puts alerts that arrive from now on after it.
fn rewind_acknowledgements(state: &mut Arc<TenantState>, from: i64, now: i64) {
    let before = Arc::clone(state);
    let active = Vec::from_iter(
        before
            .silences
            .values()
            .filter(|silence| silence.is_acknowledgement() && silence.state(from) == SilenceState::Active),
    );
    // An alert may have arrived between the step and the pulse that shows it.
    let stepped_at = now.saturating_sub(OUTAGE_MS);
    let Some(latest) = active.iter().map(|silence| silence.starts_at).max().filter(|at| *at > stepped_at) else {
        return;
    };
    let (state, shift) = (Arc::make_mut(state), latest.saturating_sub(stepped_at));
    for silence in active {
        state.insert_silence(Arc::new(Silence {
            starts_at: silence.starts_at.saturating_sub(shift),
            ..Silence::clone(silence)
        }));
    }
    for alert in before
        .alerts
        .values()
        .filter(|alert| alert.received_at < stepped_at || alert.updated_at > now || alert.received_at > now)
    {
        state.insert_alert(Arc::new(Alert {
            received_at: alert.received_at.saturating_sub(shift),
            ..Alert::clone(alert)
        }));
    }
}

/// Moves what has happened into the past of a clock that was set back. Otherwise resolved alerts would fire again,
/// updates would look outdated, and notifications would be repeated.
fn rewind(state: &mut State, now: i64, changes: &mut Changes) {
    let clamp = |ms: &mut i64| *ms = now.min(*ms);
    for (tenant, state) in &mut state.tenants {
        let (before, state) = (Arc::clone(state), Arc::make_mut(state));
        for alert in before.alerts.values().filter(|alert| alert.updated_at > now) {
            let mut alert = Alert::clone(alert);
            if alert.is_resolved_by_sender() {
                clamp(&mut alert.ends_at);
            }
            [&mut alert.starts_at, &mut alert.updated_at, &mut alert.received_at].into_iter().for_each(clamp);
            state.insert_alert(Arc::new(alert));
        }
        for mut group in before.groups.values().cloned().map(Arc::unwrap_or_clone) {
            group.flush.iter_mut().flat_map(|flush| [&mut flush.tick_ms, &mut flush.settled_ms]).for_each(clamp);
            for log in &mut group.integrations {
                log.notified.iter_mut().for_each(|notified| clamp(&mut notified.at_ms));
                log.attempts.iter_mut().for_each(|attempt| clamp(&mut attempt.at_ms));
            }
            state.groups.insert(group.id, Arc::new(group));
        }
        changes.of(tenant).is_reset = true;
    }
}
