//! Decides how long the log may grow before its groups are snapshotted.
//!
//! *Invariants:* while the disk has room, snapshots take at most half the bytes of the log, however large the state is
//! (`docs/decisions/0024-snapshots-follow-the-state.md`). The limit is never below the setting.
//!
//! *Not here:* taking the snapshots (`host::trim`).

/// The limit in percent of the snapshots' size. Nodes differ within this range, so that replicas, which have equal
/// logs, do not take their snapshots together.
const PERCENT: std::ops::Range<u64> = 200..250;

/// The log extends into the space that it could have, divided by this.
const SPACE_DIVISOR: u64 = 3;

/// `space_bytes` is the size of the log plus the free space, if that is known. `salt` differs between nodes.
pub(super) fn log_limit(setting_bytes: u64, snapshot_bytes: u64, space_bytes: Option<u64>, salt: u64) -> u64 {
    let wanted = snapshot_bytes / 100 * (PERCENT.start + salt % (PERCENT.end - PERCENT.start));
    // New snapshots are written before the old ones are deleted.
    let affordable = space_bytes.unwrap_or(0).saturating_sub(snapshot_bytes) / SPACE_DIVISOR;
    wanted.min(affordable).max(setting_bytes)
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
