//! The state of a node's log that all its users share: its fatal failure, its size, and whether it is *stalled*
//! (waiting for a full or hung disk).
//!
//! *Invariants:* the first fatal failure is kept, and never cleared.
//!
//! *Not here:* writing (`writer`), what a stalled node gives up (`node::fitness`).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, SetOnce, watch};
use tokio::time::Instant;

use crate::metrics::Metrics;
use crate::peers::Timing;
use metrolith_env::Clock;

/// How long to wait before trying again to write to a full disk.
pub(crate) const FULL_DISK_RETRY: Duration = Duration::from_millis(200);

/// A disk is hung once one group commit has taken this long.
const HUNG_AFTER_MS: u64 = 15_000;

/// State shared by the writer, the host and the groups.
pub(crate) struct LogContext {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Metrics,
    fatal: watch::Sender<Option<String>>,
    /// The first proof that a replica has lost what it had acknowledged.
    pub(crate) amnesia: SetOnce<String>,
    /// The proof that a leader lacks entries that a replica on this node has committed.
    pub(crate) divergence: SetOnce<String>,
    stalled: AtomicBool,
    /// How long the running group commit has taken, counted in heartbeats so that a paused process adds nothing.
    writing_ms: Mutex<Option<u64>>,
    writing_since: Mutex<Option<Instant>>,
    timing: Timing,
    pub(crate) stopping: AtomicBool,
    usage: Mutex<LogUsage>,
    /// Notified when a new segment is started.
    pub(crate) segment_started: Notify,
    /// Notified at each heartbeat while some group has too many entries after its snapshot.
    pub(crate) replay_grown: Notify,
}

/// The log's newest segment and total size.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogUsage {
    pub(crate) newest: u64,
    pub(crate) live_bytes: u64,
    /// Segments up to this number are due for deletion: to meet the size limit, or to erase them.
    pub(crate) trim_up_to: Option<u64>,
}

impl LogContext {
    pub(crate) fn new(clock: Arc<dyn Clock>, metrics: Metrics) -> Arc<Self> {
        Self::measuring(clock, metrics, Timing::default())
    }

    /// A context that reports the duration of each group commit to `timing`.
    pub(crate) fn measuring(clock: Arc<dyn Clock>, metrics: Metrics, timing: Timing) -> Arc<Self> {
        Arc::new(Self {
            clock,
            metrics,
            fatal: watch::Sender::new(None),
            amnesia: SetOnce::new(),
            divergence: SetOnce::new(),
            stalled: AtomicBool::new(false),
            writing_ms: Mutex::default(),
            writing_since: Mutex::default(),
            timing,
            stopping: AtomicBool::new(false),
            usage: Mutex::default(),
            segment_started: Notify::new(),
            replay_grown: Notify::new(),
        })
    }

    /// The fatal failure, if one has occurred.
    pub(crate) fn fatal(&self) -> Option<String> {
        self.fatal.borrow().clone()
    }

    /// Reports a fatal failure; only the first is stored.
    pub(crate) fn fail(&self, reason: String) {
        tracing::error!(reason, "the log or one of its groups failed, the node must stop");
        self.fatal.send_if_modified(|stored| {
            let is_first = stored.is_none();
            stored.get_or_insert(reason);
            is_first
        });
    }

    /// Resolves with the first failure.
    pub(crate) async fn failed(&self) -> String {
        let mut fatal = self.fatal.subscribe();
        loop {
            if let Some(reason) = self.fatal() {
                return reason;
            }
            if fatal.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed) || self.is_hung()
    }

    pub(crate) fn is_hung(&self) -> bool {
        *self.writing_ms.lock() >= Some(HUNG_AFTER_MS)
    }

    pub(crate) fn set_writing(&self, is_writing: bool) {
        if let Some(since) = std::mem::replace(&mut *self.writing_since.lock(), is_writing.then(Instant::now)) {
            self.timing.record_fsync(since.elapsed());
        }
        if std::mem::replace(&mut *self.writing_ms.lock(), is_writing.then_some(0)) >= Some(HUNG_AFTER_MS) {
            tracing::info!("the disk of the log answers again");
        }
    }

    pub(crate) fn watch_writer(&self, elapsed: Duration) {
        let was_hung = self.is_hung();
        if let Some(writing_ms) = &mut *self.writing_ms.lock() {
            *writing_ms =
                if self.stalled.load(Ordering::Relaxed) { 0 } else { *writing_ms + elapsed.as_millis() as u64 };
        }
        if !was_hung && self.is_hung() {
            tracing::error!("a write to the log does not return: check the disk of data_dir");
        }
    }

    pub(crate) fn set_stalled(&self, stalled: bool) {
        if self.stalled.swap(stalled, Ordering::Relaxed) != stalled {
            match stalled {
                true => tracing::warn!("log is waiting for disk space"),
                false => tracing::info!("log has disk space again"),
            }
            self.metrics.log_stalled.set(i64::from(stalled));
        }
    }

    /// Retries `attempt` while the disk is full, marking the log as stalled. Blocks.
    pub(crate) fn wait_for_space<T>(&self, mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            match attempt() {
                Err(e) if e.kind() == io::ErrorKind::StorageFull && !self.is_stopping() => {
                    if !self.is_stalled() {
                        tracing::warn!(error = %e, "the log cannot grow");
                    }
                    self.set_stalled(true);
                    std::thread::sleep(FULL_DISK_RETRY);
                }
                result => {
                    self.set_stalled(false);
                    return result;
                }
            }
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    pub(crate) fn set_usage(&self, usage: LogUsage, segments: usize) {
        self.metrics.log_segments.set(segments as i64);
        self.metrics.log_live.set(usage.live_bytes as i64);
        if std::mem::replace(&mut *self.usage.lock(), usage).newest != usage.newest {
            self.segment_started.notify_one();
        }
    }

    pub(crate) fn usage(&self) -> LogUsage {
        *self.usage.lock()
    }
}
