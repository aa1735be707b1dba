//! Starts tasks, and runs blocking work on a thread or, in a single-threaded simulation, inline.
//!
//! tokio compiles its task machinery anew for every type of future or closure, which slows the build.
//! These functions erase the type of their argument, so all callers share one copy.
//!
//! *Invariants:* [`offload`] starts no thread in a simulation, so equal seeds give the same order of events.

use std::any::Any;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::time::Duration;

use futures::FutureExt;
use tokio::runtime::{Handle, Runtime};
use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};

use crate::{machine, rng};
use metrolith_model::{turns, work_limit};

/// Boxes the future and passes it to [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(future.boxed())
}

/// Adds a boxing `spawn` to [`JoinSet`].
pub trait SpawnBoxed {
    fn spawn_boxed(&mut self, future: impl Future<Output = ()> + Send + 'static) -> AbortHandle;
}

impl SpawnBoxed for JoinSet<()> {
    fn spawn_boxed(&mut self, future: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.spawn(future.boxed())
    }
}

/// Removes the tasks that have ended, and logs those that panicked. `task` says what they do.
pub fn reap(tasks: &mut JoinSet<()>, task: &str) {
    for error in std::iter::from_fn(|| tasks.try_join_next()).filter_map(Result::err).filter(JoinError::is_panic) {
        tracing::error!(task, %error, "a task panicked; please report this as a bug");
    }
}

/// `block_on`, compiled once for all futures.
pub trait WaitFor {
    fn wait(&self, future: Pin<&mut dyn Future<Output = ()>>);

    fn wait_for<T>(&self, future: impl Future<Output = T>) -> T {
        let (mut future, mut output) = (pin!(future), None);
        self.wait(pin!(poll_fn(|context| future.as_mut().poll(context).map(|value| output = Some(value)))));
        output.unwrap_or_else(|| unreachable!("BUG: the future has completed"))
    }
}

impl WaitFor for Handle {
    fn wait(&self, mut future: Pin<&mut dyn Future<Output = ()>>) {
        if !work_limit::is_attempt() {
            // The thread computes while it polls, and needs no core in between.
            let future = pin!(poll_fn(|context| {
                turns::set_waiting(false);
                let poll = future.as_mut().poll(context);
                turns::set_waiting(poll.is_pending());
                poll
            }));
            match machine::current() {
                Some(machine) => machine.wait(future),
                None => self.block_on(future),
            }
        } else if tokio::task::unconstrained(future).now_or_never().is_none() {
            work_limit::give_up();
        }
    }
}

impl WaitFor for Runtime {
    fn wait(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        match machine::current() {
            Some(machine) => machine.wait(future),
            None => self.block_on(future),
        }
    }
}

/// The number of threads that can run at once.
pub fn cores() -> usize {
    if rng::is_seeded() { 1 } else { std::thread::available_parallelism().map_or(1, usize::from) }
}

/// Makes this thread give way to the others, until it ends. Only Linux has a priority for each thread.
pub fn lower_priority() {
    /// A third of the weight. With much less, a thread that is preempted under a lock would hold up writes.
    #[cfg(target_os = "linux")]
    const NICENESS: i32 = 5;
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::nice(NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of a thread");
    }
}

/// How long the average async worker has had tasks to run. In a simulation, they take no time.
pub fn busy_time() -> Duration {
    if rng::is_seeded() {
        return Duration::ZERO;
    }
    let metrics = Handle::current().metrics();
    let total: Duration = (0..metrics.num_workers()).map(|worker| metrics.worker_total_busy_duration(worker)).sum();
    total / metrics.num_workers() as u32
}

type AnyOutput = Box<dyn Any + Send>;

/// Runs `work` on a thread that may block. Fails if it panics or the runtime shuts down.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    let work: Box<dyn FnOnce() -> AnyOutput + Send> = Box::new(move || Box::new(work()));
    let task: JoinHandle<AnyOutput> = tokio::task::spawn_blocking(work);
    let Ok(output) = task.await?.downcast() else { unreachable!("BUG: the closure above returns a T") };
    Ok(*output)
}

/// Runs a CPU-heavy future without stalling async tasks. Fails if it panics or the runtime shuts down.
pub async fn offload<F>(work: F) -> Result<F::Output, JoinError>
where
    F: Future<Output: Send> + Send + 'static,
{
    if rng::is_seeded() {
        return Ok(work.await);
    }
    let runtime = Handle::current();
    run_blocking(move || runtime.wait_for(work)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_attempt_ends_at_its_first_wait() {
        let runtime = Handle::current();
        assert_eq!(work_limit::attempt(10, || runtime.wait_for(async { 7 })), Some(7));
        assert_eq!(work_limit::attempt(10, || runtime.wait_for(std::future::pending::<()>())), None);
    }
}
