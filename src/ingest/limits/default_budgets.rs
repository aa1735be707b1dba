//! Tests that a node's default budgets fit into its memory together, while its heads hold all the series they are for.

use std::sync::Arc;

use super::gate::{Gate, GateOptions};
use crate::metrics::Metrics;
use metrolith_catalog::meta::capacity::BYTES_PER_SERIES;
use metrolith_config::{Config, LoadedConfig};
use metrolith_env::memory::{Memory, Need, Resident};

/// What `make peers NAME=capacity` measures after three hours, with the series that have ended.
const RESIDENT_BYTES_PER_SERIES: u64 = 1100;
/// A series with a few samples.
const MIN_BYTES_PER_SERIES: u64 = 400;
const IDLE_NODE_BYTES: u64 = 40 << 20;

#[derive(Debug)]
struct Holding(u64);

impl Resident for Holding {
    fn bytes(&self) -> usize {
        self.0 as usize
    }

    fn release_unused(&self) {}
}

fn defaults(mib: u64) -> Config {
    let mut loaded = LoadedConfig::default();
    loaded.scale_defaults(mib << 20, true);
    loaded.config
}

fn series_of(config: &Config) -> u64 {
    config.head.max_memory_bytes.0 / BYTES_PER_SERIES
}

/// Whether a node at its default series limit takes new series, pushes and more for a large query, with full caches and
/// `other_bytes` in use.
fn admitted(mib: u64, other_bytes: u64) -> [bool; 3] {
    let config = defaults(mib);
    let head_limit = config.head.max_memory_bytes.0;
    // The limit has a lower bound. On a small node, early flushes make room for it, or the heads are full first.
    let series =
        series_of(&config).max(config.limits.max_global_series_per_user).min(head_limit / MIN_BYTES_PER_SERIES);
    let heads = (series * RESIDENT_BYTES_PER_SERIES).min(head_limit / 8 * 9);
    let caches = config.store.cache_memory_bytes.0 + config.query.results_cache_bytes.0;
    let resident = IDLE_NODE_BYTES + heads + caches + other_bytes;
    let memory = Memory::new((mib << 20) as usize, Arc::new(Holding(resident)));
    let options = GateOptions { inflight_bytes: u64::MAX, head_bytes: u64::MAX, backlog_bytes: u64::MAX };
    let gate = Gate::new(options, Metrics::register(&mut Default::default())).within(&memory);
    // In three hours, an eighth of the series are replaced.
    gate.observe_largest_head((series * 9 / 8 / u64::from(config.shards)) as usize);
    [gate.accepts_new_series(), gate.enter(1).is_ok(), memory.admit(1, Need::Extra).is_ok()]
}

#[test]
fn the_series_and_the_query_limits_of_a_node_follow_its_memory() {
    // Thousands of series, and the MiB of one query and of all.
    for (mib, expected) in [
        (256, [62, 39, 78]),
        (4 << 10, [1013, 628, 1256]),
        (16 << 10, [6938, 2513, 3537]),
        (24 << 10, [11_398, 3770, 4794]),
    ] {
        let config = defaults(mib);
        let found = [series_of(&config) / 1000, config.query.max_bytes.0 >> 20, config.query.max_total_bytes.0 >> 20];
        assert_eq!(found, expected, "{mib} MiB");
    }
}

#[test]
fn a_large_full_node_refuses_nothing_while_all_its_other_budgets_are_used_up() {
    for gib in [8, 16, 24, 32] {
        let Config { query, write, compaction, store, .. } = defaults(gib << 10);
        let budgets =
            [query.max_total_bytes, write.max_inflight_bytes, compaction.max_memory_bytes, store.catalog_memory_bytes];
        assert_eq!(admitted(gib << 10, budgets.iter().map(|size| size.0).sum()), [true; 3], "{gib} GiB");
    }
}

#[test]
fn a_small_full_node_answers_its_largest_query_and_refuses_work_before_it_runs_out_of_memory() {
    for mib in [256, 1 << 10, 4 << 10] {
        assert_eq!(admitted(mib, defaults(mib).query.max_bytes.0), [true; 3], "{mib} MiB");
    }
    let Config { query, compaction, .. } = defaults(256);
    assert_eq!(admitted(256, query.max_bytes.0 + compaction.max_memory_bytes.0), [false; 3]);
}
