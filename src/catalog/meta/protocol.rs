//! Protocol levels: which commands, groups and formats every node of a cluster understands.
//!
//! A release that adds something other nodes have to understand raises [`CURRENT`] and names the feature here. The
//! feature is used once [`State::protocol_level`](super::State::protocol_level) has reached its level, that is, once no
//! node of an earlier release is left.
//!
//! A node announces its level in its version string, as in `0.1.0+level.1`. Nodes that predate levels store and forward
//! that string unchanged, so all meta replicas stay identical; they would drop a separate field.
//!
//! A node also announces the level that it has seen the cluster reach, as in `0.1.0+level.2.reached.1`. A downgraded
//! member replaces only its own string, so the others keep the cluster's level from falling.
//!
//! *Invariants:* a level never changes its meaning. Only proposers check the level, never `apply`: a replica replaying
//! old entries may see different nodes than the proposer did. A command therefore carries every level-dependent choice,
//! unless its group records the level in its own log (`alerting::replicated::level`).
//!
//! *Not here:* computing the cluster's level from its nodes (`state`).

use crate::block::Version;

/// The level of this build.
pub const CURRENT: u32 = 15;

/// Tables may require a Delta writer feature, which keeps other Delta tools from writing them.
pub(crate) const TABLE_WRITER_FEATURE: u32 = 1;

/// Nodes report their clocks to each other.
pub const CLOCKS: u32 = 2;

/// The node that receives a write checks how late its samples are, and writes history directly to the table.
pub const LATENESS: u32 = 2;

/// The alerting group may exist. Older nodes treat every group except meta as a shard.
pub const ALERTING: u32 = 3;

/// A rule group that is created or updated may take over alerts from other rule groups.
pub const ADOPTED_ALERTS: u32 = 4;

/// A decision that is too large for one entry may be split into several.
pub const DECISIONS_IN_PARTS: u32 = 5;

/// Samples expire based on the time recorded in meta, and nodes report their retention settings to each other.
pub const RETENTION: u32 = 6;

/// The alerting group elects the active replica of each HA pair.
pub const ELECTIONS: u32 = 6;

/// The bucket may be moved.
pub const MOVED_BUCKET: u32 = 6;

/// Running nodes follow a bucket that moves out of a data directory.
pub const BUCKET_APART: u32 = 15;

/// Tables may hold deletes, shards apply them, and commits may be conditional.
pub(crate) const DELETES: u32 = 7;

/// Tables may hold rollups. Older nodes would not keep them in step with the raw blocks.
pub const ROLLUPS: u32 = 7;

/// A commit may be split into pieces.
pub const COMMIT_PIECES: u32 = 7;

/// Meta may forget the transactions of retired epochs.
pub const FORGOTTEN_FLUSHES: u32 = 8;

/// Nodes read data files from each other's caches.
pub const SHARED_CACHE: u32 = 8;

/// Meta may hold limits of tenants.
pub(crate) const API_LIMITS: u32 = 9;

/// Nodes report their settings to each other.
pub const SETTINGS_REPORTS: u32 = 9;

/// Nodes report their health to each other.
pub const HEALTH_REPORTS: u32 = 11;

/// Nodes announce their scrape jobs, and ask each other about targets.
pub const SCRAPING: u32 = 11;

/// Snapshots and parts of heads may hold columnar chunks.
pub const COLUMNAR_CHUNKS: u32 = 10;

/// The event logs of rule groups name the alerts of each notification.
pub const NAMED_DELIVERIES: u32 = 11;

/// The alerting group may hold the pushed metrics of batch jobs.
pub const PUSHED_GROUPS: u32 = 11;

/// The alerting group may hold the Alertmanager's state.
pub const ALERTMANAGER: u32 = 11;

/// Nodes may be stateless. Older nodes would place replicas and votes on them.
pub(crate) const STATELESS_NODES: u32 = 11;

/// Replicas move whenever two loads differ by two. This waits for the level so that an upgrade moves no replica while
/// nodes restart.
pub(crate) const EVEN_LOAD: u32 = 11;

/// Meta and the alerting group have fewer voters where that lets them outlive a zone.
pub(crate) const ZONE_SAFE_VOTERS: u32 = 13;

/// Tables may hold blocks of version 2. Older nodes would take them for corrupt.
pub const BLOCK_VERSION_2: u32 = 11;

/// Rollups may be imported, and so lie within other rollups of the same series.
pub const IMPORTED_ROLLUPS: u32 = 11;

/// Snapshots of heads may list their recently retired series.
pub const RETIRED_SERIES: u32 = 11;

/// Shards may add up delta points, and their snapshots may hold the totals.
pub const DELTAS: u32 = 11;

/// Several compaction jobs may run on one table. The sweep of an older node would delete the files of a running job.
pub const SHARED_JOBS: u32 = 11;

/// Blocks of history and imports rank by their table version, not by the time of their writer.
pub const RANK_BY_VERSION: u32 = 11;

/// Shards may be told to keep series and windows for their unflushed exemplars.
pub const CARRIED_EXEMPLARS: u32 = 11;

/// The alerting group records the level, and may have commands from number 13 and snapshots with sections.
pub const ALERTING_SECTIONS: u32 = 11;

/// Snapshots of heads may have a symbol table.
pub const SNAPSHOT_SYMBOLS: u32 = 12;

/// The bucket may hold an archive, commits may be undone, and meta knows amendments.
pub const RECOVERY: u32 = 12;

/// The alerting group follows a clock that is set back, and knows which alerts have lapsed.
pub const CLOCK_STEPS: u32 = 12;

/// Nodes announce what they cannot reach, and report the jobs of senders.
pub const REACH: u32 = 12;

