//! The parts of a web configuration whose loss would widen access, and how they outlast their lines.
//!
//! Most of the file only grants, so a lost line takes rights away. A restriction works the other way round.
//!
//! *Terms:* the restrictions *in force* are those that the file states, and those that it has *lost*: an earlier
//! version had them. A new text under the key `widened` *lifts* all that are lost.
//!
//! *Invariants:* [`Restrictions::keep`] only ever narrows, and finds the same losses each time that it is repeated.
//!
//! *Not here:* where they are stored (`memory`, `format.md`).

use std::collections::{BTreeMap, BTreeSet};

use jsonwebtoken::Algorithm;
use serde::{Deserialize, Serialize};

use super::entry::Entry;
use metrolith_promql::parse_selector;

/// A protection that holds for all clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Guard {
    Logins,
    /// The file is not one of Prometheus, so users need entries.
    Entries,
    Tls,
    ClientCertificates,
    ClientNames,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Restrictions {
    /// The last text of that key.
    pub(super) widened: Option<String>,
    /// False where the file turns a guard off in so many words.
    pub(super) guards: BTreeMap<Guard, bool>,
    /// The headers in which a person's token replaces the login of a proxy.
    pub(super) headers: BTreeSet<String>,
    /// The entries of users and tokens. One with selectors stays when it is removed, in case it returns without them.
    pub(super) callers: BTreeMap<String, Entry>,
    /// The callers that are left with one of several tenants. Their requests without a header did not mean that one.
    pub(super) must_name_tenant: BTreeSet<String>,
    pub(super) issuers: BTreeMap<String, IssuerRules>,
}

/// What an issuer's tokens allow.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct IssuerRules {
    pub(super) algorithms: Option<Vec<Algorithm>>,
    pub(super) space_separated_claims: BTreeSet<String>,
    /// Every matching entry counts, not only the first.
    pub(super) combine_entries: bool,
    pub(super) access: Vec<Entry>,
}

impl Guard {
    fn describe(self) -> &'static str {
        match self {
            Self::Logins => "the need to log in",
            Self::Entries => "the need for an entry under access",
            Self::Tls => "tls_server_config",
            Self::ClientCertificates => "client_auth_type",
            Self::ClientNames => "client_allowed_sans",
        }
    }
}

impl Restrictions {
    pub(super) fn has(&self, guard: Guard) -> bool {
        self.guards.get(&guard) == Some(&true)
    }

    /// Takes over what `earlier` has and these have lost, unless they lift it. Returns a name for each loss.
    pub(super) fn keep(&mut self, earlier: &Self) -> Vec<String> {
        if self.widened.is_some() && self.widened != earlier.widened {
            return Vec::new();
        }
        self.widened.clone_from(&earlier.widened);
        let mut lost = Vec::new();
        for (guard, is_on) in &earlier.guards {
            if *is_on && !self.guards.contains_key(guard) {
                self.guards.insert(*guard, true);
                lost.push(guard.describe().to_owned());
            }
        }
        for header in &earlier.headers {
            if self.headers.insert(header.clone()) {
                lost.push(format!("the header {header} of jwt_issuers"));
            }
        }
        for (name, entry) in &earlier.callers {
            let keys = self.keep_caller(name, entry, earlier.must_name_tenant.contains(name));
            lost.extend(keys.iter().map(|key| format!("access.{name}.{key}")));
        }
        for (name, rules) in &earlier.issuers {
            let keys = self.issuers.entry(name.clone()).or_insert_with(|| rules.clone()).keep(rules);
            lost.extend(keys.iter().map(|key| format!("{key} of the issuer {name}")));
        }
        lost
    }

    fn keep_caller(&mut self, name: &str, earlier: &Entry, had_to_name_tenant: bool) -> Vec<&'static str> {
        let Some(entry) = self.callers.get_mut(name) else {
            self.callers.extend(earlier.has_selectors().then(|| (name.to_owned(), earlier.clone())));
            return Vec::new();
        };
        let lost = keep_entry(entry, earlier);
        if let (Some([only]), Some(before)) = (entry.tenants.as_deref(), &earlier.tenants)
            && before.contains(only)
            && (before.len() > 1 || had_to_name_tenant)
        {
            self.must_name_tenant.insert(name.to_owned());
        }
        lost
    }
}

impl IssuerRules {
    fn keep(&mut self, earlier: &Self) -> Vec<String> {
        let mut lost = Vec::new();
        if self.algorithms.is_none() && earlier.algorithms.is_some() {
            self.algorithms.clone_from(&earlier.algorithms);
            lost.push("algorithms".to_owned());
        }
        if !self.space_separated_claims.is_superset(&earlier.space_separated_claims) {
            self.space_separated_claims.extend(earlier.space_separated_claims.iter().cloned());
            lost.push("space_separated_claims".to_owned());
        }
        let successors = successors(&earlier.access, &self.access);
        // Each goes before the entry at its index.
        let mut stand_ins = Vec::new();
        for (at, old) in earlier.access.iter().enumerate() {
            let subject = format!("the entry for {:?}", old.claims);
            if let Some(new) = successors[at] {
                let keys = keep_entry(&mut self.access[new], old);
                lost.extend(keys.iter().map(|key| format!("{key} in {subject}")));
            } else if let Some(next) = successors[at..].iter().flatten().min()
                && !self.combine_entries
                && !old.claims.is_empty()
            {
                // Its tokens would match a later entry.
                let mut stand_in = old.clone();
                stand_in.roles = Some(Vec::new());
                stand_ins.push((*next, stand_in));
                lost.push(format!("{subject}, which without combine_entries keeps its tokens from the later entries"));
            }
        }
        stand_ins.sort_by_key(|(next, _)| *next);
        for (next, stand_in) in stand_ins.into_iter().rev() {
            self.access.insert(next, stand_in);
        }
        lost
    }
}

