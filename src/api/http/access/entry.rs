//! An entry under `access`: what a user, a token, or the holders of some JWTs may do.
//!
//! *Invariants:* roles, tenants and claims have no default, so a missing key grants nothing. Neither does a claim that
//! an entry needs and a token lacks.
//!
//! *Not here:* the keys that restrict, and so would widen an entry if they were lost (`restrictions`).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::caller::{Caller, Role};
use super::claims::values;
use super::selectors::parse_selectors;
use super::yaml::{list, present};
use metrolith_config::http::within;
use metrolith_model::{MatchOp, Matcher, Selectors, TenantId};
use metrolith_promql::parse_selector;

/// `None` stands for a missing key.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Entry {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) claims: BTreeMap<String, String>,
    #[serde(deserialize_with = "list", skip_serializing_if = "Option::is_none")]
    pub(super) roles: Option<Vec<Role>>,
    #[serde(deserialize_with = "list", skip_serializing_if = "Option::is_none")]
    pub(super) tenants: Option<Vec<String>>,
    #[serde(skip_serializing_if = "String::is_empty")]
    tenants_claim: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    all_tenants: bool,
    #[serde(deserialize_with = "list", skip_serializing_if = "Option::is_none")]
    pub(super) selectors: Option<Vec<String>>,
    /// By label, the claim that lists its allowed values.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(super) label_claims: Option<BTreeMap<String, String>>,
}

impl Entry {
    pub(super) fn validate(&self) -> Result<(), String> {
        if self.all_tenants && self.lists_tenants() {
            return Err("all_tenants: contradicts tenants and tenants_claim: remove one of them".into());
        }
        let mut tenants = self.tenants.iter().flatten();
        tenants.try_for_each(|name| TenantId::new(name).map(drop)).map_err(within("tenants"))?;
        self.selectors(&Value::Null).map(drop).map_err(within("selectors"))
    }

    pub(super) fn uses_claims(&self) -> bool {
        !self.claims.is_empty() || !self.tenants_claim.is_empty() || self.label_claims.is_some()
    }

    fn lists_tenants(&self) -> bool {
        self.tenants.is_some() || !self.tenants_claim.is_empty()
    }

    pub(super) fn roles(&self) -> &[Role] {
        self.roles.as_deref().unwrap_or_default()
    }

    /// What to add to an entry that grants nothing for lack of a key.
    pub(super) fn missing_lines(&self) -> Option<String> {
        let is_disabled = self.roles.as_ref().is_some_and(Vec::is_empty);
        let lacks_tenants = !(is_disabled || self.all_tenants || self.lists_tenants());
        let roles = self.roles.is_none().then_some("its roles, such as `roles: [read, write]`");
        let tenants = lacks_tenants.then_some("its `tenants`, or `all_tenants: true`");
        let lines = Vec::from_iter(roles.into_iter().chain(tenants));
        (!lines.is_empty()).then(|| lines.join(", and "))
    }

    pub(super) fn is_admin_of_some_tenants(&self) -> bool {
        self.lists_tenants() && self.roles().contains(&Role::Admin)
    }

    pub(super) fn has_selectors(&self) -> bool {
        self.selectors.is_some() || self.label_claims.is_some()
    }

    /// The matchers that may apply in `tenant`. Those of `label_claims` have no value yet.
    pub(super) fn matchers(&self, tenant: &TenantId) -> Vec<Matcher> {
        let is_listed =
            self.tenants.iter().flatten().any(|name| TenantId::new(name).is_ok_and(|t| tenant.includes(&t)));
        if !is_listed && !self.all_tenants && self.tenants_claim.is_empty() {
            return Vec::new();
        }
        // `validate` has parsed them before.
        let fixed = self.selectors.iter().flatten().flat_map(|text| parse_selector(text).unwrap_or_default());
        fixed.chain(self.label_claims.iter().flatten().map(|(label, _)| Matcher::equal(label, ""))).collect()
    }

    pub(super) fn matches(&self, claims: &Value) -> bool {
        !self.claims.is_empty() && self.claims.iter().all(|(name, wanted)| values(claims, name).contains(wanted))
    }

    /// `claims` are null for a user or a token.
    pub(super) fn caller(&self, name: String, claims: &Value) -> Result<Caller, String> {
        let names = self.tenants.iter().flatten().cloned().chain(values(claims, &self.tenants_claim));
        // A list of groups also has names that no tenant can have.
        let tenants = (!self.all_tenants).then(|| names.filter_map(|name| TenantId::new(&name).ok()).collect());
        Ok(Caller::new(name, self.roles().to_vec(), tenants, self.selectors(claims)?.map(Arc::new)))
    }

    fn selectors(&self, claims: &Value) -> Result<Option<Selectors>, String> {
        let fixed = self.selectors.as_ref().map(|all| parse_selectors(all.iter().map(String::as_str))).transpose()?;
        let Some(labels) = &self.label_claims else { return Ok(fixed) };
        let mut matchers = Vec::new();
        for (label, claim) in labels {
            let allowed = Vec::from_iter(values(claims, claim).iter().map(|value| regex::escape(value)));
            matchers.push(Matcher::new(label, MatchOp::Regex, &allowed.join("|"))?);
        }
        let is_complete = !matchers.is_empty() && !matchers.iter().any(Matcher::matches_empty);
        let fixed = fixed.map_or_else(|| vec![Vec::new()], |fixed| fixed.all().to_vec());
        let both = fixed.into_iter().filter(|_| is_complete).map(|fixed| [fixed, matchers.clone()].concat());
        Selectors::new(both).map(Some)
    }
}
