//! The section `access`: the roles and tenants of each caller.
//!
//! *Terms:* an *entry* is what the file says about a caller; a *grant* is what is in force for it.
//!
//! *Invariants:* an empty list grants nothing. A missing key or entry stands for a default, which never gives a caller
//! more than it had before: removing lines cannot widen access on a running node.
//!
//! *Not here:* credentials (`file`), checking requests (`access`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Deserialize;

use super::caller::{Caller, Role, only_tenant};
use super::yaml::list;
use crate::config::http::within;
use crate::model::Matcher;
use crate::model::Selectors;
use crate::model::TenantId;
use crate::promql::parse_selector;
use crate::promql::parser::PATTERN_BYTES;

const MAX_MATCHERS: usize = 500;

/// `None` stands for a missing key.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Entry {
    #[serde(deserialize_with = "list")]
    tenants: Option<Vec<String>>,
    #[serde(deserialize_with = "list")]
    roles: Option<Vec<Role>>,
    #[serde(deserialize_with = "list")]
    selectors: Option<Vec<String>>,
}

impl Entry {
    pub(super) fn has_selectors(&self) -> bool {
        self.selectors.is_some()
    }
}

#[derive(Clone)]
struct Grant {
    roles: Vec<Role>,
    selectors: Option<Arc<Selectors>>,
    /// `None` allows all tenants.
    tenants: Option<Vec<TenantId>>,
    /// The tenant of a request that names none, instead of `anonymous`.
    implied_tenant: Option<TenantId>,
}

/// The grants by name. Those of revoked callers stay, in case their credentials return before their entries do.
#[derive(Clone, Default)]
pub(super) struct Grants(BTreeMap<String, Grant>);

impl Grants {
    /// The grants that follow these for a file with credentials for `names`. Adds to `objections` where it withholds
    /// something, or suspects a mistake. With `requires_access`, a caller without an entry gets no role.
    pub(super) fn updated(
        &self,
        names: &BTreeSet<&String>,
        entries: &BTreeMap<String, Option<Entry>>,
        requires_access: bool,
        objections: &mut Vec<String>,
    ) -> Result<Self, String> {
        // An entry without credentials is harmless, unless it is the misspelt entry of a caller that now has none.
        let may_be_misspelt = names.is_empty() || names.iter().any(|name| !entries.contains_key(*name));
        let stray = entries.keys().find(|name| may_be_misspelt && !names.contains(name));
        objections.extend(stray.map(|name| {
            format!("access.{name}: there is no user and no token of this name: correct or remove the entry")
        }));
        let (mut grants, no_keys) = (self.clone(), Entry::default());
        for &name in names {
            let previous = self.0.get(name);
            let (entry, default_roles) = match entries.get(name) {
                Some(Some(entry)) => (entry, &[Role::Read, Role::Write][..]),
                Some(None) => (&no_keys, &[][..]),
                None if requires_access || (stray.is_some() && previous.is_none()) => (&no_keys, &[][..]),
                None => (&no_keys, &Role::ALL[..]),
            };
            let mut grant = Grant::of(entry, default_roles).map_err(|e| format!("access.{name}.{e}"))?;
            for key in previous.map(|previous| grant.limit_defaults(entry, previous)).unwrap_or_default() {
                objections.push(format!(
                    "access.{name}.{key} is missing, so the previous restriction stays: list them, or restart the node"
                ));
            }
            grants.0.insert(name.clone(), grant);
        }
        Ok(grants)
    }

    /// Looks up an authenticated caller.
    pub(super) fn caller(&self, name: String) -> Option<Caller> {
        Some(self.0.get(&name)?.clone().into_caller(name))
    }

    pub(super) fn matchers(&self, tenant: &TenantId) -> Vec<Matcher> {
        let applies = |grant: &&Grant| grant.tenants.as_ref().is_none_or(|all| all.iter().any(|t| tenant.includes(t)));
        let selectors = self.0.values().filter(applies).filter_map(|grant| grant.selectors.as_deref());
        selectors.flat_map(|selectors| selectors.all().concat()).collect()
    }

    pub(super) fn allows_everything(&self, name: &str) -> bool {
        let grant = self.0.get(name).filter(|grant| grant.tenants.is_none());
        grant.is_some_and(|grant| Role::ALL.iter().all(|role| role.is_covered_by(&grant.roles)))
    }

    /// The callers that are restricted to tenants, but may operate the cluster.
    pub(super) fn restricted_admins(&self) -> impl Iterator<Item = &String> {
        self.0
            .iter()
            .filter(|(_, grant)| grant.tenants.is_some() && grant.roles.contains(&Role::Admin))
            .map(|(name, _)| name)
    }
}

pub(in crate::api::http) fn parse_selectors<'a>(selectors: impl Iterator<Item = &'a str>) -> Result<Selectors, String> {
    let (mut all, mut matchers, mut pattern_bytes) = (Vec::new(), 0, 0);
    for text in selectors {
        let selector = parse_selector(text).map_err(|e| e.to_string())?;
        if selector.is_empty() {
            return Err("an empty selector would admit every series".into());
        }
        matchers += selector.len();
        pattern_bytes += selector.iter().map(Matcher::pattern_bytes).sum::<usize>();
        if matchers > MAX_MATCHERS || pattern_bytes > PATTERN_BYTES {
            return Err(format!("more than {MAX_MATCHERS} matchers, or {PATTERN_BYTES} bytes of regular expressions"));
        }
        all.push(selector);
    }
    Selectors::new(all)
}

impl Grant {
    fn into_caller(self, name: String) -> Caller {
        Caller { implied_tenant: self.implied_tenant, ..Caller::new(name, self.roles, self.tenants, self.selectors) }
    }

    fn of(entry: &Entry, default_roles: &[Role]) -> Result<Self, String> {
        let tenants = entry.tenants.as_ref().map(|names| names.iter().map(|name| TenantId::new(name)).collect());
        let tenants: Option<Vec<_>> = tenants.transpose().map_err(within("tenants"))?;
        let selectors = entry.selectors.as_ref().map(|all| parse_selectors(all.iter().map(String::as_str)));
        let roles = entry.roles.clone().unwrap_or_else(|| default_roles.to_vec());
        let selectors = selectors.transpose().map_err(within("selectors"))?.map(Arc::new);
        Ok(Self { roles, selectors, implied_tenant: only_tenant(tenants.as_deref()), tenants })
    }

    /// Limits what `entry` leaves unsaid to what `previous` allowed. Returns the missing keys that this affects.
    fn limit_defaults(&mut self, entry: &Entry, previous: &Self) -> Vec<&'static str> {
        let mut limited = Vec::new();
        if entry.roles.is_none() && !self.roles.iter().all(|role| role.is_covered_by(&previous.roles)) {
            self.roles = previous.roles.iter().copied().filter(|role| role.is_covered_by(&self.roles)).collect();
            limited.push("roles");
        }
        if self.selectors.is_none() && previous.selectors.is_some() {
            self.selectors.clone_from(&previous.selectors);
            limited.extend((!self.roles.is_empty()).then_some("selectors"));
        }
        let Some(previous_tenants) = &previous.tenants else { return limited };
        if self.tenants.is_none() {
            (self.tenants, self.implied_tenant) = (previous.tenants.clone(), previous.implied_tenant.clone());
            limited.extend((!self.roles.is_empty()).then_some("tenants"));
        } else if self.implied_tenant.as_ref().is_some_and(|only| previous_tenants.contains(only)) {
            // Removing the other tenants must not redirect requests without a header to the one that is left.
            self.implied_tenant.clone_from(&previous.implied_tenant);
        }
        limited
    }
}
