//! The memory of another process, as the kernel counts it.
//!
//! Only Linux keeps a peak that can be reset. Elsewhere the present size stands in for it, since jemalloc keeps freed
//! pages for some seconds.

use sysinfo::{Pid, ProcessesToUpdate, System};

const HAS_PEAK: bool = cfg!(target_os = "linux");

/// Resets the peak resident set size and returns the current one, in bytes.
pub(crate) fn reset_peak(pid: u32) -> u64 {
    if HAS_PEAK {
        std::fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
    }
    resident(pid)
}

/// Returns the peak resident set size since the last reset, in bytes.
pub(crate) fn peak(pid: u32) -> u64 {
    if !HAS_PEAK {
        return resident(pid);
    }
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM")).unwrap();
    let kilobytes: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kilobytes * 1024
}

fn resident(pid: u32) -> u64 {
    let (mut system, pid) = (System::new().unwrap(), Pid::from_u32(pid));
    system.refresh_processes(ProcessesToUpdate::Some(&[pid]), true);
    system.process(pid).unwrap().memory()
}
