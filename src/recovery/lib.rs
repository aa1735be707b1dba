//! The ways back from a disaster: the archive in the bucket, undoing commits, and accepting losses.
//!
//! *Terms:*
//! - *archive*: what the bucket holds besides tables: copies of the shards' logs, and tenants' settings.
//! - *source*: one directory of the archive. A cluster writes the source that has its id, and replays all others.
//! - *chain*: a shard's newest snapshot in a source, and the entries that follow it without a gap.
//!
//! *Flow:*
//! 1. Leaders keep their cluster's source current (`archiver`, `mirror`).
//! 2. Whatever would otherwise be lost becomes another source: that of a former owner, a stopped data directory, the
//!    last replica of an abandoned shard, or a chain that is ahead of its leader.
//! 3. Meta's leader imports such a source into the tables, and then removes it (`replay`, `import`).
//!
//! *Invariants:* no write waits for the archive. A replay only adds, and can be repeated at any point.
//!
//! *Not here:* reading a data directory (`node::survivor`), backups (`cli::backup`).
#![doc = include_str!("format.md")]

#[cfg(any(test, feature = "testkit"))]
pub mod arbitrary;
mod archiver;
pub mod backups;
pub mod drills;
mod import;
mod inventory;
pub mod key;
mod left_behind;
pub(crate) mod loss;
pub mod messages;
mod metadata;
mod mirror;
pub mod objects;
mod own_metrics;
pub mod refill;
mod replay;
pub mod restored;
pub mod runs;
mod service;
pub(crate) mod settings;
mod trash;
pub mod undo;
pub mod versions;

pub use import::{UnknownDeletes, shard_ahead_of};
pub use service::Recovery;
