//! Checks and sets the rule groups that tenants supply, through the configuration API or as Kubernetes objects.
//!
//! *Invariants:* such a group reads only its own tenant, and stays within that tenant's limits.
//!
//! *Not here:* the groups of files (`rule_files`).

use super::group_task::RulerContext;
use crate::replicated::client::Client;
use crate::replicated::command::{AdoptGroup, SetGroup};
use crate::replicated::definition::{Definition, GroupDefaults, GroupKey};
use crate::replicated::state::{CommandRejection, RuleState};
use metrolith_config::LiveConfig;
use metrolith_model::TenantId;
use metrolith_model::error::Error;
use metrolith_rules::file::GroupSpec;

/// Checks a group, and resolves its defaults.
pub fn define(
    context: &RulerContext,
    config: &LiveConfig,
    tenant: &TenantId,
    group: GroupSpec,
) -> Result<Definition, String> {
    if !group.source_tenants.is_empty() {
        return Err("source_tenants: only groups of the nodes' rule files may read other tenants".into());
    }
    if group.rules.is_empty() {
        return Err(format!("rule group '{}' has no rules", group.name));
    }
    let max = config.limits_of(tenant).ruler_max_rules_per_rule_group;
    check_limit("rules per rule group", "ruler_max_rules_per_rule_group", max, group.rules.len())?;
    Definition::new(group, GroupDefaults::of(config, tenant), context.parse)
}

pub fn check_group_count(config: &LiveConfig, tenant: &TenantId, count: usize) -> Result<(), String> {
    let max = config.limits_of(tenant).ruler_max_rule_groups_per_tenant;
    check_limit("rule groups", "ruler_max_rule_groups_per_tenant", max, count)
}

fn check_limit(resource: &str, setting: &str, max: u64, count: usize) -> Result<(), String> {
    if max == 0 || count as u64 <= max {
        return Ok(());
    }
    Err(format!("per-user {resource} limit (limit: {max} actual: {count}) exceeded: limits.{setting}"))
}

/// Rejects the change as stale if the group has another version than `seen`.
pub async fn set_group(
    client: &Client,
    key: &GroupKey,
    definition: Definition,
    seen: Option<u64>,
) -> Result<Result<(), CommandRejection>, Error> {
    // With `AdoptGroup`, new rules inherit the alerts of identical rules in other groups. A second `AdoptGroup` before
    // the first evaluation would overwrite the inherited alerts, so `SetGroup` is proposed in that case.
    let has_unevaluated_alerts = |rule: &RuleState| rule.evaluated_at.is_none() && !rule.alerts.is_empty();
    let has_adopted = client.state.group(key).is_some_and(|group| group.rules.iter().any(has_unevaluated_alerts));
    let command = SetGroup { key: key.clone(), definition };
    match has_adopted {
        true => client.propose_if((key, seen), &command).await,
        false => client.propose_if((key, seen), &AdoptGroup(command)).await,
    }
}
