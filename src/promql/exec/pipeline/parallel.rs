//! Runs one pipeline on several threads.
//!
//! *Terms:*
//! - *helper*: a thread that computes series in addition to the query's own thread.
//! - *batch*: here, series that are decoded from a block together. Batch 0 means that a series is decoded alone.
//!
//! *Invariants:*
//! - Helpers compute *runs* of consecutive series. The query thread consumes finished runs strictly in series order, so
//!   sums, annotations, statistics and errors are bit-identical to those of a single thread.
//! - At most `threads + 2` runs are in flight, and their memory is charged to the query.
//! - No thread waits while a run can be started: the query thread also computes when it has nothing to consume.
//! - A panic in a helper becomes a query error.
//!
//! *Not here:* the per-series computation (`pipeline::work`), the limit on helpers (`pipeline::helpers`).
//!
//! Runs align with the decode batches of blocks, so two threads rarely need the same pages.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::helpers::HelperPermits;
use super::stream::{Context, RankedSeries, one};
use super::work::{ReadAmount, Worker};
use crate::annotations::Annotations;
use crate::exec::column::Series;
use crate::exec::control::{Budget, CancelToken};
use crate::exec::error::Error;
use metrolith_model::turns;

/// Maximum total size of a run's columns.
const RUN_BYTES: usize = 4 << 20;

/// Runs allowed in flight in addition to one per thread.
const EXTRA_RUNS: usize = 2;

/// A callback that consumes a computed series and its rank, which is its position in label order.
pub type Take<'t> = dyn FnMut(&mut Series, u32, &mut Budget) -> Result<(), Error> + 't;

/// Cost statistics of the series computed so far.
#[derive(Debug, Default)]
pub struct Seen {
    pub series: usize,
    /// Total samples read plus steps computed.
    work: usize,
    /// Size of the largest column.
    column_bytes: usize,
    /// Decoded size of the largest series.
    read_bytes: usize,
}

impl Seen {
    /// Records one computed series.
    pub fn add(&mut self, read: ReadAmount, series: &Series) {
        self.series += 1;
        // A histogram costs about as much as the floats that would fill its memory.
        self.work += if series.column.histograms.is_empty() { read.samples } else { read.bytes / 16 };
        self.work += series.column.values.len();
        self.column_bytes = self.column_bytes.max(series.column.bytes());
        self.read_bytes = self.read_bytes.max(read.bytes);
    }

    /// Borrows helpers for the remaining series; `None` if none is free or the work is too small.
    pub fn share<'h>(&self, steps: usize, remaining: &[RankedSeries], context: &Context<'h>) -> Option<Share<'h>> {
        // `split` holds the minimum number of series and work for using helpers, and the limits of a run's length.
        let (split, series) = (context.helpers.cut, remaining.len());
        let work = self.work.checked_div(self.series).unwrap_or(0).saturating_mul(series);
        if series < split.fewest || work < split.least_work {
            return None;
        }
        // Each helper holds one decoded batch. These batches may total a quarter of the query's memory limit.
        let batch = remaining[0].1.batch();
        let batch_len =
            remaining.iter().take(split.longest_run).take_while(|(_, i)| batch != 0 && i.batch() == batch).count();
        let decoded_bytes = self.read_bytes * batch_len.max(1);
        let max_helpers = context.max_bytes / 4 / decoded_bytes.max(1);
        let helpers = context.helpers.borrow(max_helpers.min(series / split.shortest_run));
        let threads = helpers.count + 1;
        // Besides the runs in flight, allow one run's worth of memory for each thread's own buffers.
        let buffers = threads + EXTRA_RUNS + threads;
        let max_run_bytes = RUN_BYTES.min(context.max_bytes / 8 / buffers);
        // A column takes at least eight bytes per step.
        let longest = (max_run_bytes / self.column_bytes.max(8 * steps).max(1)).min(split.longest_run);
        if helpers.count == 0 || longest == 0 {
            return None;
        }
        let shortest = split.shortest_run.min(longest);
        let unbatched = (series / (4 * threads)).clamp(shortest, longest);
        Some(Share { helpers, lengths: RunLengths { shortest, longest, unbatched }, decoded_bytes })
    }
}

/// The borrowed helpers, and how work is divided among them.
pub struct Share<'h> {
    helpers: HelperPermits<'h>,
    lengths: RunLengths,
    /// Approximate decoded bytes that each helper holds at a time.
    decoded_bytes: usize,
}

