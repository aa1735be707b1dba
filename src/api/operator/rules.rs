//! Keeps the cluster's rule groups equal to the PrometheusRules.
//!
//! *Invariants:* the groups of an object that has become invalid stay in force. Only a complete list removes any.
//!
//! *Not here:* watching (`service`), which node acts (`keep`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;

use super::keep::Pass;
use metrolith_alerting::replicated::command::DeleteGroups;
use metrolith_alerting::ruler::group_task::RulerContext;
use metrolith_alerting::ruler::posted::{define, set_group};
use metrolith_alerting::ruler::rule_files::check_move;
use metrolith_alerting::{Client, Definition, GroupKey, GroupOrigin};
use metrolith_config::LiveConfig;
use metrolith_model::TenantId;
use metrolith_model::cold::Tree;
use metrolith_rules::file::{FileOptions, read};

/// Begins the namespace of an object's groups, before `NAMESPACE/NAME`.
pub(crate) const RULE_NAMESPACE_PREFIX: &str = "prometheusRule/";

/// The tenant and the namespace of an object's groups.
pub(super) type Owner = (TenantId, String);
/// Those of an object, or `None` if it is invalid.
pub(super) type Groups = Option<Arc<[Definition]>>;
pub(super) type Wanted = BTreeMap<Owner, Groups>;

pub(super) fn definitions(
    ruler: &RulerContext,
    config: &LiveConfig,
    tenant: &TenantId,
    spec: &Value,
) -> Result<Arc<[Definition]>, String> {
    let options = FileOptions { allows_extensions: true, parse: ruler.parse, ..FileOptions::default() };
    // Positions in the JSON text mean nothing to the object's author.
    let plain = |line: &str| line.trim_start_matches(|c: char| c.is_ascii_digit() || ": ".contains(c)).to_owned();
    let file = read(&without_empty_durations(spec.clone()).to_string(), options)
        .map_err(|errors| Vec::from_iter(errors.lines().map(plain)).join("; "))?;
    let groups = file.groups.into_iter().filter(|group| !group.rules.is_empty());
    groups.map(|group| define(ruler, config, tenant, group)).collect()
}

/// Charts write a duration that is not set as `""`.
fn without_empty_durations(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|key, value| {
            *value != "" || !["interval", "query_offset", "for", "keep_firing_for"].contains(&&**key)
        });
        fields
            .values_mut()
            .filter_map(Value::as_array_mut)
            .flatten()
            .for_each(|item| *item = without_empty_durations(item.take()));
    }
    object
}

fn is_of_object(key: &GroupKey) -> bool {
    key.origin == GroupOrigin::Api && key.namespace.starts_with(RULE_NAMESPACE_PREFIX)
}

/// Fails while the groups of objects must stay in the tenant that they have.
pub(super) fn check_tenant(client: &Client, config: &LiveConfig) -> Result<(), String> {
    let config = &config.reloaded().config;
    match config.rules_follow_scrapes() && !config.operator.tenant_per_namespace {
        true => check_move(client, &config.rules_tenant(), is_of_object),
        false => Ok(()),
    }
}

pub(super) async fn apply(client: &Client, config: &LiveConfig, pass: Pass<Owner, Groups>) -> Result<(), String> {
    let wanted = &*pass.wanted;
    client.wait_for_replica().await.map_err(|e| e.to_string())?;
    client.barrier().await.map_err(|e| e.to_string())?;
    // The replica may have been behind when `wanted` was listed.
    check_tenant(client, config)?;
    let invalid =
        BTreeSet::of(wanted.iter().filter(|(_, groups)| groups.is_none()).map(|((_, namespace), _)| namespace));
    let is_replaced = |key: &&GroupKey| {
        is_of_object(key)
            && !invalid.contains(&key.namespace)
            && pass.is_due(&(key.tenant.clone(), key.namespace.clone()))
    };
    let mut surplus = BTreeSet::of(client.state.read().groups.keys().filter(is_replaced).cloned());
    let mut outcome = Ok(());
    // New groups come first, because they inherit the alerts of rules that have moved.
    for (owner, definitions) in wanted {
        for definition in definitions.as_deref().filter(|_| pass.is_due(owner)).unwrap_or_default() {
            let (tenant, namespace) = owner.clone();
            let key = GroupKey { tenant, origin: GroupOrigin::Api, namespace, name: definition.group.name.clone() };
            surplus.remove(&key);
            if client.state.group(&key).is_none_or(|group| group.definition.group != definition.group) {
                let reply = set_group(client, &key, definition.clone(), None).await.map_err(|e| e.to_string())?;
                outcome = outcome.and(reply.map_err(|rejection| format!("{}: {rejection}", owner.1)));
            }
        }
    }
    for GroupKey { tenant, namespace, name, .. } in surplus {
        tracing::info!(%tenant, namespace, name, "removing a rule group, because no selected PrometheusRule has it");
        let reply = client.propose(&DeleteGroups { tenant, namespace: Some(namespace), name: Some(name) }).await;
        reply.map_err(|e| e.to_string())?.map_err(|rejection| rejection.to_string())?;
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_duration_is_not_set() {
        let spec = r#"{"groups":[{"interval":"","rules":[{"for":"","labels":{"for":""}}]}]}"#.parse().unwrap();
        assert_eq!(without_empty_durations(spec).to_string(), r#"{"groups":[{"rules":[{"labels":{"for":""}}]}]}"#);
    }
}
