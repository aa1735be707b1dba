//! The groups of metrics that batch jobs have pushed, as the Pushgateway keeps them.
//!
//! *Terms:*
//! - *grouping key*: the labels in the URL of a push, which name its group.
//! - *debt*: the time until past pushes are paid for at the allowed rate. It is replicated, so the rate holds for the
//!   whole cluster.
//!
//! *Invariants:* families are opaque here, and times and limits come with each command. A change that frees bytes is
//! never refused. A tenant outlasts its last group, so that an ordinary scrape marks the group's series stale.
//!
//! *Not here:* reading and checking a push (`api`), storing its samples (`scrape::internal`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::messages::{ChangePushed, PushAction, PushedGroup, PushedSection, PushedTenant};
use metrolith_formats::exposition::families::gauges;
use metrolith_model::cold::CollectTree;
use metrolith_model::{Labels, TenantId};

/// Reads one of a group's times.
type TimeOf = fn(&PushedGroup) -> i64;

/// The gauges that every group has: name, help and value.
pub const TIME_FAMILIES: [(&str, &str, TimeOf); 2] = [
    ("push_time_seconds", "Unix time of the last successful push to this group.", |group| group.pushed_ms),
    ("push_failure_time_seconds", "Unix time of the last refused push to this group.", |group| group.failed_ms),
];

/// How long a tenant without groups is still scraped: several times the longest interval.
const LINGER_MS: i64 = 5 * 60_000;
/// The memory of a group and of a family, beside their contents.
const GROUP_BYTES: usize = 768;
const FAMILY_BYTES: usize = 96;
/// The debt above which pushes must wait.
const BURST_US: i64 = 10_000_000;
const MAX_DEBT_US: i64 = 60_000_000;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Pushed {
    /// Copy-on-write, so that a reader can keep a tenant's groups after releasing the lock.
    pub tenants: BTreeMap<TenantId, Arc<Groups>>,
    pub debt: Debt,
}

/// The groups of one tenant.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Groups {
    pub by_key: BTreeMap<Labels, Arc<PushedGroup>>,
    pub debt: Debt,
    bytes: u64,
    /// When a group was last removed.
    removed_ms: i64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Debt {
    until_us: i64,
}

impl Debt {
    /// How long the next push must wait, if at all.
    pub fn delay(self, now_ms: i64) -> Option<Duration> {
        let excess = self.remaining_us(now_ms) - BURST_US;
        (excess > 0).then(|| Duration::from_micros(excess.unsigned_abs()))
    }

    fn remaining_us(self, now_ms: i64) -> i64 {
        let remaining = self.until_us.saturating_sub(now_ms.saturating_mul(1000));
        // A much larger debt was recorded by a wrong clock.
        if (0..=2 * MAX_DEBT_US).contains(&remaining) { remaining } else { 0 }
    }

    fn add(&mut self, now_ms: i64, cost_us: u32) {
        let debt = (self.remaining_us(now_ms) + i64::from(cost_us)).min(MAX_DEBT_US);
        self.until_us = now_ms.saturating_mul(1000).saturating_add(debt);
    }
}

/// What a group with these families counts towards the limits.
pub fn size_of_group<'a>(key: &Labels, families: impl Iterator<Item = (&'a String, &'a Vec<u8>)>) -> u64 {
    let families: usize = families.map(|(name, message)| FAMILY_BYTES + name.len() + message.len()).sum();
    (GROUP_BYTES + key.canonical().len() + families) as u64
}

impl Pushed {
    /// A refused push still counts towards the rates, and sets the failure time of its group.
    pub(super) fn apply(&mut self, change: ChangePushed) -> Result<(), String> {
        let tenant = TenantId::new(&change.tenant).map_err(|_| "the tenant is malformed")?;
        let key = Labels::from_canonical(&change.key).ok_or("the grouping key is malformed")?;
        let (now_ms, total_bytes) = (change.now_ms, self.tenants.values().map(|groups| groups.bytes).sum());
        let groups = Arc::make_mut(self.tenants.entry(tenant.clone()).or_default());
        self.debt.add(now_ms, change.total_cost_us);
        groups.debt.add(now_ms, change.tenant_cost_us);
        let mut result = Ok(());
        match change.action() {
            PushAction::Replace | PushAction::Merge => {
                result = groups.push(&key, change, total_bytes).inspect_err(|_| groups.record_failure(&key, now_ms));
            }
            PushAction::Fail => groups.record_failure(&key, now_ms),
            PushAction::Delete => groups.remove(&key, now_ms),
            PushAction::Expire => {
                let expired: Vec<_> = groups.pushed_before(change.before_ms).cloned().collect();
                expired.iter().for_each(|key| groups.remove(key, now_ms));
            }
        }
        if groups.is_abandoned(now_ms) {
            self.tenants.remove(&tenant);
        }
        result
    }

