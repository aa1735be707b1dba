//! The trace of a simulation: a hash of all events and, optionally, their printed text.

use std::hash::Hasher;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;
use xxhash_rust::xxh3::Xxh3;

pub(super) struct Trace {
    start: Instant,
    hash: Mutex<Xxh3>,
    print: bool,
}

impl Trace {
    pub(super) fn new(print: bool) -> Self {
        Self { start: Instant::now(), hash: Mutex::new(Xxh3::new()), print }
    }

    /// Hashes an event, and prints it if printing is enabled.
    pub(super) fn event(&self, text: impl FnOnce() -> String) {
        let text = text();
        self.record(&[xxhash_rust::xxh3::xxh3_64(text.as_bytes())]);
        if self.print {
            println!("{:>10.3} ms  {text}", self.start.elapsed().as_secs_f64() * 1e3);
        }
    }

    /// Hashes an event without printing it.
    pub(super) fn record(&self, words: &[u64]) {
        let mut hash = self.hash.lock();
        hash.write_u64(self.start.elapsed().as_micros() as u64);
        words.iter().for_each(|word| hash.write_u64(*word));
    }

    pub(super) fn log_time(&self) -> LogTime {
        LogTime(self.start)
    }

    pub(super) fn digest(&self) -> u64 {
        self.hash.lock().digest()
    }
}

/// Gives log lines the times of the trace.
pub(super) struct LogTime(Instant);

impl FormatTime for LogTime {
    fn format_time(&self, out: &mut Writer<'_>) -> std::fmt::Result {
        write!(out, "{:>10.3} ms", self.0.elapsed().as_secs_f64() * 1e3)
    }
}
