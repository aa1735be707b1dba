//! The tenants to which the files of a node belong.
//!
//! *Invariants:* `scrape_tenant` decides what rules read, but grants its tenant no right.
//!
//! *Not here:* the tenants of jobs (`scrape`).

use crate::Config;
use metrolith_model::TenantId;

impl Config {
    /// The tenant that may see the Alertmanager's file, and by default gets the built-in alerts.
    pub fn files_tenant(&self) -> TenantId {
        TenantId::new(&self.rule_files_tenant).unwrap_or_else(|_| TenantId::anonymous())
    }

    /// The tenant that rule files and PrometheusRules read and write.
    pub fn rules_tenant(&self) -> TenantId {
        let named = TenantId::new(&self.rule_files_tenant).or_else(|_| TenantId::new(&self.scrape_tenant));
        named.unwrap_or_else(|_| TenantId::anonymous())
    }

    /// Whether only `scrape_tenant` keeps the rules out of `anonymous`.
    pub fn rules_follow_scrapes(&self) -> bool {
        self.rules_tenant() != self.files_tenant()
    }
}
