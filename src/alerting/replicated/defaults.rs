//! The cluster's default interval and query offset of rule groups.
//!
//! *Invariants:*
//! - The entry that changes the defaults also revises the groups, so it cannot overwrite a concurrent edit.
//! - A node proposes its settings once after they change, so nodes with different settings do not take turns. A node
//!   that has never set a default proposes only if no member's settings are in force.
//!
//! *Not here:* the precedence of defaults (`definition`), the task that proposes them (`rule_settings`).

use std::collections::BTreeSet;

use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::definition::{GroupDefaults, GroupKey};
use super::state::State;
use crate::messages::{SetDefaults, Timing, Timings};
use metrolith_config::{Config, Limits, LiveConfig};
use metrolith_model::codec::{ByteReader, Malformed};
use metrolith_model::cold::CollectTree;
use metrolith_model::{NodeId, TenantId};

message_command!(18 SetDefaults -> ());

pub(super) fn apply(state: &mut State, index: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let (command, defaults) = (read_message::<SetDefaults>(r)?, &mut state.defaults);
    if command.configured.is_some() && command.if_author.is_none_or(|author| author == defaults.author) {
        (defaults.configured, defaults.author) = (command.configured, command.node);
        defaults.digests.insert(command.node, command.digest);
    }
    if command.api.is_some() {
        defaults.api = command.api;
    }
    let revised: Vec<_> = (state.groups.iter())
        .filter_map(|(key, group)| Some((key.clone(), group.definition.revised(&key.tenant, &state.defaults)?)))
        .collect();
    let keys: BTreeSet<GroupKey> = revised.iter().map(|(key, _)| key.clone()).collect_tree();
    state.define(index, |key| keys.contains(key), revised);
    Ok(reply(Ok(())))
}

/// The defaults as one node has them.
pub(crate) struct NodeDefaults {
    node: NodeId,
    configured: Timings,
    api: Timings,
}

impl NodeDefaults {
    pub(crate) fn new(node: NodeId, config: &LiveConfig) -> Self {
        let from_api = |tenant: TenantId| {
            let (set, effective) = (config.limit_layers(&tenant).api, GroupDefaults::of(config, &tenant));
            let is_set = |limit: &str| set.get(limit).is_some_and(|text| !text.is_empty());
            let timing = Timing {
                interval_ms: is_set("ruler_evaluation_interval").then_some(effective.interval_ms),
                query_offset_ms: is_set("ruler_query_offset").then_some(effective.query_offset_ms),
            };
            (timing != Timing::default()).then(|| (tenant.to_string(), timing))
        };
        let tenants = config.overridden_tenants().into_iter().filter_map(from_api).collect_tree();
        Self { node, configured: configured(&config.reloaded().config), api: Timings { global: None, tenants } }
    }

    /// The command that this node has to propose, if any. `builtin` is [`configured`] without any setting.
    pub(crate) fn change(
        self,
        state: &State,
        builtin: &Timings,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Option<SetDefaults> {
        let (defaults, digest) = (&state.defaults, xxh3_64(&self.configured.encode_to_vec()));
        let has_changed =
            defaults.digests.get(&self.node.0).map_or(self.configured != *builtin, |last| *last != digest);
        let has_author = defaults.configured.is_some() && is_member(NodeId(defaults.author));
        let command = SetDefaults {
            node: self.node.0,
            configured: (has_changed || !(has_author || state.groups.is_empty())).then_some(self.configured),
            digest,
            if_author: (!has_changed).then_some(defaults.author),
            api: Some(self.api).filter(|api| api != defaults.api.as_ref().unwrap_or(&Timings::default())),
        };
        (command.configured.is_some() || command.api.is_some()).then_some(command)
    }
}

/// The defaults in a configuration.
pub(crate) fn configured(config: &Config) -> Timings {
    let timing = |limits: &Limits| {
        let GroupDefaults { interval_ms, query_offset_ms } = GroupDefaults::new(config, limits);
        Timing { interval_ms: Some(interval_ms), query_offset_ms: Some(query_offset_ms) }
    };
    let global = timing(&config.limits);
    let tenants = config.overrides.iter().map(|(tenant, limits)| (tenant.to_string(), timing(limits)));
    Timings { global: Some(global), tenants: tenants.filter(|(_, timing)| *timing != global).collect_tree() }
}
