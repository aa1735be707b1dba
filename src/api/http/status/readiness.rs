//! The node's readiness, which start-up and shutdown set and probes read.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

const READY: u8 = 1;
const STOPPING: u8 = 2;

/// Whether the node accepts requests.
#[derive(Debug, Default)]
pub struct Readiness {
    phase: AtomicU8,
    isolated: AtomicBool,
    impairment: parking_lot::Mutex<Option<&'static str>>,
    stopping: CancellationToken,
}

impl Readiness {
    /// Marks the node as ready, unless it is already stopping.
    pub fn set_ready(&self) {
        // `compare_exchange` fails only if the node is already ready or stopping.
        let _ = self.phase.compare_exchange(0, READY, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Marks the node as stopping, so that load balancers route around it.
    pub fn set_stopping(&self) {
        self.phase.store(STOPPING, Ordering::Release);
        self.stopping.cancel();
    }

    /// Resolves once the node is stopping.
    pub(in crate::http) fn stopping(&self) -> WaitForCancellationFutureOwned {
        self.stopping.clone().cancelled_owned()
    }

    /// Records whether all other nodes are unreachable: without a majority nothing can be acknowledged or read.
    pub fn set_isolated(&self, isolated: bool) {
        if self.isolated.swap(isolated, Ordering::AcqRel) != isolated {
            let message =
                if isolated { "not ready: no other node is reachable" } else { "other nodes are reachable again" };
            tracing::warn!("{message}");
        }
    }

    /// Records why other nodes would answer better than this one, if they would.
    pub fn set_impairment(&self, reason: Option<&'static str>) {
        *self.impairment.lock() = reason;
    }

    pub(super) fn impairment(&self) -> Option<&'static str> {
        *self.impairment.lock()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.phase.load(Ordering::Acquire) == STOPPING
    }

    pub fn is_ready(&self) -> bool {
        self.phase.load(Ordering::Acquire) == READY
            && !self.isolated.load(Ordering::Acquire)
            && self.impairment().is_none()
    }
}
