//! What a file of 0.3.0 or earlier would mean differently today, although it is complete.
//!
//! *Invariants:* a file is only asked for lines that 0.3.0 accepts.
//!
//! *Not here:* entries that lack a key, with which no new node starts either (`file`).

use super::caller::Role;
use super::entry::Entry;
use super::raw::RawWebFile;

/// Why `raw` must be edited before a node of an earlier release is upgraded.
pub(super) fn doubts(raw: &RawWebFile, has_mirror: bool) -> Vec<String> {
    let named = raw.entries().map(|(name, entry)| (format!("access.{name}"), entry));
    let issuers = raw.jwt_issuers.iter().flatten();
    let of_issuers = issuers.flat_map(|section| section.access.iter().map(|entry| (section.subject(entry), entry)));
    let entries: Vec<(String, &Entry)> = named.chain(of_issuers).collect();
    let mut doubts = Vec::new();
    let teams = Vec::from_iter(entries.iter().filter(|(_, entry)| entry.has_selectors()).map(|(name, _)| &**name));
    if !teams.is_empty() && raw.team_access != Some(true) {
        doubts.push(format!(
            "selectors now also restrict a caller's writes, show it its own alerts, rules and targets, and with the \
             role write let it silence its own alerts: check {}, and add the line `team_access: true`",
            teams.join(", ")
        ));
    }
    for (subject, entry) in &entries {
        if entry.is_admin_of_some_tenants() {
            let roles = entry.roles().iter().filter(|role| **role != Role::Admin).map(|role| role.as_str());
            let roles = Vec::from_iter(roles.chain(["tenant_admin", "mirror"])).join(", ");
            doubts.push(format!(
                "{subject} is an admin of some tenants, which can no longer operate the cluster: write \
                 `roles: [{roles}]`, or give it all tenants"
            ));
        }
    }
    if has_mirror && !entries.is_empty() && raw.require_mirror_role != Some(true) {
        let doubt = "a mirror's samples now need a role: add `mirror` to the roles of the other cluster's caller, and \
                     the line `require_mirror_role: true`";
        doubts.push(doubt.to_owned());
    }
    doubts
}
