//! Decides how long the log, and a group's part of it, may grow before a snapshot is due.
//!
//! *Invariants:* while the disk has room, snapshots take at most half the bytes of the log, however large the state is
//! (`docs/decisions/0024-snapshots-follow-the-state.md`). The limit is never below the setting. Snapshots that
//! only shorten a replay take at most a quarter.
//!
//! *Not here:* taking the snapshots (`host::trim`).

/// The limit in percent of the snapshots' size. Nodes differ within this range, so that replicas, which have equal
/// logs, do not take their snapshots together.
const PERCENT: std::ops::Range<u64> = 200..250;

/// The log extends into the space that it could have, divided by this.
const SPACE_DIVISOR: u64 = 3;

/// Each snapshot is paid for by this many times its size in entries.
const REPLAY_FACTOR: u64 = 4;

/// Even the smallest snapshot takes two syncs. By default, this lets 1 MiB pass, which replays in about 10 ms.
const MIN_REPLAY_DIVISOR: u64 = 256;

/// `space_bytes` is the size of the log plus the free space, if that is known. `salt` differs between nodes.
pub(crate) fn log_limit(setting_bytes: u64, snapshot_bytes: u64, space_bytes: Option<u64>, salt: u64) -> u64 {
    let wanted = snapshot_bytes / 100 * (PERCENT.start + salt % (PERCENT.end - PERCENT.start));
    // New snapshots are written before the old ones are deleted.
    let affordable = space_bytes.unwrap_or(0).saturating_sub(snapshot_bytes) / SPACE_DIVISOR;
    wanted.min(affordable).max(setting_bytes)
}

/// The bytes of entries after which a group is snapshotted, so that a start need not replay them.
pub(crate) fn replay_limit(setting_bytes: u64, snapshot_bytes: u64) -> u64 {
    snapshot_bytes.saturating_mul(REPLAY_FACTOR).max(setting_bytes / MIN_REPLAY_DIVISOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_snapshots_between_the_setting_and_the_space() {
        for (snapshots, space, salt, limit) in [
            (100, Some(99_000), 0, 256),
            (1000, Some(99_000), 0, 2000),
            (1000, Some(99_000), 99, 2490),
            (1000, Some(4000), 0, 1000),
            (1000, Some(900), 0, 256),
            (1000, None, 0, 256),
        ] {
            assert_eq!(log_limit(256, snapshots, space, salt), limit, "{snapshots} {space:?}");
        }
    }
}
