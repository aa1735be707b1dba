//! The setting `roles`: the work that a node does for its cluster.
//!
//! *Invariants:* the names of roles never change, because meta stores them.
//!
//! *Not here:* the record of each node's roles (`meta::roles`), starting them (`node`).

use crate::value::{LIST_SEPARATOR, SettingValue};

/// A kind of work. Every node serves the whole HTTP API, whatever its roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Holds replicas and votes.
    Ingest,
    /// Evaluates parts of other nodes' queries over history, and caches files for them.
    Query,
    /// Compacts, builds rollups and applies retention.
    Compact,
    /// Evaluates rules and sends alerts.
    Rule,
}

impl Role {
    const ALL: [Self; 4] = [Self::Ingest, Self::Query, Self::Compact, Self::Rule];

    pub fn name(self) -> &'static str {
        match self {
            Self::Ingest => "ingest",
            Self::Query => "query",
            Self::Compact => "compact",
            Self::Rule => "rule",
        }
    }

    fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }
}

/// The roles of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoleSet(u8);

impl RoleSet {
    pub const ALL: Self = Self((1 << Role::ALL.len()) - 1);

    /// Skips unknown names, which a later release may announce.
    pub fn of_names<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        names.into_iter().filter_map(Role::named).fold(Self(0), Self::with)
    }

    pub fn has(self, role: Role) -> bool {
        self.with(role) == self
    }

    pub fn is_stateless(self) -> bool {
        !self.has(Role::Ingest)
    }

    pub fn with(self, role: Role) -> Self {
        Self(self.0 | (1 << role as u8))
    }

    pub fn names(self) -> Vec<&'static str> {
        Role::ALL.into_iter().filter(|role| self.has(*role)).map(Role::name).collect()
    }
}

impl SettingValue for RoleSet {
    fn set(&mut self, text: &str) -> Result<(), String> {
        let mut roles = Self(0);
        for name in text.trim().split([',', LIST_SEPARATOR]).map(str::trim) {
            roles = match Role::named(name) {
                Some(role) => roles.with(role),
                None if name == "all" => Self::ALL,
                None => return Err(format!("expected all, or any of {}, got {name:?}", Self::ALL.names().join(", "))),
            };
        }
        if roles.has(Role::Rule) && roles.is_stateless() {
            return Err("rule needs ingest, because a ruler learns of outages from its node's replicas".to_owned());
        }
        *self = roles;
        Ok(())
    }

    fn show(&self) -> String {
        if *self == Self::ALL { "all".to_owned() } else { self.names().join(",") }
    }

    fn kind(&self) -> &'static str {
        "list of roles"
    }
}
