//! The node's memory budget: whatever grows with its input asks here first, and the answer follows resident memory.
//!
//! A queue may always hold its usual size or an eighth of the limit, whichever is less. It grows to its usual size only
//! while there is room.
//!
//! *Terms:* a *margin* is the memory that the most urgent [`Need`] leaves free, for work that cannot be refused.
//!
//! *Invariants:*
//! - No caller waits for room. None is refused on an old measurement, or for pages that the allocator can give back.
//! - An input of unknown size asks for as much again as it already holds. So the largest is refused first, while there
//!   is still room for the others.
//! - A reservation never refuses small routine work, which the margin covers.
//!
//! *Not here:* the shares of heads, queries and caches (`config::container`), measuring (`telemetry::resident`).

#[cfg(any(test, feature = "testkit"))]
pub mod testing;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// An amount is small up to the margin divided by this.
const SMALL_DIVISOR: usize = 16;

/// The seam to the memory of the process.
pub trait Resident: std::fmt::Debug + Send + Sync {
    /// What the kernel cannot reclaim: neither the page cache nor the mapped program counts.
    fn bytes(&self) -> usize;

    /// Returns freed pages to the kernel.
    fn release_unused(&self);
}

/// What memory is wanted for. Its number is how many half margins it must leave free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// Going on as before: scrapes of known targets, rules, small queries.
    Routine = 2,
    /// Pushed samples of known series, which their sender keeps.
    Push = 3,
    /// Large queries, and new targets, objects and jobs.
    Extra = 4,
    /// New series. They stop first, because they alone outlast a restart, after which every target is new.
    Growth = 6,
}

/// A refusal. Its text has no varying numbers, because a problem whose text changes is reported anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not enough memory left of the node's {limit_mib} MiB (memory_limit_bytes)")]
pub struct Shortage {
    limit_mib: usize,
}

impl From<Shortage> for String {
    fn from(shortage: Shortage) -> Self {
        shortage.to_string()
    }
}

/// A handle to the budget. The default has no limit, for a node that shares its process.
#[derive(Debug, Clone, Default)]
pub struct Memory(Option<Arc<Budget>>);

#[derive(Debug)]
struct Budget {
    limit: usize,
    resident: Arc<dyn Resident>,
    measured: AtomicUsize,
    /// What was asked for since the last measurement.
    asked: AtomicUsize,
    reserved: AtomicUsize,
}

/// Keeps room for memory that is filled later, until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    memory: Memory,
    bytes: usize,
}

impl Memory {
    pub fn new(limit: usize, resident: Arc<dyn Resident>) -> Self {
        let [measured, asked, reserved] = [resident.bytes(), 0, 0].map(AtomicUsize::new);
        Self(Some(Arc::new(Budget { limit, resident, measured, asked, reserved })))
    }

    fn limit(&self) -> usize {
        self.0.as_ref().map_or(usize::MAX, |budget| budget.limit)
    }

    /// 20 MiB of 256, and about 3 % of a large node.
    pub fn margin(&self) -> usize {
        (self.limit() / 32 + (12 << 20)).min(self.limit() / 12)
    }

    /// The size of a buffer that has `usual` bytes on a large node.
    pub fn buffer_bytes(&self, usual: usize) -> usize {
        usual.min(self.limit() / 8)
    }

    /// Whether a queue that holds `bytes` must give samples up. It may exceed [`Self::buffer_bytes`] while there is room.
    pub fn is_queue_full(&self, bytes: usize, max_bytes: usize) -> bool {
        bytes > max_bytes || (bytes > self.buffer_bytes(max_bytes) && self.admit(bytes, Need::Growth).is_err())
    }

    /// The need of work that holds `bytes` in all.
    pub fn need_of(&self, bytes: usize) -> Need {
        if bytes <= self.margin() / SMALL_DIVISOR { Need::Routine } else { Need::Extra }
    }

    /// Fails unless there is room for `bytes` more. Nothing needs to be given back.
    pub fn admit(&self, bytes: usize, need: Need) -> Result<(), Shortage> {
        let Some(budget) = &self.0 else { return Ok(()) };
        let ceiling = budget.limit - need as usize * self.margin() / 2;
        // What its holder has filled of a reservation counts twice, so the sum can exceed any ceiling.
        let is_small_routine = need == Need::Routine && self.need_of(bytes) == Need::Routine;
        let reserved = || if is_small_routine { 0 } else { budget.reserved.load(Relaxed) };
        let fits = |resident: usize| (resident + reserved()).saturating_add(bytes) <= ceiling;
        let is_recent = budget.asked.fetch_add(bytes, Relaxed).saturating_add(bytes) <= self.margin() / SMALL_DIVISOR;
        if (is_recent && fits(budget.measured.load(Relaxed))) || fits(budget.measure()) {
            return Ok(());
        }
        budget.resident.release_unused();
        if fits(budget.measure()) { Ok(()) } else { Err(Shortage { limit_mib: budget.limit >> 20 }) }
    }

    /// Admits `new` targets or jobs of `bytes` each, which fill their memory later. The `running` ones are resident
    /// already. A quarter of them counts again, so that a flood stops while others still have room.
    pub fn admit_beside(&self, running: usize, new: usize, bytes: usize) -> Result<(), Shortage> {
        let bytes = (running / 4 + new) * bytes;
        self.admit(bytes, self.need_of(bytes))
    }

