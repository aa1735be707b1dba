//! The Alertmanager's commands in the alerting group's log, and their effects.
//!
//! *Invariants:* a rejected command changes nothing. A command may be applied twice, because proposals are retried.
//!
//! *Not here:* the meaning of fields (`proto/metrolith/v1/alertmanager.proto`), locking (`handle`).

use std::sync::Arc;

use prost::Message;

use super::codec::{decode_config, decode_object, decode_silence};
use super::data::{Objects, State, TenantState};
use super::feed::Changes;
use super::{alerts, groups};
use crate::alertmanager::messages::{
    AnnounceDispatcher, Forget, PutAlerts, PutSilences, SetConfig, SetFile, SetObjects, UpdateGroups,
};
use crate::replicated::command::{Command, CommandReply, VERSION, message_command, reply};
use crate::replicated::state::CommandRejection;
use metrolith_model::codec::{ByteReader, Malformed, put_varint};
use metrolith_model::{NodeId, TenantId};
use metrolith_rules::alertmanager::silence::SilenceId;

type Outcome<T> = Result<T, CommandRejection>;

/// The application of one entry.
pub(super) struct Applying<'a> {
    pub state: &'a mut State,
    pub index: u64,
    pub changes: &'a mut Changes,
}

macro_rules! commands {
    ($($kind:literal $message:ident => $apply:ident -> $reply:ty;)*) => {
        $(message_command!($kind $message -> $reply);)*

        /// Whether an entry of the alerting group belongs to the Alertmanager.
        pub(crate) fn is_command(entry: &[u8]) -> bool {
            matches!(entry, [VERSION, kind, ..] if [$($kind),*].contains(kind))
        }

        impl Applying<'_> {
            /// Returns the encoded reply.
            pub(super) fn apply(self, entry: &[u8]) -> Vec<u8> {
                match entry {
                    $([VERSION, $kind, payload @ ..] => {
                        let command = $message::decode(payload).map_err(|_| malformed("message"));
                        reply::<$reply>(command.and_then(|command| self.$apply(command)))
                    })*
                    _ => reply::<()>(Err(malformed("command"))),
                }
            }
        }
    };
}

commands! {
    26 SetFile => set_file -> ();
    27 SetConfig => set_config -> ();
    28 PutAlerts => put_alerts -> u64;
    29 PutSilences => put_silences -> ();
    30 Forget => forget -> ();
    31 UpdateGroups => update_groups -> Vec<u64>;
    32 AnnounceDispatcher => announce_dispatcher -> ();
    38 SetObjects => set_objects -> ();
}