/// The state of a rule says whether its result is an estimate.
pub const ESTIMATED_RULES: u32 = 13;

/// The claim of a notification lists the alerts that are new to its receiver.
pub const UNCONFIRMED_ALERTS: u32 = 13;

/// The rules of a step need not be consecutive.
pub const LAYERED_STEPS: u32 = 13;

/// Sections of deltas may have a time, and totals then remember all their points.
pub const TIMED_DELTAS: u32 = 12;
/// Shards may queue samples for remote write.
pub const OUTBOX: u32 = 12;

/// The alerting group chooses the external labels of remote write.
pub const SHARED_LABELS: u32 = 13;

/// Metadata is logged with its time, expires, is removed by deletes, and moves to the next epoch.
pub const TIMED_METADATA: u32 = 13;

/// Shards keep what a delete removes, until they have saved it for an undo.
pub const TRASH: u32 = 13;

/// A position in an outbox may have a key of several parts, and then follows the edits of its entry.
pub const POSITION_KEYS: u32 = 13;

/// The archive has the number of firing alerts, and counts what a recovery has lost.
pub const COUNTED_LOSSES: u32 = 13;

/// Senders are reported with their names, series and backlogs, and an alert may name a silent one.
pub const NAMED_SENDERS: u32 = 14;

/// HA pairs are elected by the times of their samples.
pub const ELECTIONS_BY_SAMPLE_TIME: u32 = 14;

/// Scrapes and rule results may wait in the data directory.
pub const DISK_QUEUE: u32 = 14;
/// From this level, `or`, `fill` and `histogram_quantile` of a large query are evaluated in parts.
pub const CUT_OPERATORS: u32 = 14;
/// History may go through the shards' logs, and one flush may hold many windows.
pub const LOGGED_HISTORY: u32 = 14;
/// An Alertmanager configuration may have the kinds of receivers that follow WeChat's.
pub const MORE_RECEIVERS: u32 = 14;
/// Relabelling moves series to the tenant in `__meta_tenant_id`.
pub const MOVED_SERIES: u32 = 14;

/// Meta may hold the restrictions of the web configuration.
pub const RESTRICTIONS: u32 = 15;

/// A single tenant may be a drill.
pub const TENANT_DRILLS: u32 = 15;

/// Series and alerts get labels that tell their senders apart, and shards refuse the second sender of an OTLP series.
/// If nodes began one by one, a sender would alternate between two series, and count twice in a sum.
pub const DISTINCT_SENDERS: u32 = 15;

/// The series of an HA replica share the fate of their sender, and the alerting group records standbys.
pub const PAIRS_BY_SENDER: u32 = 15;

/// A moved series is relabelled by the tenant that gets it.
pub const RULES_AFTER_MOVES: u32 = 15;

/// New epochs go by shard keys, and a tenant gains shards by splits.
pub const SPLITS: u32 = 15;

/// Rollups keep the distribution of each hour, in a column of table schema 5.
pub const SPREADS: u32 = 15;

/// Identifier that precedes the level in the build metadata of a version.
const LEVEL: &str = "level";
/// Identifier that precedes the level of the cluster.
const REACHED: &str = "reached";

/// The version of the blocks that a cluster at `level` writes.
pub fn block_version(level: u32) -> Version {
    if level >= BLOCK_VERSION_2 { Version::V2 } else { Version::V1 }
}

/// The version that this node announces: the package version plus the protocol level.
pub fn announced_version() -> String {
    format!("{}+{LEVEL}.{CURRENT}", env!("CARGO_PKG_VERSION"))
}

/// The version that this node announces as a member of a cluster that has reached `level`.
pub fn announced_version_at(level: u32) -> String {
    format!("{}.{REACHED}.{level}", announced_version())
}

/// The level in an announced version; 0 if it has none.
pub fn level_of(version: &str) -> u32 {
    number_after(LEVEL, version)
}

/// The cluster's level in an announced version; 0 if it has none.
pub(crate) fn reached_level_of(version: &str) -> u32 {
    number_after(REACHED, version)
}

pub(super) fn number_after(identifier: &str, version: &str) -> u32 {
    identifier_after(identifier, version).and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// What follows `identifier` in the build metadata of a version.
pub(super) fn identifier_after<'a>(identifier: &str, version: &'a str) -> Option<&'a str> {
    let mut build = version.split_once('+').map_or("", |(_, build)| build).split('.');
    build.find(|part| *part == identifier).and_then(|_| build.next())
}

/// An announced version without its build metadata.
pub fn release_of(version: &str) -> &str {
    version.split_once('+').map_or(version, |(release, _)| release)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_is_read_from_the_version_that_announces_it() {
        let announced = announced_version();
        assert_eq!((release_of(&announced), level_of(&announced)), (env!("CARGO_PKG_VERSION"), CURRENT));
        let member = announced_version_at(7);
        assert_eq!((level_of(&member), reached_level_of(&member), reached_level_of(&announced)), (CURRENT, 7, 0));
        let levels = ["0.1.0+level.1", "0.3.0-rc.1+level.12", "1.0.0+git.abc.level.3.dirty"].map(level_of);
        assert_eq!(levels, [1, 12, 3], "other nodes announce these strings, so their meaning must not change");
    }

    #[test]
    fn a_version_without_a_level_is_of_level_0() {
        for version in
            ["", "0.1.0", "0.1.0+", "0.1.0+level", "0.1.0+level.", "0.1.0+level.x", "0.1.0-level.2", "level.2"]
        {
            assert_eq!(level_of(version), 0, "{version}");
        }
        assert_eq!(["", "0.1.0"].map(release_of), ["", "0.1.0"]);
    }
}
