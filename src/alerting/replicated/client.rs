//! Client of the alerting group, usable on any node with a replica. It proposes to the leader and reads the local
//! state.
//!
//! *Invariants:* a reply means that the leader has applied the command. The local state may lag behind;
//! [`Client::barrier`] waits for it to catch up.
//!
//! *Not here:* the effects of commands (`state`), leader election (`raft`).

use std::time::Duration;

use super::command::Command;
use super::definition::GroupKey;
use super::if_version::IfVersion;
use super::machine::AlertingStateHandle;
use super::state::CommandRejection;
use crate::messages::RaiseLevel;
use metrolith_catalog::meta;
use metrolith_catalog::meta::protocol::VERSIONED_CHANGES;
use metrolith_model::error::{Error, HasKind, Kind};
use metrolith_raft::{Group, GroupId, Host};

/// How long a request waits for the local replica on a starting node.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to the alerting group. Clones share its state.
#[derive(Clone, metrolith_macros::SendSync)]
pub struct Client {
    pub host: Host,
    /// The state applied by the local replica.
    pub state: AlertingStateHandle,
    /// Used to reach the other nodes.
    pub meta: meta::Client,
}

impl Client {
    /// This node's replica.
    pub fn group(&self) -> Option<Group> {
        self.host.group(GroupId::ALERTING)
    }

    /// How long to wait for a proposal or a barrier, if `floor` suits a fast network and fast disks.
    pub(crate) fn deadline(&self, floor: Duration) -> Duration {
        self.host.timing().deadline(floor)
    }

    /// Waits briefly for the local replica. A node that has just started or joined does not have one yet. Returns `Ok`
    /// if meta does not list the alerting group.
    pub async fn wait_for_replica(&self) -> Result<(), Error> {
        let started_at = self.meta.clock.monotonic();
        loop {
            let group_exists = self.meta.views.current().groups.contains_key(&GroupId::ALERTING);
            let has_timed_out = self.meta.clock.monotonic() - started_at >= self.deadline(START_TIMEOUT);
            match self.group_client() {
                Err(e) if group_exists && has_timed_out => return Err(e),
                Err(_) if !has_timed_out => tokio::time::sleep(START_POLL_INTERVAL).await,
                _ => return Ok(()),
            }
        }
    }

    /// Returns a client of the alerting group. It reuses meta's client type, which forwards to any group's leader.
    fn group_client(&self) -> Result<meta::Client, Error> {
        let message = "this node has no replica of the alerting group yet: retry in a few seconds, as the group \
                       starts after the node";
        let group = self.group().ok_or_else(|| Error::new(Kind::Unavailable, message))?;
        Ok(meta::Client { group, ..self.meta.clone() })
    }

    /// Proposes a command and returns its reply.
    pub async fn propose<C: Command>(&self, command: &C) -> Result<Result<C::CommandReply, CommandRejection>, Error> {
        self.record_level().await?;
        self.send(command).await
    }

    /// Proposes a change of a group. It is rejected as stale if the group has another version than `seen`.
    pub async fn propose_if<C: Command>(
        &self,
        (key, seen): (&GroupKey, Option<u64>),
        command: &C,
    ) -> Result<Result<C::CommandReply, CommandRejection>, Error> {
        if let Some(version) = seen {
            if self.meta.views.current().protocol_level() >= VERSIONED_CHANGES {
                return self.propose(&IfVersion { key, version, command }).await;
            }
            self.barrier().await?;
            if self.state.read().version_of(key) != version {
                return Ok(Err(CommandRejection::Stale));
            }
        }
        self.propose(command).await
    }

    /// Makes sure that the next command is applied at the level that this node sees.
    async fn record_level(&self) -> Result<(), Error> {
        let level = self.meta.views.current().protocol_level();
        if level <= self.state.read().level {
            return Ok(());
        }
        let reply = self.send(&RaiseLevel { level }).await?;
        reply.map_err(|rejection| Error::new(Kind::Internal, format!("record protocol level {level}: {rejection}")))
    }

    async fn send<C: Command>(&self, command: &C) -> Result<Result<C::CommandReply, CommandRejection>, Error> {
        let reply = self.group_client()?.propose_entry(command.encode()).await;
        let reply = reply.map_err(|e| Error::new(e.kind(), e.to_string()))?;
        C::decode_reply(&reply)
            .map_err(|e| Error::new(Kind::Internal, format!("decode the alerting group's reply: {e}")))
    }

    /// Waits until this node sees another leader, or none. A request to a leader that has vanished hangs much longer.
    pub(crate) async fn leader_change(&self) {
        let leader = || self.group().and_then(|group| group.leader());
        let first = leader();
        while leader() == first {
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    }

    /// Waits until the local replica has applied every command acknowledged before this call.
    pub async fn barrier(&self) -> Result<(), Error> {
        let result = self.group_client()?.barrier().await;
        result.map(drop).map_err(|e| Error::new(e.kind(), e.to_string()))
    }
}
