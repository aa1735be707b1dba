//! What each user and token may do.
//!
//! *Invariants:* a caller without an entry has no role. The only exception is a file of Prometheus, which cannot have
//! entries: its users may do everything.
//!
//! *Not here:* credentials (`credentials`), the keys of an entry (`entry`), checking requests (`access`).

use std::collections::BTreeMap;

use serde_json::Value;

use super::caller::{Caller, Role};
use super::restrictions::Restrictions;
use metrolith_model::{Matcher, TenantId};

#[derive(Clone, Default)]
pub(super) struct Grants(BTreeMap<String, Caller>);

impl Grants {
    pub(super) fn of_everything<'a>(names: impl Iterator<Item = &'a String>) -> Self {
        Self(names.map(|name| (name.clone(), Caller::new(name.clone(), Role::ALL.to_vec(), None, None))).collect())
    }

    /// The grants of the callers that have an entry in the file.
    pub(super) fn of<'a>(names: impl Iterator<Item = &'a String>, in_force: &Restrictions) -> Result<Self, String> {
        let mut grants = Self::default();
        for (name, entry) in names.filter_map(|name| in_force.callers.get_key_value(name)) {
            let mut caller = entry.caller(name.clone(), &Value::Null).map_err(|e| format!("access.{name}: {e}"))?;
            if in_force.must_name_tenant.contains(name) {
                caller.implied_tenant = None;
            }
            grants.0.insert(name.clone(), caller);
        }
        Ok(grants)
    }

    /// Looks up an authenticated caller.
    pub(super) fn caller(&self, name: String) -> Caller {
        self.0.get(&name).cloned().unwrap_or_else(|| Caller::new(name, Vec::new(), Some(Vec::new()), None))
    }

    pub(super) fn matchers(&self, tenant: &TenantId) -> Vec<Matcher> {
        let applies = |caller: &&Caller| caller.tenants.is_empty() || caller.tenants.iter().any(|t| tenant.includes(t));
        let selectors = self.0.values().filter(applies).filter_map(|caller| caller.selectors.as_deref());
        selectors.flat_map(|selectors| selectors.all().concat()).collect()
    }
}
