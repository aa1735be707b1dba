//! Protocol levels: which commands, groups and formats every node of a cluster understands.
//!
//! A release that adds something other nodes have to understand raises [`CURRENT`] and names the feature here. The
//! feature is used once [`State::protocol_level`](super::State::protocol_level) has reached its level, that is, once no
//! node of the previous release is left. The next release deletes that gate.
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

/// The level of this build.
pub const CURRENT: u32 = 15;

/// The level of the previous release. No role runs in a cluster below it (`node::old_cluster`).
pub const OLDEST: u32 = 14;

// These four decide how the stored entries of the alerting group are applied, and so stay for good.

/// The alerting group records the level, and may have commands from number 13.
pub const ALERTING_SECTIONS: u32 = 11;

/// The alerting group may hold the Alertmanager's state.
pub const ALERTMANAGER: u32 = 11;

/// The alerting group follows a clock that is set back, and knows which alerts have lapsed.
pub const CLOCK_STEPS: u32 = 12;

/// The alerting group remembers all evaluations whose results must be repaired.
pub const REPAIRS: u32 = 15;

/// Running nodes follow a bucket that moves out of a data directory.
pub const BUCKET_APART: u32 = 15;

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

/// The notification log keeps what is known of a group's issue in Jira.
pub const KNOWN_ISSUES: u32 = 15;

/// Blocks have the columns of table schema 5: the distribution of each hour of a rollup, and the lifespans of postings.
pub const TABLE_SCHEMA_5: u32 = 15;

/// The alerting group may hold AlertmanagerConfig objects.
pub const ALERTMANAGER_OBJECTS: u32 = 15;

/// Nodes announce their zone with their scrape jobs, and a target is scraped from its own zone.
pub const SCRAPES_BY_ZONE: u32 = 15;

/// A shard drops a flushed window in steps, each for a range of its series.
pub const FLUSH_STEPS: u32 = 15;

/// A change of a rule group or of a tenant's limits may name the version that it replaces.
pub const VERSIONED_CHANGES: u32 = 15;

/// Identifier that precedes the level in the build metadata of a version.
const LEVEL: &str = "level";
/// Identifier that precedes the level of the cluster.
const REACHED: &str = "reached";

/// The version that this node announces: the package version plus the protocol level.
pub fn announced_version() -> String {
    version_of_level(CURRENT)
}

/// Like [`announced_version`], with another level.
pub fn version_of_level(level: u32) -> String {
    format!("{}+{LEVEL}.{level}", env!("CARGO_PKG_VERSION"))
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
