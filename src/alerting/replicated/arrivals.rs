//! The senders of all tenants, and the command that reports their requests.
//!
//! A sender's requests may reach any node, and another node evaluates the rules. The alerting group's log joins them,
//! and keeps the result across restarts.
//!
//! *Not here:* the estimate for one sender (`sender`), results that lack samples (`late`), when the command is proposed
//! (`ruler::waits`).

use super::codec::read_message;
use super::command::{Command, message_command, reply};
use super::late::LateArrivals;
use super::state::State;
use crate::messages::{RecordArrivals, Sender, SenderReport, Senders};
use metrolith_model::codec::{ByteReader, Malformed};

const PRUNE_INTERVAL_MS: u64 = 60_000;

message_command!(22 RecordArrivals -> ());

pub(super) fn apply(state: &mut State, _: u64, r: &mut ByteReader<'_>) -> Result<Vec<u8>, Malformed> {
    let RecordArrivals { now_ms, reports } = read_message(r)?;
    state.senders.prune(now_ms);
    let mut late = LateArrivals::default();
    for SenderReport { tenant, sender, arrival, measured, jobs, backlog, metrics, replaces, predecessor } in reports {
        if let Some(predecessor) = predecessor {
            late.add(tenant, &predecessor, predecessor.late);
            continue;
        }
        let senders = &mut state.senders.tenants.entry(tenant.clone()).or_default().senders;
        replaces.iter().for_each(|part| drop(senders.remove(part)));
        match senders.get_mut(&sender) {
            Some(known) => {
                backlog.into_iter().for_each(|backlog| known.observe_backlog(backlog));
                arrival.into_iter().for_each(|arrival| known.observe(arrival));
                known.jobs |= jobs;
                known.metrics.iter_mut().zip(metrics).for_each(|(known, bits)| *known |= bits);
            }
            None => senders.extend(measured.map(|measured| (sender, measured))),
        }
        if let Some(known) = senders.get_mut(&sender) {
            let samples = known.take_late(now_ms);
            late.add(tenant, known, samples);
        }
    }
    late.record(state, now_ms);
    Ok(reply(Ok(())))
}

impl Senders {
    pub(crate) fn get(&self, tenant: &str, sender: u32) -> Option<&Sender> {
        self.tenants.get(tenant)?.senders.get(&sender)
    }

    /// Whether a command would remove something, even without reports.
    pub(crate) fn needs_pruning(&self, now_ms: i64) -> bool {
        let mut senders = self.tenants.values().flat_map(|tenant| tenant.senders.values());
        now_ms.abs_diff(self.pruned_ms) >= PRUNE_INTERVAL_MS && senders.any(|sender| sender.is_forgotten(now_ms))
    }

    /// Removes what is forgotten, unless that was done recently.
    fn prune(&mut self, now_ms: i64) {
        if now_ms.abs_diff(self.pruned_ms) < PRUNE_INTERVAL_MS {
            return;
        }
        self.pruned_ms = now_ms;
        self.late.retain(|period| !period.is_forgotten(now_ms));
        self.tenants.retain(|_, tenant| {
            tenant.senders.retain(|_, sender| !sender.is_forgotten(now_ms));
            !tenant.senders.is_empty()
        });
    }
}
