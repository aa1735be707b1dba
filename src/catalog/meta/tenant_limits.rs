//! Replicates the limits that the admin API sets, and puts them into effect on this node.
//!
//! *Invariants:* meta stores names and values as text and never parses them, so replicas of different releases agree.
//!
//! *Not here:* validating the values (`config::api_limits`).

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::amendment::Amendment;
use super::codec::FieldWriter;
use super::protocol::VERSIONED_CHANGES;
use super::{Client, Command, MetaReply, Refusal, State, Views};
use metrolith_config::{LimitValues, LiveConfig};
use metrolith_model::TenantId;
use metrolith_model::error::{Error, HasKind, Kind};

/// Bounds the size of meta's snapshot.
const MAX_TENANTS: usize = 100_000;

/// The version of a tenant's limits from the API; 0 if it has none. Entries name it, so it must never change.
pub fn version_of(values: &LimitValues) -> u64 {
    if values.is_empty() { 0 } else { xxh3_64(&FieldWriter::default().limits(values).0) }
}

impl State {
    /// Whether the tenant's limits have this version, or are the wanted ones already.
    pub(super) fn may_set_limits(&self, tenant: &TenantId, wanted: &LimitValues, version: u64) -> bool {
        let stored = self.limits.get(tenant).cloned().unwrap_or_default();
        *stored == *wanted || version_of(&stored) == version
    }
}

/// Replaces the tenant's limits from the API. Returns `false` instead if they have another version than `seen`.
/// Afterwards the newest limits are in effect on this node; other nodes follow as they apply meta's log.
pub async fn set(
    meta: &Client,
    config: &LiveConfig,
    (tenant, values): (TenantId, LimitValues),
    seen: Option<u64>,
) -> Result<bool, Error> {
    let lags = |e| Error::new(Kind::Unavailable, format!("this node lacks the newest limits so far: {e}"));
    if seen.is_some() {
        // Below the level of versioned changes, this node compares the versions.
        meta.barrier().await.map_err(lags)?;
    }
    let state = meta.views.current();
    check(&state, &tenant, &values)?;
    let entry = match seen {
        Some(version) if state.protocol_level() >= VERSIONED_CHANGES => {
            Amendment::SetLimitsIf { tenant, values, version }.encode()
        }
        Some(version) if !state.may_set_limits(&tenant, &values, version) => return Ok(false),
        _ => Command::SetLimits(tenant, values).encode(),
    };
    let is_set = match meta.propose_encoded(entry).await? {
        MetaReply::Refused(Refusal::Conflict(_)) => false,
        MetaReply::Refused(refusal) => return Err(Error::new(refusal.kind(), format!("set the limits: {refusal}"))),
        _ => true,
    };
    meta.barrier().await.map_err(lags)?;
    publish(&meta.views, config);
    Ok(is_set)
}

fn check(state: &State, tenant: &TenantId, values: &LimitValues) -> Result<(), Error> {
    if state.limits.len() >= MAX_TENANTS && !values.is_empty() && !state.limits.contains_key(tenant) {
        let message = format!("{MAX_TENANTS} tenants have limits from the API: remove some, or use overrides");
        return Err(Error::new(Kind::Limited, message));
    }
    Ok(())
}

/// Puts the limits of this node's newest view into effect.
pub fn publish(views: &Views, config: &LiveConfig) {
    config.set_series_capacity(|| views.current().series_capacity());
    config.set_api_limits(|| Arc::clone(&views.current().limits));
}

/// Publishes the limits of every new view, until meta stops.
pub async fn follow(mut views: Views, config: LiveConfig) {
    while views.changed().await.is_some() {
        publish(&views, &config);
    }
}

#[cfg(test)]
mod tests {
    use metrolith_fixtures::golden::golden;

    use super::*;

    #[test]
    fn a_stored_entry_still_names_the_version_of_its_limits() {
        let limits = |rate: &str| LimitValues::from([("request_rate".to_owned(), rate.to_owned())]);
        let (tenant, version) = (TenantId::anonymous(), version_of(&limits("1")));
        let amendment = Amendment::SetLimitsIf { tenant: tenant.clone(), values: limits("2"), version };
        let entry = golden("meta_limits_if_version_1.bin", &amendment.encode()).into();
        for (before, after) in [("1", "2"), ("2", "2"), ("3", "3")] {
            let mut state = State::default();
            state.set_limits(tenant.clone(), limits(before));
            let reply = Amendment::decode(&entry).unwrap().apply(&mut state);
            assert_eq!((&*state.limits[&tenant], reply == MetaReply::Done), (&limits(after), after == "2"));
        }
    }

    #[test]
    fn only_a_further_tenant_is_rejected_at_the_maximum() {
        let values = Arc::new(LimitValues::from([("request_rate".to_owned(), "1".to_owned())]));
        let tenant = |n: usize| TenantId::new(&n.to_string()).unwrap();
        let limits = Arc::new((0..MAX_TENANTS).map(|n| (tenant(n), Arc::clone(&values))).collect());
        let state = State { limits, ..State::default() };
        assert_eq!(check(&state, &tenant(MAX_TENANTS), &values).unwrap_err().kind, Kind::Limited);
        assert!(check(&state, &tenant(0), &values).is_ok());
    }
}
