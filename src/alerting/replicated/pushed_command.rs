//! The command that changes pushed groups, and their section of a snapshot.
//!
//! *Not here:* the groups (`pushed`), when the command is proposed (`api`, `scrape::internal`).

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::pushed::Pushed;
use super::state::{CommandRejection, State};
use crate::messages::{ChangePushed, PushAction, PushedSection};
use metrolith_model::TenantId;
use metrolith_model::codec::{ByteReader, Malformed};

impl ChangePushed {
    /// Removes the tenant's groups that were last pushed before `before_ms`.
    pub fn expire(tenant: &TenantId, before_ms: i64, now_ms: i64) -> Self {
        Self { tenant: tenant.as_str().into(), action: PushAction::Expire.into(), before_ms, now_ms, ..Self::default() }
    }
}

message_command!(25 ChangePushed -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    Ok(reply(state.pushed.apply(read_message(r)?).map_err(CommandRejection::Invalid)))
}

pub(crate) fn restore(state: &mut State, section: Option<&PushedSection>) -> Result<(), Malformed> {
    if let Some(section) = section {
        state.pushed = Pushed::from_section(section).ok_or(Malformed { what: "pushed groups", at: 0 })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::replicated::{dispatch, snapshot};
    use metrolith_model::Labels;

    const NOW: i64 = 1_800_000_000_000;

    /// Each family has 10,000 bytes. Three fit for a tenant, and four in all.
    fn change(action: PushAction, job: &str, families: &str) -> ChangePushed {
        ChangePushed {
            action: action.into(),
            key: Labels::from_pairs([("job", job)]).canonical().into(),
            families: families.chars().map(|name| (name.to_string(), vec![0; 10_000])).collect(),
            max_tenant_bytes: 35_000,
            max_total_bytes: 45_000,
            ..ChangePushed::expire(&TenantId::anonymous(), 0, NOW)
        }
    }

    /// Returns the groups as `job:families`, or the rejection. Every state must survive a snapshot.
    fn run(state: &mut State, change: ChangePushed) -> String {
        state.level = 11;
        let reply = dispatch::apply(state, 1, &Command::encode(&change)).unwrap();
        assert_eq!(snapshot::decode(&snapshot::encode(state).collect::<Vec<_>>().concat()).unwrap(), *state);
        if let Err(rejection) = ChangePushed::decode_reply(&reply).unwrap() {
            return rejection.to_string();
        }
        let groups = state.pushed.tenants.values().flat_map(|groups| &groups.by_key);
        let groups = groups
            .map(|(key, group)| format!("{}:{}", key.get("job"), String::from_iter(group.families.keys().cloned())));
        groups.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn groups_are_replaced_merged_and_deleted_within_their_limits() {
        let state = &mut State::default();
        assert_eq!(run(state, change(PushAction::Replace, "j", "ab")), "j:ab");
        assert_eq!(run(state, change(PushAction::Merge, "j", "bc")), "j:abc");
        assert!(run(state, change(PushAction::Merge, "j", "d")).ends_with("limits.max_pushed_bytes"));
        assert!(state.pushed.tenants[&TenantId::anonymous()].by_key.values().all(|group| group.failed_ms == NOW));
        let other = ChangePushed { tenant: "other".into(), ..change(PushAction::Replace, "k", "ab") };
        assert!(run(state, other.clone()).ends_with("pushgateway.max_total_bytes"));
        assert_eq!(state.pushed.tenants.len(), 1);
        assert_eq!(run(state, ChangePushed { max_tenant_bytes: 1, ..change(PushAction::Replace, "j", "d") }), "j:d");
        assert_eq!(run(state, other), "j:d k:ab");
        assert_eq!(run(state, change(PushAction::Delete, "k", "")), "j:d k:ab");
        assert_eq!(run(state, change(PushAction::Delete, "j", "")), "k:ab");
    }

    #[test]
    fn expiry_spares_newer_groups_and_later_forgets_the_tenant() {
        let (state, tenant) = (&mut State::default(), TenantId::anonymous());
        run(state, change(PushAction::Replace, "old", "a"));
        run(state, ChangePushed { now_ms: NOW + 10, ..change(PushAction::Replace, "new", "a") });
        assert_eq!(run(state, ChangePushed::expire(&tenant, NOW + 10, NOW + 20)), "new:a");
        assert_eq!(run(state, ChangePushed::expire(&tenant, NOW + 11, NOW + 20)), "");
        assert_eq!([1_000, 400_000].map(|ms| state.pushed.tenants[&tenant].has_expired(0, NOW + ms)), [false, true]);
        run(state, ChangePushed::expire(&tenant, 0, NOW + 400_000));
        assert!(state.pushed.tenants.is_empty());
    }

    #[test]
    fn pushes_wait_after_a_burst_but_not_for_a_wrong_clock() {
        let state = &mut State::default();
        let costly = ChangePushed { total_cost_us: 6_000_000, ..change(PushAction::Replace, "j", "") };
        run(state, costly.clone());
        assert_eq!(state.pushed.debt.delay(NOW), None);
        run(state, costly);
        let delays = [0, 2_000, -3_600_000].map(|ms| state.pushed.debt.delay(NOW + ms));
        assert_eq!(delays, [Some(Duration::from_secs(2)), None, None]);
    }
}
