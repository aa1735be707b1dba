//! What a process exchanges with the outside: memory, clocks, disks, protobuf, scraped formats and reported problems.
//!
//! *Invariants:* time, randomness and disks come through `env`, so that the simulator can replace them.
//!
//! *Not here:* settings (`config`), connections (`raft`, `notify`, `api`).

pub mod memory;

pub mod env;

pub mod proto;

pub mod problems;

pub mod exposition;

pub mod tls;

use metrolith_model::{codec, error, model};
