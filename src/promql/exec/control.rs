//! Sample limits, memory limits and cancellation of a running query.
//!
//! *Invariants:* cancellation is checked for every series. A retained column is charged from its creation until the
//! plan node that consumes it finishes. Bytes are also reserved from the query's [`Meter`], in large increments, to
//! avoid an atomic operation per column.
//!
//! *Not here:* timers. The caller cancels the query when it times out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use super::column::Column;
use super::counts::SampleCounts;
use super::error::{Error, SHORT_LIVED};
use metrolith_model::error;
use metrolith_model::work_limit;

/// Granularity of reservations from a meter.
const RESERVATION_BYTES: usize = 256 << 10;

/// Every long loop checks for cancellation, so the checks measure work that nothing else counts.
const UNITS_PER_CHECK: usize = 64;

const RUNNING: u8 = 0;
const CANCELLED: u8 = 1;
const TIMED_OUT: u8 = 2;

/// Stops a running query from outside.
#[derive(Debug, Clone, Default)]
pub struct CancelToken(Arc<AtomicU8>);

impl CancelToken {
    /// Cancels the query, because the client disconnected or a user asked for it.
    pub fn cancel(&self) {
        self.0.store(CANCELLED, Ordering::Relaxed);
    }

    /// Cancels the query because it timed out.
    pub fn time_out(&self) {
        self.0.store(TIMED_OUT, Ordering::Relaxed);
    }

    /// Fails if the query was cancelled or timed out.
    pub fn check(&self) -> Result<(), Error> {
        work_limit::spend(UNITS_PER_CHECK);
        match self.0.load(Ordering::Relaxed) {
            RUNNING => Ok(()),
            TIMED_OUT => Err(Error::TimedOut),
            _ => Err(Error::Cancelled),
        }
    }
}

/// Reserves memory against limits that also cover the query's fetched data and other queries.
pub trait Meter: Send + Sync {
    /// Reserves all of `bytes`, or fails and reserves nothing.
    fn take(&self, bytes: usize) -> Result<(), error::Error>;

    /// Releases reserved bytes.
    fn give_back(&self, bytes: usize);

    /// Reserves at least `bytes`, rounded up to a multiple of 256 KiB if that fits. Returns the amount reserved.
    fn take_at_least(&self, bytes: usize) -> Result<usize, error::Error> {
        let rounded = bytes.next_multiple_of(RESERVATION_BYTES);
        // Near the limit, the exact amount may fit although a full increment does not.
        self.take(rounded).map(|()| rounded).or_else(|_| self.take(bytes).map(|()| bytes))
    }
}

/// Limits of one query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum samples in memory at once; a histogram counts as several.
    pub max_samples: usize,
    /// Maximum bytes of columns in memory at once.
    pub max_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_samples: 50_000_000, max_bytes: 1 << 30 }
    }
}

/// Tracks the samples and bytes a running query holds, and enforces its limits.
pub struct Budget {
    limits: Limits,
    bytes: usize,
    samples: usize,
    /// Highest number of samples held so far.
    pub peak_samples: usize,
    /// Samples read from storage so far.
    pub samples_read: u64,
    /// Per-step sample counts, if requested.
    pub counts: Option<Box<SampleCounts>>,
    cancel: CancelToken,
    meter: Option<Arc<dyn Meter>>,
    /// Bytes reserved from the meter: at least `bytes`, or 0 without a meter.
    reserved_bytes: usize,
    pub(super) absent: Option<AbsentLimit>,
}

/// Limits the memory that columns of short-lived series spend on the steps at which they have no sample.
pub(super) struct AbsentLimit {
    /// Those of the query. Slices of time would not shorten the columns of a subquery.
    pub steps: usize,
    pub bytes_left: usize,
}

/// The charges and counts of a [`Budget`] at one moment.
pub(super) struct Checkpoint {
    bytes: usize,
    samples: usize,
    samples_read: u64,
    counts: Option<Box<SampleCounts>>,
}

impl Budget {
    /// Creates an empty budget. Charged bytes are also reserved from `meter`, if given.
    pub fn new(limits: Limits, cancel: &CancelToken, meter: Option<Arc<dyn Meter>>) -> Self {
        Self {
            limits,
            bytes: 0,
            samples: 0,
            peak_samples: 0,
            samples_read: 0,
            counts: None,
            cancel: cancel.clone(),
            meter,
            reserved_bytes: 0,
            absent: None,
        }
    }

    /// Fails if the query was cancelled or timed out.
    pub fn check(&self) -> Result<(), Error> {
        self.cancel.check()
    }

    /// Charges `samples` and `bytes` until they are released or the current plan node finishes.
    pub fn hold(&mut self, samples: usize, bytes: usize) -> Result<(), Error> {
        self.samples += samples;
        self.bytes = self.bytes.saturating_add(bytes);
        self.peak_samples = self.peak_samples.max(self.samples);
        if self.samples > self.limits.max_samples {
            return Err(Error::TooManySamples);
        }
        if self.bytes > self.limits.max_bytes {
            return Err(Error::TooManyBytes { limit: self.limits.max_bytes });
        }
        self.reserve_shortfall()
    }

