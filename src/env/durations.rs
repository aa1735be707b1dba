//! The durations of failure detection, whose order matters. A change that breaks the order does not compile.
//!
//! *Invariants:* these are the values on a fast network and fast disks. `peers::timing` extends them by what it measures.
//!
//! *Not here:* timeouts and intervals that depend on no other.

use std::time::Duration;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// The time between two probes of a watched node.
pub const PROBE_INTERVAL: Duration = ms(250);
/// A node counts as hung once it has answered no probe for this long, and others take over its groups.
pub const HUNG_AFTER: Duration = ms(550);
/// A write gives up an attempt at a node that has been silent for this long: a hung machine returns no error.
pub const ATTEMPT_ABANDONED_AFTER: Duration = ms(750);
/// A node that has been silent for this long coordinates no quota, and the followers of its quiesced groups wake.
pub const UNREACHABLE_AFTER: Duration = ms(1000);
/// Minimum time between two failovers from the same hung node.
pub const FAILOVER_COOLDOWN: Duration = ms(15_000);

/// How often a leader checks whether a heartbeat is due.
pub const HEARTBEAT_INTERVAL: Duration = ms(250);
/// A leader leaves its followers without a request for at most so many intervals, and part of another.
pub const QUIET_BEATS: u32 = 3;
/// A pause of the process adds to that silence. After one, every beat is sent for this long.
pub const CAUTION_AFTER_PAUSE: Duration = ms(20_000);
/// The least election timeout. The greatest is the [`LEASE`].
pub const MIN_ELECTION_TIMEOUT: Duration = ms(750);
/// A follower votes for nobody else for this long after it has heard from its leader.
pub const LEASE: Duration = ms(1000);
/// A commit is announced after at most this long, if no entry does it.
pub const MAX_COMMIT_NOTICE_DELAY: Duration = ms(1000);
/// Minimum idle time before a follower quiesces.
pub const MIN_IDLE_TIME: Duration = ms(3000);

/// How often a node commits a pulse to the alerting group.
pub const PULSE_INTERVAL: Duration = ms(1000);
/// How long after its proposal a committed pulse counts as proof that this node is not partitioned.
pub const PULSE_VALIDITY: Duration = ms(2000);
/// A node that sends no pulse for this long loses its rule groups and targets.
pub const EVICTION_TIMEOUT: Duration = ms(3000);
/// A node is stranded after this long without contact, if most voters have been silent for as long.
pub const STRANDED_AFTER: Duration = ms(3000);
/// A shard that has no leader for this long counts as an outage: it accepts no samples and senders are backing off.
pub const OUTAGE_THRESHOLD: Duration = ms(10_000);
/// A node without a majority notifies by itself after this time.
pub const ALONE_AFTER: Duration = ms(15_000);

/// By then, followers have campaigned without any help from probes.
const ELECTION: Duration = LEASE.saturating_mul(2);

const fn ascend(durations: &[Duration]) -> bool {
    match durations {
        [first, second, ..] => first.as_millis() < second.as_millis() && ascend(durations.split_at(1).1),
        _ => true,
    }
}

const _: () = {
    assert!(ascend(&[PROBE_INTERVAL.saturating_mul(2), HUNG_AFTER]), "one lost probe must start no election");
    assert!(ascend(&[HUNG_AFTER, ATTEMPT_ABANDONED_AFTER, UNREACHABLE_AFTER]), "a retry should find the new leader");
    assert!(ascend(&[HEARTBEAT_INTERVAL.saturating_mul(QUIET_BEATS), LEASE]), "an idle leader must keep its lease");
    assert!(ascend(&[HEARTBEAT_INTERVAL, MIN_ELECTION_TIMEOUT, LEASE]), "a follower must tick before it campaigns");
    assert!(ascend(&[FAILOVER_COOLDOWN, CAUTION_AFTER_PAUSE]), "a node that keeps pausing must keep its groups");
    assert!(ascend(&[ELECTION, MIN_IDLE_TIME]), "a group must elect a leader before it quiesces");
    assert!(ascend(&[MAX_COMMIT_NOTICE_DELAY, MIN_IDLE_TIME]), "a follower must apply everything before it quiesces");
    assert!(ascend(&[PULSE_INTERVAL, PULSE_VALIDITY, EVICTION_TIMEOUT]), "a node must stop before it is replaced");
    assert!(ascend(&[ELECTION, STRANDED_AFTER, OUTAGE_THRESHOLD, ALONE_AFTER]), "an election must be no outage");
};
