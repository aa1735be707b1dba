//! Who has sent a request, and what it may do.
//!
//! *Terms:* a *combined* caller is a person whose token matches several entries of an issuer.
//!
//! *Invariants:* a role holds only for the tenants and selectors of an entry that gives it. A combined caller has no
//! role until [`Caller::acting_as`] has chosen the entries for a request.
//!
//! *Not here:* reading entries (`entry`), checking requests (`access`).

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::http::reply::{ApiError, ErrorType};
use metrolith_model::{Selectors, TenantId};

/// A permission granted to a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// Run queries and look-ups.
    Read,
    /// Send samples.
    Push,
    /// Send samples and alerts, and change rules and silences.
    Write,
    /// Send samples as the mirror of another cluster, which skips relabelling. Needs `Push` too.
    Mirror,
    /// Read and change Alertmanager configurations, which hold secrets, and send test notifications.
    Receivers,
    /// Delete and import the samples of a tenant, and all that `Receivers` allows.
    #[serde(rename = "tenant_admin")]
    TenantAdmin,
    /// All that `TenantAdmin` and `Mirror` allow. With all tenants, also operate the cluster.
    Admin,
}

impl Role {
    /// The roles that together allow everything.
    pub(crate) const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Admin];

    /// The role's name in the file.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Push => "push",
            Self::Write => "write",
            Self::Mirror => "mirror",
            Self::Receivers => "receivers",
            Self::TenantAdmin => "tenant_admin",
            Self::Admin => "admin",
        }
    }

    /// The role that includes this one.
    pub(super) fn wider(self) -> Option<Self> {
        match self {
            Self::Push => Some(Self::Write),
            Self::Mirror | Self::Receivers | Self::TenantAdmin => Some(Self::Admin),
            Self::Read | Self::Write | Self::Admin => None,
        }
    }

    pub(super) fn is_covered_by(self, roles: &[Self]) -> bool {
        roles.contains(&self)
            || self.wider().is_some_and(|wider| roles.contains(&wider))
            || (self == Self::Receivers && roles.contains(&Self::TenantAdmin))
    }
}

/// A user, a token or the holder of a JWT.
#[derive(Debug, Clone)]
pub(in crate::http) struct Caller {
    pub name: String,
    pub(super) roles: Vec<Role>,
    /// `None` admits everything.
    pub selectors: Option<Arc<Selectors>>,
    /// An issuer vouches for the name, so nothing else in the request replaces it.
    pub is_person: bool,
    /// Tenants the caller may access; empty means all.
    pub tenants: Vec<TenantId>,
    /// The tenant of a request that names none, instead of `anonymous`.
    pub(super) implied_tenant: Option<TenantId>,
    /// What each entry gives a combined caller. Empty for other callers.
    pub(super) entries: Vec<Self>,
}

fn only_tenant(tenants: Option<&[TenantId]>) -> Option<TenantId> {
    if let Some([only]) = tenants { Some(only.clone()) } else { None }
}

impl Caller {
    /// `None` allows all tenants.
    pub(super) fn new(
        name: String,
        roles: Vec<Role>,
        tenants: Option<Vec<TenantId>>,
        selectors: Option<Arc<Selectors>>,
    ) -> Self {
        Self {
            name,
            // An empty `Self::tenants` means all tenants, so a caller with no tenant gets no roles.
            roles: if tenants.as_ref().is_some_and(Vec::is_empty) { Vec::new() } else { roles },
            selectors,
            is_person: false,
            implied_tenant: only_tenant(tenants.as_deref()),
            tenants: tenants.unwrap_or_default(),
            entries: Vec::new(),
        }
    }

    /// A person who may do what any of `entries` may.
    pub(super) fn person(name: String, mut entries: Vec<Self>) -> Self {
        entries.retain(|entry| !entry.roles.is_empty());
        if entries.len() == 1 {
            return Self { is_person: true, ..entries.remove(0) };
        }
        let tenants = tenants_of(entries.iter());
        Self { is_person: true, entries, ..Self::new(name, Vec::new(), tenants, None) }
    }

