//! Records which replicas stand by in an election, so that the write path can tell a twin from a server of another pair.
//!
//! *Invariants:* a standby's record never changes who is elected. It counts as long as an elected replica's would.
//!
//! *Not here:* electing (`elections`), what follows from being twins (`ingest::limits::ha`).

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::elected::ElectedReplica;
use super::elections::{FAILOVER_MS, REFRESH_INTERVAL_MS, differ_by_at_least};
use super::state::State;
use crate::messages::HaStandby;
use metrolith_model::TenantId;
use metrolith_model::codec::{ByteReader, Malformed};

/// Many more are no replicas, but sites whose targets have the same label.
const MAX_STANDBYS: usize = 16;

message_command!(37 HaStandby -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let standby = read_message::<HaStandby>(r)?;
    // The election may have expired since.
    if let Some(elected) = election_of(state, &standby) {
        elected.note_standby(standby.replica, standby.arrived_ms);
    }
    Ok(reply(Ok(())))
}

fn election_of<'a>(state: &'a mut State, standby: &HaStandby) -> Option<&'a mut ElectedReplica> {
    state.elected.get_mut(&(TenantId::new(&standby.tenant).ok()?, standby.cluster.clone()))
}

impl ElectedReplica {
    pub(crate) fn standbys_at(&self, now_ms: i64) -> impl Iterator<Item = &String> {
        let recent = self.standbys.iter().filter(move |(_, at_ms)| !differ_by_at_least(now_ms, **at_ms, FAILOVER_MS));
        recent.map(|(name, _)| name)
    }

    /// Whether a record of this standby would tell something new.
    pub(crate) fn awaits_standby(&self, name: &str, now_ms: i64) -> bool {
        match self.standbys.get(name) {
            Some(at_ms) => differ_by_at_least(now_ms, *at_ms, REFRESH_INTERVAL_MS),
            None => self.standbys_at(now_ms).count() < MAX_STANDBYS,
        }
    }

    pub(super) fn note_standby(&mut self, name: String, now_ms: i64) {
        self.standbys.retain(|other, at_ms| *other != name && !differ_by_at_least(now_ms, *at_ms, FAILOVER_MS));
        if self.standbys.len() < MAX_STANDBYS {
            self.standbys.insert(name, now_ms);
        }
    }
}

pub(super) fn collect(state: &State) -> Vec<HaStandby> {
    let standbys = state.elected.iter().flat_map(|((tenant, cluster), elected)| {
        elected.standbys.iter().map(move |(replica, arrived_ms)| HaStandby {
            tenant: tenant.as_str().to_owned(),
            cluster: cluster.clone(),
            replica: replica.clone(),
            arrived_ms: *arrived_ms,
        })
    });
    standbys.collect()
}

pub(super) fn restore(state: &mut State, standbys: &[HaStandby]) -> Result<(), Malformed> {
    for standby in standbys {
        let elected = election_of(state, standby).ok_or(Malformed { what: "HA standby", at: 0 })?;
        elected.standbys.insert(standby.replica.clone(), standby.arrived_ms);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use metrolith_fixtures::golden::golden_list;

    use super::*;
    use crate::replicated::elections::ObserveReplica;
    use crate::replicated::{dispatch, snapshot};
    use metrolith_catalog::meta::protocol;
    use metrolith_ingest::limits::ha::HaReplica;

    fn observe(state: &mut State, name: &str, seen_ms: i64) {
        let replica = HaReplica { tenant: TenantId::new("t").unwrap(), cluster: "c".into(), name: name.into() };
        let command = ObserveReplica { replica, seen_ms, arrived_ms: None, max_clusters: 1 };
        dispatch::apply(state, 1, &command.encode()).unwrap();
    }

    fn standbys(state: &State, now_ms: i64) -> String {
        state.elected.values().flat_map(|elected| elected.standbys_at(now_ms)).map(String::as_str).collect()
    }

    #[test]
    fn a_standby_wins_nothing_outlives_a_snapshot_and_expires() {
        let mut state = State { level: protocol::PAIRS_BY_SENDER, ..State::default() };
        let standby = HaStandby { tenant: "t".into(), cluster: "c".into(), replica: "b".into(), arrived_ms: 50_000 };
        observe(&mut state, "a", 0);
        dispatch::apply(&mut state, 2, &standby.encode()).unwrap();
        assert_eq!(state.elected.values().next().unwrap().replica, "a");
        assert_eq!([79_999, 80_000].map(|now_ms| standbys(&state, now_ms)), ["b", ""]);
        let bytes: Vec<u8> = snapshot::encode(&state).flatten().collect();
        assert_eq!(snapshot::decode(&bytes).unwrap().elected, state.elected);
        golden_list("alerting_standbys_1.bin", &[&standby.encode()[..], &bytes[..]]);
    }

    #[test]
    fn a_predecessor_stands_by_once_snapshots_can_hold_it() {
        for (level, expected) in [(protocol::PAIRS_BY_SENDER - 1, ""), (protocol::PAIRS_BY_SENDER, "a")] {
            let mut state = State { level, ..State::default() };
            observe(&mut state, "a", 0);
            observe(&mut state, "b", 40_000);
            assert_eq!(standbys(&state, 40_000), expected);
        }
    }
}
