//! Expires each acknowledgement once the alerts that it matched at its start have ended.
//!
//! *Invariants:* an alert that has ended and fires again keeps no acknowledgement going, however short its pause was.
//! Only a node whose replica is up to date decides.
//!
//! *Not here:* what an acknowledgement is (`alertmanager::silence`).

use std::collections::BTreeMap;
use std::time::Duration;

use super::context::Context;
use super::standing::Mode;
use crate::alertmanager::state::TenantState;
use metrolith_env::clock::until_next;
use metrolith_env::work::offload;
use metrolith_model::TenantId;
use metrolith_model::cold::CollectTree;
use metrolith_rules::alertmanager::alert::Fingerprint;
use metrolith_rules::alertmanager::silence::{SilenceId, SilenceState};

const INTERVAL: Duration = Duration::from_secs(1);

/// A tenant's acknowledgements.
#[derive(Default)]
struct Watched {
    silences_version: u64,
    /// For each, the alert that last kept it going, which spares a search among all alerts.
    witnesses: BTreeMap<SilenceId, Option<Fingerprint>>,
}

impl Watched {
    fn ended(&mut self, state: &TenantState, now: i64) -> Vec<SilenceId> {
        if std::mem::replace(&mut self.silences_version, state.silences_version) != state.silences_version {
            let all =
                state.silences.values().filter(|s| s.is_acknowledgement() && s.state(now) != SilenceState::Expired);
            self.witnesses =
                all.map(|silence| (silence.id, self.witnesses.get(&silence.id).copied().flatten())).collect_tree();
        }
        let mut ended = Vec::new();
        for (id, witness) in &mut self.witnesses {
            let Some(silence) = state.silences.get(id).filter(|s| s.state(now) == SilenceState::Active) else {
                continue;
            };
            let known = witness.and_then(|id| state.alert(id)).filter(|alert| silence.is_outlasted_by(alert, now));
            let found = known.or_else(|| silence.acknowledged(state.alerts.values().map(AsRef::as_ref), now));
            *witness = found.map(|alert| alert.fingerprint);
            ended.extend(witness.is_none().then_some(*id));
        }
        ended
    }
}

/// Runs until dropped.
pub(super) async fn run(context: &Context) {
    let mut tenants = BTreeMap::new();
    loop {
        tokio::time::sleep(until_next(INTERVAL, &*context.clock)).await;
        let (standing, mut before) = (context.standing.borrow().clone(), std::mem::take(&mut tenants));
        if standing.mode == Mode::Majority && standing.owners.first() == Some(&context.me) {
            for tenant in context.service.tenants() {
                let watched = check(context, &tenant, before.remove(&tenant).unwrap_or_default()).await;
                tenants.insert(tenant, watched);
            }
        }
    }
}

async fn check(context: &Context, tenant: &TenantId, mut watched: Watched) -> Watched {
    let (now, is_current, state) = (context.clock.now_ms(), context.is_current(), context.service.view(tenant));
    if !is_current || (watched.witnesses.is_empty() && watched.silences_version == state.silences_version) {
        return watched;
    }
    let searched = offload(async move { (watched.ended(&state, now), watched) }).await;
    let log = |error: &_| tracing::error!(%tenant, %error, "cannot check the acknowledgements");
    let (ended, watched) = searched.inspect_err(log).unwrap_or_default();
    for id in ended {
        if let Err(error) = context.service.expire_silence(tenant, id, None).await {
            tracing::debug!(%tenant, %error, "cannot end an acknowledgement, trying again");
        }
    }
    watched
}