/// Run lengths, in series.
struct RunLengths {
    /// Once this long, a run ends at the next batch boundary.
    shortest: usize,
    longest: usize,
    /// Run length for series that are not decoded in batches.
    unbatched: usize,
}

/// Computes `series` with helpers and hands them to `take` in order.
pub fn run(
    series: std::vec::IntoIter<RankedSeries>,
    worker: &mut Worker,
    share: Share<'_>,
    context: &mut Context<'_>,
    take: &mut Take<'_>,
) -> Result<(), Error> {
    let Share { helpers, lengths, decoded_bytes } = share;
    let queue = RunQueue {
        state: Mutex::new(RunQueueState {
            series,
            started: 0,
            consumed: 0,
            done: BTreeMap::new(),
            spare: Vec::new(),
            allocated: 0,
        }),
        changed: Condvar::new(),
        stopped: AtomicBool::new(false),
        lengths,
        max_in_flight: helpers.count + 1 + EXTRA_RUNS,
    };
    let (queue, cancel) = (&queue, context.cancel);
    let (model, decoded_bytes) = (worker.fork(), decoded_bytes * helpers.count);
    let new_help = || {
        let worker = model.fork();
        move || queue.run_helper(worker, cancel)
    };
    helpers.run(new_help, || {
        // Stop the helpers on every exit path, so that none is left waiting.
        let _stop = StopOnDrop(queue);
        queue.consume_in_order(worker, decoded_bytes, context, take)
    })
}

/// The work queue shared by the query thread and its helpers.
struct RunQueue {
    state: Mutex<RunQueueState>,
    /// Signalled when a run is finished or consumed, and on stop.
    changed: Condvar,
    /// Set once the query thread stops consuming runs.
    stopped: AtomicBool,
    lengths: RunLengths,
    /// Maximum runs in flight.
    max_in_flight: usize,
}

struct RunQueueState {
    /// Series not yet assigned to a run.
    series: std::vec::IntoIter<RankedSeries>,
    /// Number of runs started.
    started: usize,
    /// Number of runs consumed.
    consumed: usize,
    /// Finished runs waiting to be consumed, by sequence number.
    done: BTreeMap<usize, Run>,
    /// Consumed runs, kept to reuse their columns.
    spare: Vec<Run>,
    /// Number of runs allocated.
    allocated: usize,
}

/// The query thread's next action.
enum ConsumerAction {
    Take(Run),
    Compute(usize, Run),
    Stop,
}

impl RunQueue {
    /// Computes runs until there are none left.
    fn run_helper(&self, mut worker: Worker, cancel: &CancelToken) {
        while let Some((number, mut run)) = self.start_run_or_wait() {
            let outcome = catch_unwind(AssertUnwindSafe(|| run.compute(&mut worker, cancel, &self.stopped)));
            if outcome.is_err() {
                run.error = Some(Error::Panicked);
            }
            self.finish(number, run);
            if outcome.is_err() {
                return;
            }
        }
    }

    fn start_run_or_wait(&self) -> Option<(usize, Run)> {
        let mut state = self.state.lock();
        loop {
            if self.stopped.load(Ordering::Relaxed) || state.series.as_slice().is_empty() {
                return None;
            }
            if let Some(next_run) = self.try_start_run(&mut state) {
                return Some(next_run);
            }
            self.await_change(&mut state);
        }
    }

    fn await_change(&self, state: &mut MutexGuard<'_, RunQueueState>) {
        turns::waiting(|| self.changed.wait(state));
    }

    /// Starts the next run, unless no series remain or too many runs are in flight.
    fn try_start_run(&self, state: &mut RunQueueState) -> Option<(usize, Run)> {
        if state.series.as_slice().is_empty() || state.started >= state.consumed + self.max_in_flight {
            return None;
        }
        let mut run = state.spare.pop().unwrap_or_else(|| {
            state.allocated += 1;
            Run::default()
        });
        while let Some((rank, input)) = state.series.next() {
            let batch = input.batch();
            run.inputs.push((rank, input));
            let (length, next_batch) =
                (run.inputs.len(), state.series.as_slice().first().map_or(0, |(_, i)| i.batch()));
            let max_length = if batch == 0 { self.lengths.unbatched } else { self.lengths.longest };
            if length >= max_length || (batch != 0 && next_batch != batch && length >= self.lengths.shortest) {
                break;
            }
        }
        state.started += 1;
        Some((state.started - 1, run))
    }

    fn finish(&self, number: usize, run: Run) {
        self.state.lock().done.insert(number, run);
        self.changed.notify_all();
    }