    pub(super) fn to_section(&self) -> Option<PushedSection> {
        let tenant = |(tenant, groups): (&TenantId, &Arc<Groups>)| PushedTenant {
            tenant: tenant.as_str().to_owned(),
            groups: groups
                .by_key
                .iter()
                .map(|(key, group)| (key.canonical().to_owned(), (**group).clone()))
                .collect_tree(),
            debt_until_us: groups.debt.until_us,
            removed_ms: groups.removed_ms,
        };
        let tenants = self.tenants.iter().map(tenant).collect();
        (*self != Self::default()).then_some(PushedSection { tenants, debt_until_us: self.debt.until_us })
    }

    /// `None` if a tenant or a key is malformed.
    pub(super) fn from_section(section: &PushedSection) -> Option<Self> {
        let mut tenants = BTreeMap::new();
        for tenant in &section.tenants {
            let debt = Debt { until_us: tenant.debt_until_us };
            let mut groups = Groups { debt, removed_ms: tenant.removed_ms, ..Groups::default() };
            for (key, group) in &tenant.groups {
                let key = Labels::from_canonical(key)?;
                groups.bytes += size_of_group(&key, group.families.iter());
                groups.by_key.insert(key, Arc::new(group.clone()));
            }
            tenants.insert(TenantId::new(&tenant.tenant).ok()?, Arc::new(groups));
        }
        Some(Self { tenants, debt: Debt { until_us: section.debt_until_us } })
    }
}

impl Groups {
    /// All groups as one body in the protobuf format.
    pub fn exposition(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(self.bytes as usize);
        self.by_key
            .values()
            .flat_map(|group| group.families.values())
            .for_each(|family| body.extend_from_slice(family));
        for (name, help, time_of) in TIME_FAMILIES {
            body.extend(gauges(name, help, self.by_key.iter().map(|(key, group)| (key, time_of(group) as f64 / 1e3))));
        }
        body
    }

    /// Whether [`PushAction::Expire`] would remove a group, or the tenant.
    pub fn has_expired(&self, before_ms: i64, now_ms: i64) -> bool {
        self.is_abandoned(now_ms) || self.pushed_before(before_ms).next().is_some()
    }

    fn pushed_before(&self, before_ms: i64) -> impl Iterator<Item = &Labels> {
        self.by_key.iter().filter(move |(_, group)| group.pushed_ms < before_ms).map(|(key, _)| key)
    }

    fn is_abandoned(&self, now_ms: i64) -> bool {
        self.by_key.is_empty() && now_ms.saturating_sub(self.removed_ms) >= LINGER_MS
    }

    fn push(&mut self, key: &Labels, change: ChangePushed, total_bytes: u64) -> Result<(), String> {
        let is_merge = change.action() == PushAction::Merge;
        let old = self.by_key.get(key).map(|group| &group.families);
        let kept = old.into_iter().flatten().filter(|(name, _)| is_merge && !change.families.contains_key(*name));
        let old_bytes = old.map_or(0, |families| size_of_group(key, families.iter()));
        let new_bytes = size_of_group(key, kept.chain(&change.families));
        for (used, max, whose, setting) in [
            (self.bytes, change.max_tenant_bytes, "the tenant", "limits.max_pushed_bytes"),
            (total_bytes, change.max_total_bytes, "all tenants", "pushgateway.max_total_bytes"),
        ] {
            if new_bytes > old_bytes && used + new_bytes - old_bytes > max {
                return Err(format!(
                    "the pushed groups of {whose} would exceed {max} bytes: delete old groups, set \
                     limits.pushed_group_expiry, or raise {setting}"
                ));
            }
        }
        self.bytes = self.bytes + new_bytes - old_bytes;
        let group = Arc::make_mut(self.by_key.entry(key.clone()).or_default());
        group.families.retain(|_, _| is_merge);
        group.families.extend(change.families);
        group.pushed_ms = change.now_ms;
        Ok(())
    }

    fn record_failure(&mut self, key: &Labels, now_ms: i64) {
        if let Some(group) = self.by_key.get_mut(key) {
            Arc::make_mut(group).failed_ms = now_ms;
        }
    }

    fn remove(&mut self, key: &Labels, now_ms: i64) {
        if let Some(group) = self.by_key.remove(key) {
            self.bytes -= size_of_group(key, group.families.iter());
            self.removed_ms = now_ms;
        }
    }
}
