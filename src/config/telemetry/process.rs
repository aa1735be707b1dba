//! Process metrics: memory, CPU, file descriptors and build information.
//!
//! *Invariants:* a value that cannot be read is omitted, never reported as zero.
//!
//! *Not here:* metrics of modules.

use std::fmt;
use std::sync::LazyLock;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use rustix::time::{ClockId, clock_gettime};
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

use crate::{ByteSize, container};

/// Kept, because each new one looks up the time of the boot, which is slow on a large machine.
static SYSTEM: LazyLock<Option<Mutex<System>>> = LazyLock::new(|| System::new().ok().map(Mutex::new));

/// Asks the operating system and the allocator at each scrape.
#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut to: DescriptorEncoder) -> fmt::Result {
        counter(&mut to, "process_cpu_seconds", "User and system CPU time spent", &ConstCounter::new(cpu_seconds()))?;
        let figures = ProcessRefreshKind::nothing().with_memory().with_tasks();
        this_process(figures, |process| encode_process(&mut to, process)).transpose()?;
        if let Some((allocated, resident)) = allocator_stats() {
            gauge(&mut to, "metrolith_memory_allocated_bytes", "Bytes currently allocated", allocated)?;
            gauge(&mut to, "metrolith_memory_resident_bytes", "Resident bytes held by the allocator", resident)?;
        }
        let build = Info::new([("version", env!("CARGO_PKG_VERSION"))]);
        build.encode(to.encode_descriptor("metrolith_build", "Build information", None, build.metric_type())?)
    }
}

fn encode_process(to: &mut DescriptorEncoder, process: &Process) -> fmt::Result {
    gauge(to, "process_resident_memory_bytes", "Resident memory", process.memory() as f64)?;
    gauge(to, "process_virtual_memory_bytes", "Virtual memory", process.virtual_memory() as f64)?;
    // Only Linux lists them, and without the main thread.
    if let Some(others) = process.tasks() {
        gauge(to, "process_threads", "Number of threads", (others.len() + 1) as f64)?;
    }
    gauge(to, "process_start_time_seconds", "Start of the process, Unix time", process.start_time() as f64)?;
    if let Some(count) = process.open_files() {
        gauge(to, "process_open_fds", "Open file descriptors", count as f64)?;
    }
    Ok(())
}

fn gauge(to: &mut DescriptorEncoder, name: &str, help: &str, value: f64) -> fmt::Result {
    let gauge = ConstGauge::new(value);
    gauge.encode(to.encode_descriptor(name, help, None, gauge.metric_type())?)
}

fn counter(to: &mut DescriptorEncoder, name: &str, help: &str, value: &ConstCounter<f64>) -> fmt::Result {
    value.encode(to.encode_descriptor(name, help, None, value.metric_type())?)
}

/// The resources that this process uses, and the state of its machine.
pub struct ProcessUsage {
    pub cpu_seconds: Option<f64>,
    pub resident_bytes: Option<u64>,
    pub machine_memory_bytes: Option<u64>,
    /// The load average over one minute.
    pub machine_load1: Option<f64>,
}

impl ProcessUsage {
    /// The `setting`, or else the limit of the container, or else the memory of the machine.
    pub fn memory_limit_bytes(&self, setting: ByteSize) -> Option<u64> {
        match setting.0 {
            0 => container::memory_limit().into_iter().chain(self.machine_memory_bytes).min(),
            bytes => Some(bytes),
        }
    }

    pub fn read() -> Self {
        Self {
            cpu_seconds: Some(cpu_seconds()),
            resident_bytes: resident_bytes(),
            machine_memory_bytes: machine_memory_bytes(),
            machine_load1: System::load_average().ok().map(|load| load.one),
        }
    }
}

/// For this figure, `sysinfo` would also survey every processor of the machine.
fn cpu_seconds() -> f64 {
    let used = clock_gettime(ClockId::ProcessCPUTime);
    (used.tv_sec * 1000 + used.tv_nsec / 1_000_000) as f64 / 1e3
}

/// Includes the mapped program.
pub(super) fn resident_bytes() -> Option<u64> {
    this_process(ProcessRefreshKind::nothing().with_memory().without_tasks(), Process::memory)
}

fn machine_memory_bytes() -> Option<u64> {
    let mut system = SYSTEM.as_ref()?.lock();
    system.refresh_memory();
    Some(system.total_memory()).filter(|bytes| *bytes > 0)
}

fn this_process<T>(figures: ProcessRefreshKind, read: impl FnOnce(&Process) -> T) -> Option<T> {
    let (mut system, pid) = (SYSTEM.as_ref()?.lock(), Pid::from_u32(std::process::id()));
    let refreshed = system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), true, figures);
    system.process(pid).filter(|_| refreshed > 0).map(read)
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
    fn memory_is_counted_in_bytes() {
        let filled = std::hint::black_box(vec![1u8; 8 << 20]);
        let usage = ProcessUsage::read();
        let possible = filled.len() as u64..usage.machine_memory_bytes.unwrap();
        assert!(possible.contains(&usage.resident_bytes.unwrap()));
        assert!(usage.cpu_seconds.unwrap() > 0.0 && usage.machine_load1.is_some());
    }
}
