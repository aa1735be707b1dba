//! Logs which tenants' limits and which sections a reload has changed.

use std::collections::BTreeSet;

use crate::{Config, values_of};
use metrolith_model::TenantId;
use metrolith_model::cold::CollectTree;

pub(crate) fn log_changed_sections(old: &Config, new: &Config) {
    let tenants: BTreeSet<&TenantId> = old.overrides.keys().chain(new.overrides.keys()).collect_tree();
    for tenant in tenants.into_iter().filter(|tenant| old.limits_of(tenant) != new.limits_of(tenant)) {
        let [from, to] = [old, new].map(|config| values_of(&mut config.limits_of(tenant).clone()));
        for (limit, to) in to.iter().filter(|(limit, to)| from.get(*limit) != Some(*to)) {
            tracing::info!(%tenant, limit, from = from.get(limit), to, "the limits of a tenant have changed");
        }
    }
    // `values_of` lists only scalar settings, so compare the maps and nested structs separately.
    let structured = [
        ("alerting", old.alerting != new.alerting),
        ("external_labels", old.external_labels != new.external_labels),
        ("otlp", old.otlp != new.otlp),
        ("scrape_configs", old.scraping.jobs != new.scraping.jobs),
        ("remote_write", old.scraping.remote_write != new.scraping.remote_write),
        ("remote_read", old.scraping.remote_read != new.scraping.remote_read),
    ];
    for (setting, _) in structured.into_iter().filter(|(_, has_changed)| *has_changed) {
        tracing::info!(setting, "a setting has changed");
    }
}
