//! The section `access` of an issuer: what the claims of a verified token allow.
//!
//! *Invariants:* claims, roles and tenants have no default. A claim that a rule needs and a token lacks grants nothing.
//!
//! *Not here:* verifying tokens (`issuers`).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value;

use super::caller::{Caller, Role};
use super::grants::parse_selectors;
use super::yaml::{list, present};
use crate::model::{MatchOp, Matcher, Selectors, TenantId};
use crate::promql::parse_selector;

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ClaimRule {
    claims: BTreeMap<String, String>,
    #[serde(deserialize_with = "list")]
    roles: Option<Vec<Role>>,
    #[serde(deserialize_with = "list")]
    tenants: Option<Vec<String>>,
    tenants_claim: String,
    all_tenants: bool,
    #[serde(deserialize_with = "list")]
    selectors: Option<Vec<String>>,
    /// By label, the claim that lists its allowed values.
    #[serde(deserialize_with = "present")]
    label_claims: Option<BTreeMap<String, String>>,
}

/// The value of a claim, or the values of a list. A name that begins with `/` is a JSON pointer.
pub(super) fn values(claims: &Value, name: &str) -> Vec<String> {
    let found = if name.starts_with('/') { claims.pointer(name) } else { claims.get(name) };
    let all = found.map_or(&[][..], |value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
    let text = |value: &Value| match value {
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        _ => None,
    };
    all.iter().filter_map(text).collect()
}

/// Turns a claim that is a text into the list of its words.
pub(super) fn split(claims: &mut Value, name: &str) {
    let found = if name.starts_with('/') { claims.pointer_mut(name) } else { claims.get_mut(name) };
    if let Some(claim) = found
        && let Some(text) = claim.as_str()
    {
        *claim = Value::from_iter(text.split(' '));
    }
}

impl ClaimRule {
    pub(super) fn validate(&self) -> Result<(), String> {
        if self.all_tenants && (self.tenants.is_some() || !self.tenants_claim.is_empty()) {
            return Err("all_tenants contradicts tenants and tenants_claim".into());
        }
        self.tenants.iter().flatten().try_for_each(|name| TenantId::new(name).map(drop))?;
        self.selectors(&Value::Null).map(drop)
    }

    /// The key without which the rule grants nothing.
    pub(super) fn missing_key(&self) -> Option<&'static str> {
        let has_tenants = self.all_tenants || self.tenants.is_some() || !self.tenants_claim.is_empty();
        let keys = [
            ("claims", !self.claims.is_empty()),
            ("roles", self.roles.is_some()),
            ("tenants, tenants_claim or all_tenants", has_tenants),
        ];
        keys.into_iter().find(|(_, is_set)| !is_set).map(|(key, _)| key)
    }

    pub(super) fn is_restricted_admin(&self) -> bool {
        !self.all_tenants && self.roles.iter().flatten().any(|role| *role == Role::Admin)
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

    /// Whether the rule asks for a claim in which OAuth 2 lists scopes.
    pub(super) fn names_scopes(&self) -> bool {
        self.claims.contains_key("scope") || self.claims.contains_key("scp")
    }

    pub(super) fn matches(&self, claims: &Value) -> bool {
        !self.claims.is_empty() && self.claims.iter().all(|(name, wanted)| values(claims, name).contains(wanted))
    }

    pub(super) fn caller(&self, name: String, claims: &Value) -> Result<Caller, String> {
        let names = self.tenants.iter().flatten().cloned().chain(values(claims, &self.tenants_claim));
        // A list of groups also has names that no tenant can have.
        let tenants = (!self.all_tenants).then(|| names.filter_map(|name| TenantId::new(&name).ok()).collect());
        Ok(Caller::new(name, self.roles.clone().unwrap_or_default(), tenants, self.selectors(claims)?.map(Arc::new)))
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
