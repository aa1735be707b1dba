//! Former public names of `raft`, for users of the library. A module `x` re-exports `in_x`.
//!
//! *Invariants:* this crate uses none of them.
//!
//! *Not here:* items that changed their meaning or signature (`docs/library.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::raft::group::ReadIndexResult;
use crate::raft::members::ChangeResult;
use crate::raft::{Group, GroupId, Host, Members, Peer, RaftError, ReplicaId, ReplicaStatuses, Router};

pub(super) mod in_raft {
    pub use crate::raft::{AppliedEntry as Applied, ReplicaActivity as Activity, ReplicaStatuses as Standings};
}

#[doc(hidden)]
impl Group {
    pub fn is_even(&self) -> bool {
        self.is_fully_replicated()
    }

    pub fn is_alone(&self) -> bool {
        self.is_sole_replica()
    }

    pub fn keep_clock(&self, enabled: bool) {
        self.set_timers_enabled(enabled)
    }

    pub fn flushed_index(&self) -> u64 {
        self.durable_index()
    }

    pub async fn lead_read_index(&self) -> ReadIndexResult {
        self.leader_read_index().await
    }

    pub async fn succeed(&self) -> Result<(), RaftError> {
        self.force_election().await
    }

    pub fn decided_members(&self) -> Option<Members> {
        self.committed_members()
    }

    pub async fn led_members(&self) -> Option<Members> {
        self.members_if_leader().await
    }

    pub fn votes(&self) -> bool {
        self.is_voter()
    }

    pub fn silent_for(&self) -> BTreeMap<ReplicaId, Option<Duration>> {
        self.time_since_response()
    }

    pub fn unheard(&self) -> BTreeSet<ReplicaId> {
        self.never_responded()
    }

    pub async fn found(&self, members: &BTreeMap<ReplicaId, Peer>) -> ChangeResult {
        self.bootstrap(members).await
    }

    pub async fn read_index_by(&self, statuses: &ReplicaStatuses) -> Result<u64, super::RaftError> {
        self.read_index_from(statuses).await
    }
}

#[doc(hidden)]
impl Host {
    pub fn log_extent(&self) -> u64 {
        self.log_bytes()
    }

    pub fn takes_leads(&self) -> bool {
        self.accepts_leadership()
    }

    pub fn take_leads(&self, accepts: bool) {
        self.set_accepts_leadership(accepts)
    }

    pub fn standings(&self, groups: impl IntoIterator<Item = GroupId>) -> Bytes {
        self.replica_statuses(groups)
    }
}

#[doc(hidden)]
impl ReplicaStatuses {
    pub async fn ask(groups: &[&Group]) -> Self {
        Self::fetch(groups).await
    }
}

#[doc(hidden)]
impl Router {
    pub fn paced(self, snapshot_bytes_per_second: u64) -> Self {
        self.with_snapshot_rate(snapshot_bytes_per_second)
    }
}
