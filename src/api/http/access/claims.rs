//! The section `access` of an issuer: what the claims of a verified token allow.
//!
//! *Invariants:* claims, roles and tenants have no default. A claim that a rule needs and a token lacks grants nothing.
//!
//! *Not here:* verifying tokens (`issuers`).

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::grants::{Caller, Role, parse_filter};
use super::yaml::{list, present};
use crate::model::{LabelFilter, MatchOp, Matcher, TenantId};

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

impl ClaimRule {
    pub(super) fn validate(&self) -> Result<(), String> {
        if self.all_tenants && (self.tenants.is_some() || !self.tenants_claim.is_empty()) {
            return Err("all_tenants contradicts tenants and tenants_claim".into());
        }
        self.tenants.iter().flatten().try_for_each(|name| TenantId::new(name).map(drop))?;
        self.filter(&Value::Null).map(drop)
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

    pub(super) fn matches(&self, claims: &Value) -> bool {
        !self.claims.is_empty() && self.claims.iter().all(|(name, wanted)| values(claims, name).contains(wanted))
    }

    pub(super) fn caller(&self, name: String, claims: &Value) -> Result<Caller, String> {
        let names = self.tenants.iter().flatten().cloned().chain(values(claims, &self.tenants_claim));
        // A list of groups also has names that no tenant can have.
        let tenants = (!self.all_tenants).then(|| names.filter_map(|name| TenantId::new(&name).ok()).collect());
        Ok(Caller::person(name, self.roles.clone().unwrap_or_default(), tenants, self.filter(claims)?))
    }

    fn filter(&self, claims: &Value) -> Result<Option<LabelFilter>, String> {
        let fixed = self.selectors.as_ref().map(|all| parse_filter(all.iter().map(String::as_str))).transpose()?;
        let Some(labels) = &self.label_claims else { return Ok(fixed) };
        let mut matchers = Vec::new();
        for (label, claim) in labels {
            let allowed = Vec::from_iter(values(claims, claim).iter().map(|value| regex::escape(value)));
            matchers.push(Matcher::new(label, MatchOp::Regex, &allowed.join("|"))?);
        }
        let is_complete = !matchers.is_empty() && !matchers.iter().any(Matcher::matches_empty);
        let claimed = LabelFilter::any_of(is_complete.then_some(matchers).as_slice())?;
        Ok(Some(match fixed {
            Some(fixed) => fixed.and(&claimed)?,
            None => claimed,
        }))
    }
}
