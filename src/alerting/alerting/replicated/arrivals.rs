//! The senders of all tenants, and the command that reports their requests.
//!
//! A sender's requests may reach any node, and another node evaluates the rules. The alerting group's log joins them,
//! and keeps the result across restarts.
//!
//! *Not here:* the estimate for one sender (`sender`), when the command is proposed (`waits`).

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::state::State;
use crate::alerting::messages::{RecordArrivals, Sender, SenderReport, Senders};
use crate::codec::{ByteReader, Malformed};

const PRUNE_INTERVAL_MS: u64 = 60_000;

message_command!(22 RecordArrivals -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let RecordArrivals { now_ms, reports } = read_message(r)?;
    state.senders.prune(now_ms);
    for SenderReport { tenant, sender, arrival, measured, jobs } in reports {
        let senders = &mut state.senders.tenants.entry(tenant).or_default().senders;
        match senders.get_mut(&sender) {
            Some(known) => {
                arrival.into_iter().for_each(|arrival| known.observe(arrival));
                known.jobs |= jobs;
            }
            None => senders.extend(measured.map(|measured| (sender, measured))),
        }
    }
    Ok(reply(Ok(())))
}

impl Senders {
    pub(in crate::alerting) fn of<'a>(&'a self, tenant: &str) -> impl Iterator<Item = (&'a u32, &'a Sender)> + use<'a> {
        self.tenants.get(tenant).into_iter().flat_map(|tenant| &tenant.senders)
    }

    pub(in crate::alerting) fn contains(&self, tenant: &str, sender: u32) -> bool {
        self.tenants.get(tenant).is_some_and(|tenant| tenant.senders.contains_key(&sender))
    }

    /// Removes outdated senders, unless that was done recently.
    pub(in crate::alerting) fn prune(&mut self, now_ms: i64) {
        if now_ms.abs_diff(self.pruned_ms) < PRUNE_INTERVAL_MS {
            return;
        }
        self.pruned_ms = now_ms;
        self.tenants.retain(|_, tenant| {
            tenant.senders.retain(|_, sender| !sender.is_outdated(now_ms));
            !tenant.senders.is_empty()
        });
    }
}
