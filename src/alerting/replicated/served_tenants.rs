//! Records for which tenants each node has Alertmanagers.
//!
//! *Invariants:* a node without a record serves all tenants, so a fully configured cluster stores nothing. A record
//! outlives an eviction, so a node that returns takes no group that it would have to give back.
//!
//! *Not here:* when the command is proposed (`ruler`), its effect on ownership (`owners`).

use std::collections::BTreeSet;
use std::sync::Arc;

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::state::State;
use crate::messages::ServedTenants;
use metrolith_model::codec::{ByteReader, Malformed};
use metrolith_model::cold::CollectTree;
use metrolith_model::{NodeId, TenantId};

message_command!(17 ServedTenants -> ());

/// `None` stands for all tenants.
pub(crate) fn command(node: NodeId, tenants: Option<&BTreeSet<TenantId>>) -> ServedTenants {
    let names = tenants.into_iter().flatten().map(|tenant| tenant.as_str().to_owned());
    ServedTenants { node: node.0, all: tenants.is_none(), tenants: names.collect() }
}

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    record(state, &read_message(r)?)?;
    Ok(reply(Ok(())))
}

pub(crate) fn collect(state: &State) -> Vec<ServedTenants> {
    state.served_tenants.iter().map(|(node, tenants)| command(*node, Some(&**tenants))).collect()
}

pub(crate) fn restore(state: &mut State, section: &[ServedTenants]) -> Result<(), Malformed> {
    section.iter().try_for_each(|served| record(state, served))
}

fn record(state: &mut State, served: &ServedTenants) -> Result<(), Malformed> {
    let tenants: Result<BTreeSet<_>, _> = served.tenants.iter().map(|name| TenantId::new(name)).collect_tree();
    let tenants = tenants.map_err(|_| Malformed { what: "served tenant", at: 0 })?;
    match served.all {
        true => state.served_tenants.remove(&NodeId(served.node)),
        false => state.served_tenants.insert(NodeId(served.node), Arc::new(tenants)),
    };
    Ok(())
}