    /// The caller with the tenants in which it has `role`, and its selectors for that role in the tenant of a request.
    pub(in crate::http) fn acting_as(
        self: &Arc<Self>,
        role: Role,
        named: Option<TenantId>,
    ) -> Result<Arc<Self>, ApiError> {
        if self.entries.is_empty() {
            return if role.is_covered_by(&self.roles) { Ok(Arc::clone(self)) } else { Err(self.lacks(role)) };
        }
        let mut giving = Vec::from_iter(self.entries.iter().filter(|entry| role.is_covered_by(&entry.roles)));
        if giving.is_empty() {
            return Err(self.lacks(role));
        }
        let selectors = self.selectors_in(&giving, &self.or_implied(named))?;
        // Unrestricted access to one tenant and restricted access to all must not open what concerns all tenants.
        giving.retain(|entry| selectors.is_some() || entry.selectors.is_none() || !entry.tenants.is_empty());
        let tenants = tenants_of(giving.into_iter()).unwrap_or_default();
        Ok(Arc::new(Self { roles: vec![role], selectors, tenants, ..Self::clone(self) }))
    }

    fn selectors_in(&self, giving: &[&Self], tenant: &TenantId) -> Result<Option<Arc<Selectors>>, ApiError> {
        let mut found = Vec::new();
        for member in tenant.members() {
            let entries = Vec::from_iter(giving.iter().copied().filter(|entry| entry.has_tenant(&member)));
            if entries.is_empty() {
                // Only the routes that need no tenant will serve this request.
                return self.union_of(giving);
            }
            found.push(self.union_of(&entries)?);
        }
        found.dedup_by_key(|selectors| selectors.as_deref().map(Selectors::texts));
        if found.len() > 1 {
            return Err(self.forbidden("has different selectors in these tenants", ": query them one by one"));
        }
        Ok(found.pop().flatten())
    }

    fn union_of(&self, entries: &[&Self]) -> Result<Option<Arc<Selectors>>, ApiError> {
        let all: Option<Vec<&Selectors>> = entries.iter().map(|entry| entry.selectors.as_deref()).collect();
        let union = all.map(|all| Selectors::new(all.into_iter().flat_map(Selectors::all).cloned()).map(Arc::new));
        union.transpose().map_err(|reason| self.forbidden("matches too many entries", &format!(": {reason}")))
    }

    /// The roles that the caller can use in `tenant`, or in any if that is `None`.
    pub(in crate::http) fn roles_in(&self, tenant: Option<&TenantId>) -> Vec<Role> {
        let entries = if self.entries.is_empty() { std::slice::from_ref(self) } else { self.entries.as_slice() };
        let members = tenant.map(TenantId::members).unwrap_or_default();
        let is_given = |role: Role, member: Option<&TenantId>| {
            let needs_whole_tenant = matches!(role, Role::Receivers | Role::TenantAdmin | Role::Admin);
            entries.iter().any(|entry| {
                role.is_covered_by(&entry.roles)
                    && member.is_none_or(|member| entry.has_tenant(member))
                    && (entry.selectors.is_none() || !needs_whole_tenant)
            })
        };
        let mut roles = Vec::new();
        for &role in entries.iter().flat_map(|entry| &entry.roles) {
            if !roles.contains(&role) && is_given(role, None) && members.iter().all(|m| is_given(role, Some(m))) {
                roles.push(role);
            }
        }
        roles
    }

    pub(in crate::http) fn may_mirror(&self, tenant: &TenantId) -> bool {
        Role::Mirror.is_covered_by(&self.roles_in(Some(tenant)))
    }

    /// Authorises series that relabelling moves to `tenant`. Returns the selectors that confine them there.
    pub(in crate::http) fn may_push_to(
        self: &Arc<Self>,
        tenant: &TenantId,
    ) -> Result<Option<Arc<Selectors>>, ApiError> {
        let acting = self.acting_as(Role::Push, Some(tenant.clone()))?;
        if !acting.has_tenant(tenant) {
            return Err(self.forbidden(&format!("may not write to tenant {tenant}"), ""));
        }
        Ok(acting.selectors.clone())
    }

    pub(in crate::http) fn may_read(&self, tenant: &TenantId) -> bool {
        self.roles_in(Some(tenant)).contains(&Role::Read)
    }

    /// Resolves and authorises the tenant of a request; `named` is the one in its header, if any.
    pub(in crate::http) fn tenant(&self, named: Option<TenantId>) -> Result<TenantId, ApiError> {
        let tenant = self.or_implied(named);
        let Some(denied) = tenant.members().into_iter().find(|member| !self.has_tenant(member)) else {
            return Ok(tenant);
        };
        let role = self.roles.first().filter(|_| !self.entries.is_empty());
        let role = role.map_or_else(String::new, |role| format!(" with the role {:?}", role.as_str()));
        Err(self.forbidden(&format!("may not access tenant {denied}{role}"), ": check X-Scope-OrgID"))
    }

