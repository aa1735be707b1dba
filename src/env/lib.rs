//! What a process has around it: clocks, disks, randomness and crash points, each behind an interface that tests can
//! replace. Also its [`memory`], its certificates ([`tls`]) and the register of its [`problems`].
//!
//! *Invariants:* code that runs in a simulation accesses time, disk and randomness only through this crate, so that a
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
//!
//! *Not here:* settings (`config`), connections (`raft::peers`, `net`, `api`).

pub mod memory;
pub mod problems;
pub mod tls;

mod backoff;
pub mod clock;
pub mod crash;
pub mod descriptors;
pub mod disk;
pub mod durations;
pub mod long_work;
pub mod machine;
pub mod names;
pub mod rng;
mod state_file;
pub mod warm_threads;
pub mod work;

pub use backoff::Backoff;
pub use clock::{CLOCK_TOLERANCE_MS, Clock, ClusterClock, SystemClock};
pub use disk::{Disk, DiskFile, SimDisk, SystemDisk};
pub use long_work::LongLock;
pub use rng::{Rng, SeededRng, SystemRng};
pub use state_file::StateFile;
