//! Limits how fast a tenant fills the alerting group's log through one node.
//!
//! *Invariants:* a request of any size passes once the earlier ones are paid for, so retrying always helps.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use metrolith_model::TenantId;
use metrolith_model::error::{Error, Kind};

/// How many seconds of the rate may arrive at once.
const BURST_S: f64 = 10.0;
/// A silence or a configuration counts as one alert for each of so many bytes.
pub(super) const BYTES_PER_ALERT: usize = 256;

/// For each tenant, the monotonic second at which its requests are paid for.
#[derive(Default)]
pub(super) struct Rates(Mutex<BTreeMap<TenantId, f64>>);

impl Rates {
    pub(super) fn admit(&self, tenant: &TenantId, alerts: usize, per_second: f64, now: Duration) -> Result<(), Error> {
        if per_second <= 0.0 {
            return Ok(());
        }
        let (now, mut tenants) = (now.as_secs_f64(), self.0.lock());
        let paid_at = tenants.entry(tenant.clone()).or_default();
        let wait = (*paid_at - now - BURST_S).ceil();
        if wait > 0.0 {
            let message = format!(
                "tenant {tenant} sends more than {per_second} alerts a second: retry in {wait} s, or raise \
                 limits.alertmanager_alerts_rate_limit"
            );
            return Err(Error::new(Kind::Limited, message));
        }
        *paid_at = paid_at.max(now) + alerts as f64 / per_second;
        Ok(())
    }

    pub(super) fn forget_idle(&self, now: Duration) {
        self.0.lock().retain(|_, paid_at| *paid_at > now.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_over_its_rate_waits_alone() {
        let rates = Rates::default();
        let admit =
            |tenant, alerts, s| rates.admit(&TenantId::new(tenant).unwrap(), alerts, 10.0, Duration::from_secs(s));
        admit("a", 150, 0).unwrap();
        assert!(admit("a", 1, 1).unwrap_err().message.contains("retry in 4 s"));
        admit("b", 1, 1).unwrap();
        admit("a", 1, 5).unwrap();
    }
}