    fn next_action(&self, number: usize) -> ConsumerAction {
        let mut state = self.state.lock();
        loop {
            if let Some(run) = state.done.remove(&number) {
                return ConsumerAction::Take(run);
            }
            if let Some((number, run)) = self.try_start_run(&mut state) {
                return ConsumerAction::Compute(number, run);
            }
            if state.started == number {
                return ConsumerAction::Stop;
            }
            self.await_change(&mut state);
        }
    }

    /// Marks a run as consumed and keeps it for reuse; returns the number of runs allocated.
    fn record_consumed(&self, run: Run) -> usize {
        let mut state = self.state.lock();
        state.consumed += 1;
        state.spare.push(run);
        self.changed.notify_all();
        state.allocated
    }

    fn consume_in_order(
        &self,
        worker: &mut Worker,
        decoded_bytes: usize,
        context: &mut Context<'_>,
        take: &mut Take<'_>,
    ) -> Result<(), Error> {
        let (mut number, mut charged_bytes, mut max_run_bytes) = (0, 0, 0);
        let mut out = Series::default();
        loop {
            let mut run = match self.next_action(number) {
                ConsumerAction::Stop => break,
                ConsumerAction::Compute(run_number, mut run) if run_number > number => {
                    run.compute(worker, context.cancel, &self.stopped);
                    self.finish(run_number, run);
                    continue;
                }
                // This run is next in order, so consume it directly, without buffering.
                ConsumerAction::Compute(_, mut run) => {
                    run.inputs.drain(..).try_for_each(|next| one(worker, next, &mut out, context, take).map(|_| ()))?;
                    run
                }
                ConsumerAction::Take(mut run) => {
                    max_run_bytes = run.bytes.max(max_run_bytes);
                    run.take(context, take)?;
                    run
                }
            };
            run.reset();
            let held_bytes = self.record_consumed(run) * max_run_bytes + decoded_bytes;
            if held_bytes > charged_bytes {
                context.budget.hold(0, held_bytes - charged_bytes)?;
                charged_bytes = held_bytes;
            }
            number += 1;
        }
        context.budget.release(0, charged_bytes);
        Ok(())
    }
}

struct StopOnDrop<'a>(&'a RunQueue);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stopped.store(true, Ordering::Relaxed);
        // Notify under the lock, so that no helper misses the wake-up between checking and waiting.
        let _state = self.0.state.lock();
        self.0.changed.notify_all();
    }
}

/// A unit of work: consecutive input series and their results.
#[derive(Default)]
struct Run {
    inputs: Vec<RankedSeries>,
    computed: Vec<ComputedSeries>,
    /// Number of valid entries in `computed`; the rest are kept for their allocations.
    used: usize,
    notes: Annotations,
    /// The error that ended the run early.
    error: Option<Error>,
    bytes: usize,
}

#[derive(Default)]
struct ComputedSeries {
    rank: u32,
    read: ReadAmount,
    has_samples: bool,
    series: Series,
}

impl Run {
    fn compute(&mut self, worker: &mut Worker, cancel: &CancelToken, stopped: &AtomicBool) {
        for (rank, input) in self.inputs.drain(..) {
            if stopped.load(Ordering::Relaxed) {
                return;
            }
            if let Err(e) = cancel.check() {
                self.error = Some(e);
                return;
            }
            if self.used == self.computed.len() {
                self.computed.push(ComputedSeries::default());
            }
            let computed = &mut self.computed[self.used];
            let (read, outcome) = worker.column(input, &mut computed.series, &mut self.notes);
            (computed.rank, computed.read, computed.has_samples) = (rank, read, false);
            self.used += 1;
            if let Err(e) = outcome {
                self.error = Some(e);
                return;
            }
            computed.has_samples = worker.stage(&mut computed.series, &mut self.notes);
            self.bytes += computed.series.column.bytes();
        }
    }

    /// Passes the computed series to `take` in order, then returns the error that ended the run early, if any.
    fn take(&mut self, context: &mut Context<'_>, take: &mut Take<'_>) -> Result<(), Error> {
        context.cancel.check()?;
        context.notes.merge(std::mem::take(&mut self.notes));
        for computed in &mut self.computed[..self.used] {
            context.count_read(computed.read)?;
            if computed.has_samples {
                take(&mut computed.series, computed.rank, context.budget)?;
            }
        }
        self.error.take().map_or(Ok(()), Err)
    }

    /// Prepares the run for reuse.
    fn reset(&mut self) {
        (self.used, self.bytes) = (0, 0);
    }
}
