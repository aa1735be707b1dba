//! Process metrics: memory, CPU, file descriptors and build information.
//!
//! *Invariants:* a value that cannot be read is omitted, never reported as zero.
//!
//! *Not here:* metrics of modules.

use std::fmt;
use std::fs;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;

use crate::config::{ByteSize, container};

/// Clock ticks per second in `/proc/*/stat`: 100 on every Linux (`USER_HZ` is part of its ABI).
const TICKS_PER_SECOND: f64 = 100.0;

/// Reads `/proc/self` and the allocator at each scrape.
#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut to: DescriptorEncoder) -> fmt::Result {
        if let Some(stat) = ProcStat::read() {
            let cpu = ConstCounter::new(stat.cpu_seconds);
            counter(&mut to, "process_cpu_seconds", "User and system CPU time spent", &cpu)?;
            gauge(&mut to, "process_resident_memory_bytes", "Resident memory", stat.resident_bytes)?;
            gauge(&mut to, "process_virtual_memory_bytes", "Virtual memory", stat.virtual_bytes)?;
            gauge(&mut to, "process_threads", "Number of threads", stat.threads)?;
            if let Some(boot) = boot_seconds() {
                let start = boot + stat.start_seconds_after_boot;
                gauge(&mut to, "process_start_time_seconds", "Start of the process, Unix time", start)?;
            }
        }
        if let Ok(fds) = fs::read_dir("/proc/self/fd") {
            gauge(&mut to, "process_open_fds", "Open file descriptors", fds.count() as f64)?;
        }
        if let Some((allocated, resident)) = allocator_stats() {
            gauge(&mut to, "metrolith_memory_allocated_bytes", "Bytes currently allocated", allocated)?;
            gauge(&mut to, "metrolith_memory_resident_bytes", "Resident bytes held by the allocator", resident)?;
        }
        let build = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
        build.encode(to.encode_descriptor("metrolith_build", "Build information", None, build.metric_type())?)
    }
}

fn gauge(to: &mut DescriptorEncoder, name: &str, help: &str, value: f64) -> fmt::Result {
    let gauge = ConstGauge::new(value);
    gauge.encode(to.encode_descriptor(name, help, None, gauge.metric_type())?)
}

fn counter(to: &mut DescriptorEncoder, name: &str, help: &str, value: &ConstCounter<f64>) -> fmt::Result {
    value.encode(to.encode_descriptor(name, help, None, value.metric_type())?)
}

/// The resources that this process uses, and the state of its machine.
pub(crate) struct ProcessUsage {
    pub cpu_seconds: Option<f64>,
    pub resident_bytes: Option<u64>,
    pub machine_memory_bytes: Option<u64>,
    /// The load average over one minute.
    pub machine_load1: Option<f64>,
}

impl ProcessUsage {
    /// The `setting`, or else the limit of the container, or else the memory of the machine.
    pub(crate) fn memory_limit_bytes(&self, setting: ByteSize) -> Option<u64> {
        match setting.0 {
            0 => container::memory_limit().into_iter().chain(self.machine_memory_bytes).min(),
            bytes => Some(bytes),
        }
    }

    pub(crate) fn read() -> Self {
        let (stat, load) = (ProcStat::read(), fs::read_to_string("/proc/loadavg").ok());
        Self {
            cpu_seconds: stat.as_ref().map(|stat| stat.cpu_seconds),
            resident_bytes: stat.map(|stat| stat.resident_bytes as u64),
            machine_memory_bytes: read_size("/proc/meminfo", "MemTotal:"),
            machine_load1: load.and_then(|load| load.split_whitespace().next()?.parse().ok()),
        }
    }
}

/// Reads a line such as `VmRSS: 1024 kB` and returns its size in bytes.
fn read_size(file: &str, key: &str) -> Option<u64> {
    size_in(&fs::read_to_string(file).ok()?, key)
}

pub(super) fn size_in(text: &str, key: &str) -> Option<u64> {
    let kib = text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?;
    kib.parse::<u64>().ok()?.checked_mul(1024)
}

/// Fields of `/proc/self/stat`.
struct ProcStat {
    cpu_seconds: f64,
    threads: f64,
    start_seconds_after_boot: f64,
    virtual_bytes: f64,
    resident_bytes: f64,
}

impl ProcStat {
    fn read() -> Option<Self> {
        let stat = Self::parse(&fs::read_to_string("/proc/self/stat").ok()?)?;
        // `stat` counts pages, which may be larger than 4 KiB; `status` reports kilobytes.
        Some(Self { resident_bytes: read_size("/proc/self/status", "VmRSS:")? as f64, ..stat })
    }

    /// Fields are counted from the last `)`, because the process name before it may contain spaces and parentheses.
    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<f64> =
            text.rsplit_once(')')?.1.split_whitespace().map(|field| field.parse().unwrap_or(f64::NAN)).collect();
        // Field numbers are those of proc(5), where the first field after the name is number 3.
        let field = |number: usize| fields.get(number - 3).copied().filter(|v| !v.is_nan());
        Some(Self {
            cpu_seconds: (field(14)? + field(15)?) / TICKS_PER_SECOND,
            threads: field(20)?,
            start_seconds_after_boot: field(22)? / TICKS_PER_SECOND,
            virtual_bytes: field(23)?,
            resident_bytes: 0.0,
        })
    }
}

fn boot_seconds() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|l| l.strip_prefix("btime "))?.trim().parse().ok()
}

/// Allocated and resident bytes as jemalloc counts them; `epoch::advance` refreshes its cached statistics.
fn allocator_stats() -> Option<(f64, f64)> {
    tikv_jemalloc_ctl::epoch::advance().ok()?;
    let allocated = tikv_jemalloc_ctl::stats::allocated::read().ok()?;
    let resident = tikv_jemalloc_ctl::stats::resident::read().ok()?;
    Some((allocated as f64, resident as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_stat_of_a_process_with_a_strange_name() {
        let line = "7 (a) b (c) S 1 7 7 0 -1 4194560 0 0 0 0 150 50 0 0 20 0 9 0 1200 4096000 25 0";
        let stat = ProcStat::parse(line).unwrap();
        assert_eq!((stat.cpu_seconds, stat.threads, stat.start_seconds_after_boot), (2.0, 9.0, 12.0));
        assert_eq!(stat.virtual_bytes, 4_096_000.0);
        assert!(ProcStat::parse("7 (a").is_none());
        assert!(ProcStat::parse("7 (a) S 1 2").is_none());
    }
}