    /// Records that a column is kept, or begins a group. Fails once slices of time would need far less memory.
    #[inline]
    pub(super) fn count_absent(&mut self, column: &Column) -> Result<(), Error> {
        let Some(limit) = self.absent.as_mut().filter(|limit| limit.steps == column.values.len()) else {
            return Ok(());
        };
        let absent = (column.values.len() - column.floats()).saturating_sub(column.histograms.len());
        // Slices select the series again, which is worth it only if they save three quarters.
        if 4 * absent >= 3 * limit.steps {
            let left = limit.bytes_left.checked_sub(absent * size_of::<f64>());
            limit.bytes_left = left.ok_or(Error::NotMergeable(SHORT_LIVED))?;
        }
        Ok(())
    }

    /// Checks that `bytes` more would fit, without charging them. Call it before allocating.
    pub fn check_fits(&mut self, bytes: usize) -> Result<(), Error> {
        self.hold(0, bytes)?;
        self.release(0, bytes);
        Ok(())
    }

    /// Releases a charge made by [`Budget::hold`].
    pub fn release(&mut self, samples: usize, bytes: usize) {
        self.samples = self.samples.saturating_sub(samples);
        self.bytes = self.bytes.saturating_sub(bytes);
        self.release_surplus();
    }

    /// Replaces all current charges with these totals.
    pub fn settle(&mut self, samples: usize, bytes: usize) -> Result<(), Error> {
        (self.samples, self.bytes) = (samples, bytes);
        self.release_surplus();
        self.hold(0, 0)
    }

    /// Runs `work`, and releases what it has charged.
    pub(super) fn briefly<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        let (samples, bytes) = (self.samples, self.bytes);
        let outcome = work(self);
        self.settle(samples, bytes)?;
        outcome
    }

    pub(super) fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            bytes: self.bytes,
            samples: self.samples,
            samples_read: self.samples_read,
            counts: self.counts.clone(),
        }
    }

    /// Forgets the work since `checkpoint`, except for its peak.
    pub(super) fn restore(&mut self, checkpoint: &Checkpoint) -> Result<(), Error> {
        (self.samples_read, self.counts) = (checkpoint.samples_read, checkpoint.counts.clone());
        self.settle(checkpoint.samples, checkpoint.bytes)
    }

    fn reserve_shortfall(&mut self) -> Result<(), Error> {
        let Some(meter) = self.meter.as_ref().filter(|_| self.bytes > self.reserved_bytes) else { return Ok(()) };
        self.reserved_bytes += meter.take_at_least(self.bytes - self.reserved_bytes).map_err(Error::Bytes)?;
        Ok(())
    }

    fn release_surplus(&mut self) {
        let surplus = self.reserved_bytes.saturating_sub(self.bytes);
        if let Some(meter) = self.meter.as_ref().filter(|_| surplus >= 2 * RESERVATION_BYTES) {
            // Keep one increment, because released bytes are usually needed again.
            meter.give_back(surplus - RESERVATION_BYTES);
            self.reserved_bytes -= surplus - RESERVATION_BYTES;
        }
    }
}

impl Drop for Budget {
    fn drop(&mut self) {
        if let Some(meter) = &self.meter {
            meter.give_back(self.reserved_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;
    use metrolith_model::error::Kind;

    /// Counts reserved bytes and calls.
    #[derive(Default)]
    struct CountingMeter {
        held: AtomicUsize,
        calls: AtomicUsize,
    }

    impl Meter for CountingMeter {
        fn take(&self, bytes: usize) -> Result<(), error::Error> {
            self.calls.fetch_add(1, Ordering::Relaxed);
            if self.held.load(Ordering::Relaxed) + bytes > 10 * RESERVATION_BYTES + 7 {
                return Err(error::Error::new(Kind::Limited, "full"));
            }
            self.held.fetch_add(bytes, Ordering::Relaxed);
            Ok(())
        }

        fn give_back(&self, bytes: usize) {
            self.calls.fetch_add(1, Ordering::Relaxed);
            self.held.fetch_sub(bytes, Ordering::Relaxed);
        }
    }

    #[test]
    fn small_columns_are_metered_in_increments_and_fully_released() {
        let meter = Arc::new(CountingMeter::default());
        let mut budget = Budget::new(Limits::default(), &CancelToken::default(), Some(meter.clone()));
        for _ in 0..10_000 {
            budget.hold(1, 100).unwrap();
        }
        let held = || meter.held.load(Ordering::Relaxed);
        assert!((1_000_000..1_000_000 + RESERVATION_BYTES).contains(&held()), "{}", held());
        assert!(meter.calls.load(Ordering::Relaxed) < 6);
        budget.release(10_000, 1_000_000);
        assert!(held() <= 2 * RESERVATION_BYTES);
        drop(budget);
        assert_eq!(held(), 0);
    }

    #[test]
    fn reservations_are_exact_near_the_limit() {
        let meter = Arc::new(CountingMeter::default());
        let mut budget = Budget::new(Limits::default(), &CancelToken::default(), Some(meter.clone()));
        budget.hold(0, 10 * RESERVATION_BYTES + 3).unwrap();
        budget.check_fits(4).unwrap();
        assert!(matches!(budget.check_fits(5), Err(Error::Bytes(e)) if e.message == "full"));
    }
}
