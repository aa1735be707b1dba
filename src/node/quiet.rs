//! Quiesces idle groups: they stop ticking and sending heartbeats, so hundreds of them cost almost nothing.
//!
//! *Invariants:*
//! - Safety depends only on Raft. This module only switches timers on and off.
//! - Followers quiesce first, and only while the leader's node responds to probes. A leader waits twice as long, so no
//!   ticking follower misses its heartbeats.
//! - Replicas wake on any activity in their group, or when the leader's node becomes unreachable.
//! - Meta never quiesces.
//!
//! *Not here:* elections and leases (`raft`).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::env::Clock;
use crate::meta::META;
use crate::model::NodeId;
use crate::peers::Pulses;
use crate::raft::{Activity, Group, GroupId, Host, Metrics};

const CHECK: Duration = Duration::from_millis(250);
/// Minimum idle time before quiescing, long enough for a group that lost its leader to elect another.
pub const LEAST: Duration = Duration::from_secs(3);
/// A node that has not responded for this long is considered dead.
const DEAD: Duration = Duration::from_secs(1);

/// Quiesces and wakes the groups of this node.
pub struct Quiet {
    pub host: Host,
    pub pulses: Pulses,
    pub clock: Arc<dyn Clock>,
    /// Idle time after which a follower quiesces.
    pub after: Duration,
    pub metrics: Metrics,
}

/// The last observed activity of a group.
struct Seen {
    activity: Activity,
    since: Duration,
    quiet: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    Stay,
    FallSilent,
    Wake,
}

/// The inputs for deciding whether a replica quiesces or wakes.
#[derive(Debug, Clone, Copy)]
struct Situation {
    quiet: bool,
    idle: Duration,
    leads: bool,
    /// Whether every member has all entries. Only known on the leader.
    even: bool,
    /// Whether the group has a leader on a reachable node.
    led: bool,
}

fn decide(now: Situation, after: Duration) -> Turn {
    let Situation { quiet, idle, leads, even, led } = now;
    match (quiet, leads) {
        (true, false) if !led => Turn::Wake,
        (true, true) if !even => Turn::Wake,
        (false, false) if led && idle >= after => Turn::FallSilent,
        (false, true) if even && idle >= after * 2 => Turn::FallSilent,
        _ => Turn::Stay,
    }
}

impl Quiet {
    /// Runs until dropped. Groups that are quiesced at that point stay so until their next activity.
    pub async fn run(self) {
        let mut seen: HashMap<GroupId, Seen> = HashMap::new();
        loop {
            tokio::time::sleep(CHECK).await;
            let groups: Vec<Group> = self.host.groups().into_iter().filter(|group| group.id() != META).collect();
            // A single-replica group does not tick anyway.
            let groups: Vec<Group> = groups.into_iter().filter(|group| !group.is_alone()).collect();
            let now = self.clock.monotonic();
            let alive = |node: NodeId| self.pulses.is_alive(node, now, DEAD);
            seen.retain(|id, _| self.host.group(*id).is_some());
            groups.iter().for_each(|group| self.look(group, now, &alive, &mut seen));
            self.metrics.quiet_groups.set(seen.values().filter(|seen| seen.quiet).count() as i64);
        }
    }

    fn look(&self, group: &Group, now: Duration, alive: &dyn Fn(NodeId) -> bool, seen: &mut HashMap<GroupId, Seen>) {
        let activity = group.activity();
        let known =
            seen.entry(group.id()).or_insert_with(|| Seen { activity: activity.clone(), since: now, quiet: false });
        if known.activity != activity {
            let woken = std::mem::replace(known, Seen { activity, since: now, quiet: false }).quiet;
            if woken {
                group.keep_clock(true);
            }
            return;
        }
        let leads = group.is_leader();
        let situation = Situation {
            quiet: known.quiet,
            idle: now.saturating_sub(known.since),
            leads,
            even: leads && group.is_even(),
            led: group.leader().is_some_and(|(_, node)| alive(node)),
        };
        let turn = decide(situation, self.after);
        if turn != Turn::Stay {
            known.quiet = turn == Turn::FallSilent;
            known.since = now;
            group.keep_clock(!known.quiet);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_secs(10);

    fn follower(quiet: bool, idle: u64, led: bool) -> Turn {
        decide(Situation { quiet, idle: Duration::from_secs(idle), leads: false, even: false, led }, AFTER)
    }

    fn leader(quiet: bool, idle: u64, even: bool) -> Turn {
        decide(Situation { quiet, idle: Duration::from_secs(idle), leads: true, even, led: false }, AFTER)
    }

    #[test]
    fn a_follower_falls_silent_before_its_leader() {
        assert_eq!((follower(false, 9, true), leader(false, 9, true)), (Turn::Stay, Turn::Stay));
        assert_eq!((follower(false, 10, true), leader(false, 10, true)), (Turn::FallSilent, Turn::Stay));
        assert_eq!((follower(true, 20, true), leader(false, 20, true)), (Turn::Stay, Turn::FallSilent));
    }

    #[test]
    fn nobody_falls_silent_who_is_not_led_or_has_somebody_behind() {
        assert_eq!(follower(false, 99, false), Turn::Stay);
        assert_eq!(leader(false, 99, false), Turn::Stay);
    }

    #[test]
    fn a_silent_follower_wakes_when_its_leader_is_gone_and_a_leader_when_somebody_is_behind() {
        assert_eq!(follower(true, 99, false), Turn::Wake);
        assert_eq!(leader(true, 99, false), Turn::Wake);
    }
}
