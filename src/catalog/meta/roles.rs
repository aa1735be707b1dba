//! The roles of nodes, as meta records them.
//!
//! *Terms:* a node without the role `ingest` is *stateless*: it has no replica of a shard and no vote, and only follows
//! meta and the alerting group. The others are *stateful*.
//!
//! A node that lacks a role lists the others in its version string, as in `0.1.0+level.11.roles.query-compact`, which
//! all releases store unchanged.
//!
//! *Invariants:* a node id is stateless from its admission, or never. So removing a stateless node loses nothing.
//!
//! *Not here:* admitting stateless nodes (`admission`), how they leave (`node::stateless`).

use super::cluster::Node;
use super::protocol;
use super::state::State;
use metrolith_config::{Role, RoleSet};

/// Identifier that precedes the roles in the build metadata of a version.
const IDENTIFIER: &str = "roles";

/// Adds a node's roles to the version that it announces.
pub fn with_roles(version: String, roles: RoleSet) -> String {
    if roles == RoleSet::ALL { version } else { format!("{version}.{IDENTIFIER}.{}", roles.names().join("-")) }
}

/// The roles in an announced version.
pub(super) fn roles_of(version: &str) -> RoleSet {
    protocol::identifier_after(IDENTIFIER, version).map_or(RoleSet::ALL, |names| RoleSet::of_names(names.split('-')))
}

impl Node {
    pub fn roles(&self) -> RoleSet {
        roles_of(&self.version)
    }

    pub fn plays(&self, role: Role) -> bool {
        self.roles().has(role)
    }

    pub fn is_stateless(&self) -> bool {
        self.roles().is_stateless()
    }
}

impl State {
    /// The nodes that may hold replicas and votes. No decision waits for the others, which come and go.
    pub fn stateful_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(|node| !node.is_stateless())
    }

    /// Whether one node holds all of the cluster's state.
    pub fn has_single_stateful_node(&self) -> bool {
        self.stateful_nodes().take(2).count() == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_are_read_from_the_version_that_announces_them() {
        let (version, roles) = ("0.1.0+level.11.reached.10", RoleSet::of_names(["compact", "query"]));
        let announced = with_roles(version.to_owned(), roles);
        assert_eq!(announced, "0.1.0+level.11.reached.10.roles.query-compact", "meta stores this string");
        assert_eq!((roles_of(&announced), protocol::reached_level_of(&announced)), (roles, 10));
        assert_eq!(with_roles(version.to_owned(), RoleSet::ALL), version);
        assert_eq!(["", "0.1.0", version].map(roles_of), [RoleSet::ALL; 3]);
        assert_eq!(roles_of("9.0.0+level.99.roles.query-later").names(), ["query"]);
    }
}