impl Applying<'_> {
    fn set_file(self, command: SetFile) -> Outcome<()> {
        let State { file, file_digests, .. } = self.state;
        file_digests.retain(|node, _| node.0 != command.node && !command.departed.contains(&node.0));
        let proposed = command.config.map(decode_config);
        file_digests.extend(proposed.as_ref().map(|config| (NodeId(command.node), config.digest)));
        if (proposed.is_some() || file_digests.is_empty()) && *file != proposed {
            (*file, self.changes.is_file_changed) = (proposed, true);
        }
        Ok(())
    }

    fn set_config(self, command: SetConfig) -> Outcome<()> {
        let (tenant, config) = (tenant(&command.tenant)?, command.config.map(decode_config));
        self.state.change(&tenant, |state| {
            self.changes.of(&tenant).is_reset = command.clears_state || state.config != config;
            if command.clears_state {
                *state = TenantState::default();
            }
            state.config = config;
        });
        Ok(())
    }

    fn set_objects(self, command: SetObjects) -> Outcome<()> {
        let tenant = tenant(&command.tenant)?;
        self.state.change(&tenant, |state| {
            let mut by_name = state.objects.by_name.clone();
            for name in &command.removed {
                by_name.remove(name);
            }
            by_name.extend(command.objects.into_iter().map(decode_object));
            let objects = Objects::new(by_name);
            self.changes.of(&tenant).is_reset = objects.digest != state.objects.digest;
            state.objects = Arc::new(objects);
        });
        Ok(())
    }

    fn put_alerts(self, command: PutAlerts) -> Outcome<u64> {
        let tenant = tenant(&command.tenant)?;
        self.state.change(&tenant, |state| alerts::put(state, &tenant, &command, self.index, self.changes))
    }

    fn put_silences(self, command: PutSilences) -> Outcome<()> {
        let tenant = tenant(&command.tenant)?;
        let decode = |silence| decode_silence(silence).map(Arc::new).ok_or_else(|| malformed("silence"));
        let (changed, created) = (command.changed.map(decode).transpose()?, command.created.map(decode).transpose()?);
        self.state.change(&tenant, |state| {
            let stored = changed.as_ref().and_then(|changed| state.silences.get(&changed.id));
            let is_repeat = match &created {
                Some(created) => state.silences.contains_key(&created.id),
                None => stored == changed.as_ref(),
            };
            if is_repeat {
                return Ok(());
            }
            if changed.is_some() && stored.is_none_or(|stored| stored.updated_at != command.based_on) {
                return Err(CommandRejection::Stale);
            }
            let (count, limit) = (state.silences.len() as u64, command.max_count);
            if created.is_some() && limit > 0 && count >= limit {
                return Err(CommandRejection::Invalid(format!(
                    "exceeded maximum number of silences: {count} (limit: {limit}), expired ones included: raise \
                     limits.alertmanager_max_silences_count"
                )));
            }
            let (growth, limit) = (created.as_ref().map_or(0, |new| new.compiled_bytes), command.max_compiled_bytes);
            if growth > 0 && limit > 0 && state.silences_bytes + u64::from(growth) > limit {
                return Err(CommandRejection::Invalid(format!(
                    "the regular expressions of all silences would take more than {limit} bytes: match with = or !="
                )));
            }
            for silence in changed.into_iter().chain(created) {
                self.changes.of(&tenant).silences.insert(silence.id);
                state.insert_silence(silence);
            }
            state.silences_version = self.index;
            Ok(())
        })
    }

    /// Ages count from the newest pulse, so that nothing is forgotten between an outage and its grace.
    fn forget(self, command: Forget) -> Outcome<()> {
        let (tenant, now) = (tenant(&command.tenant)?, self.state.pulse_ms);
        let (changes, age) = (self.changes.of(&tenant), |ends_at| now.saturating_sub(ends_at));
        self.state.change(&tenant, |state| {
            for fingerprint in command.alerts {
                if state.alert(fingerprint).is_some_and(|alert| age(alert.known_end()) >= command.alert_retention_ms) {
                    state.remove_alert(fingerprint);
                    changes.alerts.insert(fingerprint);
                }
            }
            for id in command.silences.iter().filter_map(|id| SilenceId::from_slice(id).ok()) {
                if state.silences.get(&id).is_some_and(|silence| age(silence.ends_at) >= command.silence_retention_ms) {
                    state.remove_silence(id);
                    state.silences_version = self.index;
                    changes.silences.insert(id);
                }
            }
        });
        Ok(())
    }

    fn update_groups(self, command: UpdateGroups) -> Outcome<Vec<u64>> {
        let tenants = command.updates.iter().map(|update| tenant(&update.tenant)).collect::<Outcome<Vec<_>>>()?;
        let versions = tenants.iter().zip(command.updates).map(|(tenant, update)| {
            let id = update.id;
            if !self.state.change(tenant, |state| groups::update(state, update, self.index)) {
                return 0;
            }
            self.changes.of(tenant).groups.insert(id);
            self.index
        });
        Ok(versions.collect())
    }

    fn announce_dispatcher(self, command: AnnounceDispatcher) -> Outcome<()> {
        match command.dispatches {
            true => self.state.dispatchers.insert(NodeId(command.node)),
            false => self.state.dispatchers.remove(&NodeId(command.node)),
        };
        Ok(())
    }
}

fn tenant(name: &str) -> Outcome<TenantId> {
    TenantId::new(name).map_err(|_| malformed("tenant"))
}

fn malformed(what: &str) -> CommandRejection {
    CommandRejection::Invalid(format!("malformed {what} in an entry of the Alertmanager"))
}

impl CommandReply for Vec<u64> {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.len() as u64);
        self.iter().for_each(|version| put_varint(out, *version));
    }

    fn read(r: &mut ByteReader<'_>) -> Result<Self, Malformed> {
        (0..r.count("versions")?).map(|_| r.varint("version")).collect()
    }
}