    /// Like [`Self::admit`], for work that cannot ask again while it fills the memory.
    pub fn reserve(&self, bytes: usize, need: Need) -> Result<Reservation, Shortage> {
        self.admit(bytes, need)?;
        if let Some(budget) = &self.0 {
            budget.reserved.fetch_add(bytes, Relaxed);
        }
        Ok(Reservation { memory: self.clone(), bytes })
    }

    /// Reserves for work that could also wait, if nothing else would be refused once `bytes` are both filled and reserved.
    pub fn reserve_spare(&self, bytes: usize) -> Option<Reservation> {
        let reserved = self.0.as_ref().map_or(0, |budget| budget.reserved.load(Relaxed));
        self.admit(reserved + 2 * bytes, Need::Growth).and_then(|()| self.reserve(bytes, Need::Growth)).ok()
    }

    /// Notices what has grown without asking, such as the replicas that follow other nodes.
    pub fn refresh(&self) {
        if let Some(budget) = &self.0
            && budget.measure() > budget.limit - Need::Growth as usize * self.margin() / 2
        {
            budget.resident.release_unused();
        }
    }
}

impl Budget {
    fn measure(&self) -> usize {
        self.asked.store(0, Relaxed);
        let bytes = self.resident.bytes();
        self.measured.store(bytes, Relaxed);
        bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(budget) = &self.memory.0 {
            budget.reserved.fetch_sub(self.bytes, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::testing::{Pages, with_room};
    use super::*;

    #[test]
    fn needs_are_refused_in_order_as_resident_memory_grows() {
        let pages = Arc::new(Pages::default());
        let memory = Memory::new(256 << 20, pages.clone());
        for (mib, admitted) in [(195, 3), (196, 2), (216, 1), (236, 0), (100, 3)] {
            pages.used.store(mib << 20, Relaxed);
            memory.refresh();
            let answers = [Need::Routine, Need::Extra, Need::Growth].map(|need| memory.admit(1, need).is_ok());
            assert_eq!(answers, [admitted > 0, admitted > 1, admitted > 2], "{mib} MiB");
        }
        pages.used.store(240 << 20, Relaxed);
        assert!((0..2000).any(|_| memory.admit(1024, Need::Routine).is_err()), "small requests lead to a measurement");
    }

    #[test]
    fn freed_pages_refuse_nothing_and_are_kept_while_there_is_room() {
        let pages = Arc::new(Pages { freed: AtomicUsize::new(150 << 20), ..Pages::default() });
        let memory = Memory::new(256 << 20, pages.clone());
        assert_eq!((memory.admit(10 << 20, Need::Growth), pages.bytes()), (Ok(()), 150 << 20));
        assert_eq!((memory.admit(99 << 20, Need::Growth), pages.bytes()), (Ok(()), 0));
    }

    #[test]
    fn a_reservation_counts_until_it_is_dropped() {
        let memory = with_room(100, Need::Extra);
        let first = memory.reserve(60, Need::Extra).unwrap();
        assert!(memory.reserve(41, Need::Extra).is_err() && memory.admit(40, Need::Extra).is_ok());
        drop(first);
        assert_eq!(memory.admit(100, Need::Extra), Ok(()));
    }

    #[test]
    fn a_filled_reservation_refuses_no_small_scrape() {
        let pages = Arc::new(Pages::default());
        let memory = Memory::new(256 << 20, pages.clone());
        let _parsing = memory.reserve(150 << 20, Need::Routine).unwrap();
        for (mib, is_admitted) in [(150, true), (236, false)] {
            pages.used.store(mib << 20, Relaxed);
            memory.refresh();
            assert_eq!(memory.admit(1 << 20, Need::Routine).is_ok(), is_admitted, "{mib} MiB");
            assert!(memory.admit(2 << 20, Need::Routine).is_err() && memory.admit(1, Need::Push).is_err());
        }
    }

    #[test]
    fn work_that_could_wait_refuses_no_new_series() {
        let pages = Arc::new(Pages::default());
        let memory = Memory::new(256 << 20, pages.clone());
        let flushes: Vec<_> = (0..9).filter_map(|_| memory.reserve_spare(30 << 20)).collect();
        pages.used.store(flushes.len() * (30 << 20), Relaxed);
        memory.refresh();
        assert_eq!((flushes.len(), memory.admit(1, Need::Growth)), (3, Ok(())));
    }

    #[test]
    fn a_large_node_whose_shares_are_full_takes_its_targets_and_jobs() {
        let node = |percent: usize| {
            Memory::new(
                14 << 30,
                Arc::new(Pages { used: AtomicUsize::new((14 << 30) / 100 * percent), ..Pages::default() }),
            )
        };
        // The shares of heads, queries, caches, compaction and catalogs add up to 82 %.
        assert_eq!(node(85).admit_beside(0, 20_000, 32 << 10), Ok(()), "a restart");
        assert_eq!(node(90).admit_beside(20_000, 10_000, 32 << 10), Ok(()), "another node fails");
        assert_eq!(node(90).admit_beside(0, 1000, 256 << 10), Ok(()), "monitors");
        assert_eq!(node(90).admit(1 << 20, Need::Growth), Ok(()), "new series");
        assert!(node(90).admit_beside(20_000, 200_000, 32 << 10).is_err());
    }

    #[test]
    fn a_queue_keeps_its_share_and_uses_what_is_free() {
        let is_full =
            |(mib, room): (usize, usize)| with_room(room << 20, Need::Growth).is_queue_full(mib << 20, 64 << 20);
        assert_eq!([(32, 0), (33, 32), (64, 64), (65, 99)].map(is_full), [false, true, false, true]);
    }
}