/// For each old entry, the index of the new one that it has become. Entries have no names, so the most alike are paired.
fn successors(old: &[Entry], new: &[Entry]) -> Vec<Option<usize>> {
    let likenesses: [fn(&Entry, &Entry) -> bool; 4] = [
        |a, b| a == b,
        |a, b| {
            (&a.claims, &a.selectors, &a.label_claims) == (&b.claims, &b.selectors, &b.label_claims)
                && a.roles().iter().any(|role| b.roles().contains(role))
        },
        |a, b| a.claims == b.claims,
        |a, b| is_part(&a.claims, &b.claims) || is_part(&b.claims, &a.claims),
    ];
    // An edited entry may come to equal its neighbour, so the unchanged ends are paired by their places.
    let head = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let tail = old[head..].iter().rev().zip(new[head..].iter().rev()).take_while(|(a, b)| a == b).count();
    let mut successors = Vec::from_iter((0..head).map(Some));
    successors.resize(old.len() - tail, None);
    successors.extend((new.len() - tail..new.len()).map(Some));
    let mut unpaired = Vec::from_iter(head..new.len() - tail);
    for is_like in likenesses {
        for (old, successor) in old.iter().zip(&mut successors).filter(|(_, successor)| successor.is_none()) {
            *successor = unpaired.iter().position(|at| is_like(old, &new[*at])).map(|found| unpaired.remove(found));
        }
    }
    successors
}

/// An empty map matches nothing, so it is no part of another.
fn is_part(part: &BTreeMap<String, String>, whole: &BTreeMap<String, String>) -> bool {
    !part.is_empty() && part.iter().all(|(key, value)| whole.get(key) == Some(value))
}

/// Returns the keys that have lost something. Without the line of its key, YAML adds a value to the key above, from
/// where it is removed again.
fn keep_entry(entry: &mut Entry, earlier: &Entry) -> Vec<&'static str> {
    let mut lost = Vec::new();
    if let Some(before) = &earlier.label_claims
        && entry.label_claims.as_ref().is_none_or(|now| now != before && is_part(now, before))
    {
        entry.claims.retain(|name, value| before.get(name) != Some(value) || earlier.claims.contains_key(name));
        entry.label_claims = Some(before.clone());
        lost.push("label_claims");
    }
    if entry.claims != earlier.claims && is_part(&entry.claims, &earlier.claims) {
        entry.claims.clone_from(&earlier.claims);
        lost.push("claims");
    }
    let Some(before) = &earlier.selectors else { return lost };
    let selectors = match &entry.selectors {
        Some(now) => now.iter().map(|selector| unshortened(selector, now, before).clone()).collect(),
        None => {
            let is_selector = |name: &str| before.iter().any(|selector| selector == name);
            entry.tenants.iter_mut().for_each(|tenants| tenants.retain(|name| !is_selector(name)));
            entry.roles.iter_mut().for_each(|roles| roles.retain(|role| !is_selector(role.as_str())));
            before.clone()
        }
    };
    if entry.selectors.as_ref() != Some(&selectors) {
        entry.selectors = Some(selectors);
        lost.push("selectors");
    }
    lost
}

/// The earlier selector from which `selector` is left, as a long one takes several lines. Or else `selector` itself.
fn unshortened<'a>(selector: &'a String, now: &[String], before: &'a [String]) -> &'a String {
    let count = |all: &[String], text: &String| all.iter().filter(|other| *other == text).count();
    if count(now, selector) <= count(before, selector) {
        return selector;
    }
    // `Entry::validate` has parsed them before.
    let matchers = |text: &str| parse_selector(text).unwrap_or_default();
    let left = matchers(selector);
    let is_longer = |text: &&String| {
        let whole = matchers(text);
        left.iter().all(|it| whole.contains(it)) && whole.iter().any(|it| !left.contains(it))
    };
    before.iter().filter(|text| count(now, text) < count(before, text)).find(is_longer).unwrap_or(selector)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_has_lost_all_that_told_it_from_its_neighbour_stays_itself() {
        let wide: Entry = serde_json::from_str(r#"{"claims": {"group": "a"}, "roles": ["read"]}"#).unwrap();
        let mut narrow = wide.clone();
        narrow.selectors = Some(vec!["up".to_owned()]);
        let rules = |access| IssuerRules { access, ..IssuerRules::default() };
        for before in [[&narrow, &wide], [&wide, &narrow]].map(|both| rules(both.map(Entry::clone).to_vec())) {
            let mut after = rules(vec![wide.clone(); 2]);
            assert_eq!(after.keep(&before).len(), 1);
            assert_eq!(after, before);
        }
    }
}
