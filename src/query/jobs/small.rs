//! Decides which jobs run on the async worker of their request. Waking a thread, and being woken by it, is a quarter of
//! a small query.
//!
//! *Terms:* a job is *small* if it took little CPU time when the same text was last asked, with as many steps.
//!
//! *Invariants:* small jobs cannot hold up writes. They never wait on a worker, and may do
//! only about twice the work of their last run. Beyond that, they begin again on a thread.
//!
//! *Not here:* running a job (`query::jobs::job`), which workers are spare (`scheduler`), counting work (`model::work_limit`).

use std::hash::BuildHasher;
use std::time::Duration;

use foldhash::fast::RandomState;
use parking_lot::Mutex;

use super::active::QueryJob;
use metrolith_model::work_limit;

/// Like compressing an answer, which the workers do too.
const MAX_CPU: Duration = Duration::from_millis(2);
/// A job replaces another whose key has the same slot.
const SLOTS: usize = 8192;
/// Lets a job that has read nothing find a few samples.
const SPARE_UNITS: u64 = 1000;
/// Runs on a thread after a failed attempt, so that a job that always waits wastes few.
const RUNS_AFTER_FAILURE: u8 = 16;

#[derive(Clone, Copy, Default)]
struct LastRun {
    key: u64,
    units: u32,
    /// Runs on a thread until the next attempt.
    delay: u8,
}

pub(crate) struct SmallJobs {
    hasher: RandomState,
    last_runs: Mutex<Vec<LastRun>>,
}

impl Default for SmallJobs {
    fn default() -> Self {
        Self { hasher: RandomState::default(), last_runs: Mutex::new(vec![LastRun::default(); SLOTS]) }
    }
}

impl SmallJobs {
    /// `detail` is what the job asks for besides its text.
    pub(super) fn key(&self, job: &QueryJob, detail: &str) -> u64 {
        let steps = job.times.map(|times| (times.grid().len(), times.grid().step));
        self.hasher.hash_one((&job.tenant, job.kind, &job.text, steps, detail))
    }

    /// The work that an attempt at this job may do; `None` if the job needs a thread.
    pub(super) fn allowance(&self, key: u64) -> Option<u64> {
        let last = self.last_runs.lock()[key as usize % SLOTS];
        (last.key == key && last.delay == 0).then_some(2 * u64::from(last.units) + SPARE_UNITS)
    }

    /// Runs `work` on this worker, unless it turns out to need a thread.
    pub(super) fn attempt<T>(&self, key: u64, units: u64, work: impl FnOnce() -> T) -> Option<T> {
        let outcome = work_limit::attempt(units, work);
        if outcome.is_none() {
            self.last_runs.lock()[key as usize % SLOTS].delay = RUNS_AFTER_FAILURE;
        }
        outcome
    }

    /// `cpu` is `None` if the run has failed.
    pub(super) fn record(&self, key: u64, cpu: Option<Duration>, units: u64) {
        let last = &mut self.last_runs.lock()[key as usize % SLOTS];
        // The second run of a selector fills caches (`query::cache::repeated`).
        let delay = if last.key == key { last.delay.saturating_sub(1) } else { 1 };
        let units = u32::try_from(units).ok().filter(|_| cpu.is_some_and(|cpu| cpu <= MAX_CPU));
        *last = LastRun { key, units: units.unwrap_or(0), delay: delay.max(u8::from(units.is_none())) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_attempted_while_it_stays_small() {
        let jobs = SmallJobs::default();
        let after = |cpu_ms| {
            jobs.record(7, Some(Duration::from_millis(cpu_ms)), 500);
            jobs.allowance(7)
        };
        assert_eq!([1, 1, 50, 1].map(after), [None, Some(2000), None, Some(2000)]);
        assert_eq!(jobs.allowance(7 + SLOTS as u64), None);
        assert_eq!(jobs.attempt(7, 2000, || ()), Some(()));
        assert_eq!(jobs.attempt(7, 2000, || work_limit::spend(2000)), None);
        assert_eq!((1..=u8::MAX).find(|_| after(1).is_some()), Some(RUNS_AFTER_FAILURE));
    }
}
