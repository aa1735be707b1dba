//! The tables that a node has not compared with the bucket since its start. If it runs on an old copy of its data
//! directory, the bucket has versions of them that it does not know.
//!
//! *Invariants:* a table that cannot be compared affects only its tenant.
//!
//! *Not here:* the comparison (`node::rollback`).

use std::collections::BTreeSet;

use metrolith_model::TenantId;

pub enum Uncompared {
    /// The bucket's tables are not listed yet, so any tenant may have one.
    All,
    Only(BTreeSet<TenantId>),
}

impl Uncompared {
    pub(super) fn contains(&self, tenant: &TenantId) -> bool {
        match self {
            Self::All => true,
            Self::Only(tenants) => tenants.contains(tenant),
        }
    }
}

impl Default for Uncompared {
    fn default() -> Self {
        Self::Only(BTreeSet::new())
    }
}
