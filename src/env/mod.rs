//! Replaceable interfaces to the outside world: clocks, crash points, disk and randomness.
//!
//! *Invariants:* code that runs in a simulation accesses time, disk and randomness only through this module, so that a
//! whole cluster can be simulated from a seed.
//!
//! *Terms:*
//! - *simulation*: a deterministic run on one thread.
//! - *crash point*: a named location at which a test can abort the process.
//!
//! *Flow:*
//! 1. Components receive a [`Clock`], [`Disk`] or [`Rng`] when they are built.
//! 2. A real node passes the system implementations; tests pass simulated ones.
//! 3. To simulate whole programs, a test puts a `machine` below the system implementations.

mod backoff;
pub mod clock;
mod compat;
pub mod crash;
pub(crate) mod descriptors;
#[doc(hidden)]
pub mod disk;
pub(crate) mod long_work;
pub(crate) mod machine;
#[doc(hidden)]
pub mod rng;
mod state_file;
pub(crate) mod warm_threads;
#[doc(hidden)]
pub mod work;

pub(crate) use backoff::Backoff;
pub use clock::{CLOCK_TOLERANCE_MS, Clock, ClusterClock, SystemClock};
pub use disk::{Disk, DiskFile, SimDisk, SystemDisk};
pub(crate) use long_work::LongLock;
pub use rng::{Rng, SeededRng, SystemRng};
pub(crate) use state_file::StateFile;
