//! The reports of a node about itself, for its own status pages and for those of other nodes.
//!
//! *Invariants:* a value that cannot be read is absent, never zero.
//!
//! *Not here:* collecting the reports (`http::status::cluster_reports`, `http::status::setting_differences`).

use metrolith_config::LiveConfig;
use metrolith_config::telemetry::ProcessUsage;
use metrolith_env::disk::DiskSpace;
use metrolith_env::work::run_blocking;
use metrolith_formats::proto::v1::{LedGroup, NodeReport, ReportedSetting, SettingsReport};
use metrolith_ingest::Ingest;
use metrolith_raft::{Group, Host};

pub(crate) async fn node_report(host: &Host, ingest: &Ingest) -> NodeReport {
    let (data_dir, memory_setting) = (ingest.config.data_dir.clone(), ingest.config.memory_limit_bytes);
    let read_system = move || {
        let (process, disk) = (ProcessUsage::read(), DiskSpace::of(&data_dir));
        NodeReport {
            cpu_seconds: process.cpu_seconds,
            cores: std::thread::available_parallelism().ok().map(|cores| cores.get() as u64),
            load1: process.machine_load1,
            memory_bytes: process.resident_bytes,
            memory_limit_bytes: process.memory_limit_bytes(memory_setting),
            disk_bytes: disk.map(|disk| disk.total_bytes),
            disk_free_bytes: disk.map(|disk| disk.free_bytes),
            ..NodeReport::default()
        }
    };
    // The task fails only when the runtime shuts down.
    let system = run_blocking(read_system).await.unwrap_or_default();
    let describe = |group: &Group| LedGroup {
        group: group.id().0,
        voting_nodes: group.members().voters.values().map(|node| node.0).collect(),
    };
    let (timing, state) = (host.timing(), ingest.flusher.views.current());
    let round_trips = state.nodes.keys().filter_map(|node| Some((node.0, timing.round_trip(*node)?.as_secs_f64())));
    NodeReport {
        // A node creates its clock when it starts.
        uptime_seconds: ingest.clock.monotonic().as_secs_f64(),
        head_bytes: ingest.metrics.head_bytes.get().unsigned_abs(),
        head_limit_bytes: ingest.config.head.max_memory_bytes.0,
        log_bytes: host.log_bytes(),
        led_groups: host.groups().iter().filter(|group| group.is_leader()).map(describe).collect(),
        snapshots: host.snapshots_in_transit(),
        fsync_seconds: Some(timing.fsync().as_secs_f64()).filter(|seconds| *seconds > 0.0),
        round_trip_seconds: round_trips.collect(),
        ..system
    }
}

/// The settings that `status/settings` shows, and a summary of `overrides`; `None` if the runtime is shutting down.
pub(crate) async fn settings_report(config: LiveConfig) -> Option<SettingsReport> {
    // The summary reads the limits of every tenant with overrides.
    let report = move || {
        let settings =
            config.describe().into_iter().map(|s| (s.key, ReportedSetting { value: s.value, origin: s.origin }));
        let overrides = ("overrides".to_owned(), ReportedSetting { value: config.overrides_summary(), origin: None });
        SettingsReport { settings: settings.chain([overrides]).collect() }
    };
    run_blocking(report).await.ok()
}
