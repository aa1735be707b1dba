//! Replicates the limits that the admin API sets, and puts them into effect on this node.
//!
//! *Invariants:* meta stores names and values as text and never parses them, so replicas of different releases agree.
//!
//! *Not here:* validating the values (`config::api_limits`).

use std::sync::Arc;

use super::{Client, Command, MetaReply, State, Views};
use metrolith_config::{LimitValues, LiveConfig};
use metrolith_model::TenantId;
use metrolith_model::error::{Error, HasKind, Kind};

/// Bounds the size of meta's snapshot.
const MAX_TENANTS: usize = 100_000;

/// Replaces the tenant's limits from the API. On success they are in effect on this node; other nodes follow as they
/// apply meta's log.
pub async fn set(meta: &Client, config: &LiveConfig, tenant: TenantId, values: LimitValues) -> Result<(), Error> {
    check(&meta.views.current(), &tenant, &values)?;
    if let MetaReply::Refused(refusal) = meta.propose(Command::SetLimits(tenant, values)).await? {
        return Err(Error::new(refusal.kind(), format!("set the limits: {refusal}")));
    }
    let lags =
        |e| Error::new(Kind::Unavailable, format!("the limits are stored, but this node lacks them so far: {e}"));
    meta.barrier().await.map_err(lags)?;
    publish(&meta.views, config);
    Ok(())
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
    use super::*;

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