    fn or_implied(&self, named: Option<TenantId>) -> TenantId {
        named.or_else(|| self.implied_tenant.clone()).unwrap_or_else(TenantId::anonymous)
    }

    fn has_tenant(&self, tenant: &TenantId) -> bool {
        self.tenants.is_empty() || self.tenants.contains(tenant)
    }

    fn lacks(&self, role: Role) -> ApiError {
        let wider = role.wider().map_or_else(String::new, |wider| format!("{:?} or ", wider.as_str()));
        let cause = match (self.roles.is_empty() && self.entries.is_empty(), self.is_person) {
            (true, true) => ": the token matches no entry of access, or names no tenant in its tenants_claim",
            (true, false) => ": give it roles and tenants under access",
            (false, _) => "",
        };
        self.forbidden(&format!("has no role {wider}{:?}", role.as_str()), cause)
    }

    fn forbidden(&self, problem: &str, advice: &str) -> ApiError {
        ApiError::new(ErrorType::Forbidden, format!("{:?} {problem} (web configuration file){advice}", self.name))
    }
}

/// The tenants of all entries; `None` if one of them has every tenant.
fn tenants_of<'a>(entries: impl Iterator<Item = &'a Caller>) -> Option<Vec<TenantId>> {
    let mut all = BTreeSet::new();
    for entry in entries {
        if entry.tenants.is_empty() {
            return None;
        }
        all.extend(entry.tenants.iter().cloned());
    }
    Some(Vec::from_iter(all))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;
    use proptest::sample::{select, subsequence};

    use super::*;
    use metrolith_model::{Labels, Matcher};

    const NAMES: [&str; 3] = ["a", "b", "c"];

    fn entry() -> impl Strategy<Value = Caller> {
        let (roles, tenants) = (subsequence(Role::ALL.to_vec(), 0..=3), subsequence(NAMES.to_vec(), 0..=2));
        (roles, option::of(tenants), option::of(select(NAMES.to_vec()))).prop_map(|(roles, tenants, team)| {
            let tenants = tenants.map(|names| names.into_iter().map(|name| TenantId::new(name).unwrap()).collect());
            let selectors = team.map(|team| Arc::new(Selectors::new([vec![Matcher::equal("team", team)]]).unwrap()));
            Caller::new("ada".into(), roles, tenants, selectors)
        })
    }

    /// Whether a request reaches the series of team a, the whole tenant, and what concerns all tenants.
    fn reach(caller: &Caller, role: Role, tenant: &str) -> [bool; 3] {
        let tenant = TenantId::new(tenant).ok();
        let acting = Arc::new(caller.clone()).acting_as(role, tenant.clone()).ok();
        let Some(acting) = acting.filter(|acting| acting.tenant(tenant).is_ok()) else { return [false; 3] };
        match &acting.selectors {
            Some(selectors) => [selectors.admit(Labels::from_pairs([("team", "a")]).canonical()), false, false],
            None => [true, true, acting.tenants.is_empty()],
        }
    }

    proptest! {
        #[test]
        fn a_person_may_do_exactly_what_one_of_the_entries_may(entries in vec(entry(), 0..5)) {
            let person = Caller::person("ada".into(), entries.clone());
            for (role, tenant) in Role::ALL.into_iter().flat_map(|role| NAMES.map(|tenant| (role, tenant))) {
                let expected = [0, 1, 2].map(|at| entries.iter().any(|entry| reach(entry, role, tenant)[at]));
                prop_assert_eq!(reach(&person, role, tenant), expected);
            }
        }

        #[test]
        fn patterns_and_moved_series_reach_what_a_header_would(entries in vec(entry(), 0..5)) {
            let person = Arc::new(Caller::person("ada".into(), entries));
            for name in NAMES {
                let (tenant, named) = (TenantId::new(name).unwrap(), || TenantId::new(name).ok());
                let by_header = |role| person.acting_as(role, named()).ok().filter(|acting| acting.tenant(named()).is_ok());
                prop_assert_eq!(person.may_read(&tenant), by_header(Role::Read).is_some());
                let texts = |selectors: Option<Arc<Selectors>>| selectors.map(|selectors| selectors.texts());
                let expected = by_header(Role::Push).map(|acting| texts(acting.selectors.clone()));
                // The sender has been authorised for the tenant of its header before.
                for sender in NAMES.iter().filter_map(|own| person.acting_as(Role::Push, TenantId::new(own).ok()).ok()) {
                    prop_assert_eq!(&sender.may_push_to(&tenant).ok().map(texts), &expected);
                }
            }
        }
    }
}
