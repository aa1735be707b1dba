//! The process's file descriptor limit.
//!
//! *Invariants:* the limit is raised once, when a node starts; nothing lowers it.
//!
//! *Not here:* budgeting descriptors (`api::http::server`).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// macOS has no hard limit, but may refuse a soft one above this.
const OPEN_MAX: u64 = 10_240;

/// Raises the soft limit to the hard limit. The default soft limit is low only to protect programs that use `select`.
pub fn raise_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(OPEN_MAX);
    if limit() >= wanted {
        return;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }) {
        Ok(()) => tracing::debug!(from = current, to = wanted, "raised the open file limit"),
        Err(e) => tracing::warn!(limit = current, error = %e, "cannot raise the open file limit (ulimit -n)"),
    }
}

/// The maximum number of open files and sockets.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raise_limit_sets_the_soft_limit_to_the_hard_limit() {
        raise_limit();
        assert!(limit() >= getrlimit(Resource::Nofile).maximum.unwrap_or(OPEN_MAX));
    }
}
