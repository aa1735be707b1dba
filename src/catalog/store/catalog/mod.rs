#![doc = include_str!("../format.md")]
//!
//! A tenant's table as a Delta Lake log in the bucket.
//!
//! *Invariants:* the bytes of a version never change once meta has committed them, so any node may repeat the write to
//! the bucket. A [`TableSnapshot`] is immutable: a newer version is a new snapshot.
//!
//! *Terms:*
//! - *log*, *entry* and *snapshot* have Delta's meaning here, not Raft's. The log is the catalog, an entry is the file
//!   of one commit, and a snapshot is the table at one version.
//! - *pending* version: committed in meta, but possibly not yet in the bucket.
//! - *foreign* commit, file or checkpoint: written by another Delta tool.
//! - *hint*: the file `_last_checkpoint`, which points to the newest checkpoint.
//!
//! *Flow:*
//! 1. [`actions`] renders a commit, and meta assigns its version.
//! 2. [`write_version`] copies the commit to the bucket.
//! 3. [`Tables`] replays the log into a [`TableSnapshot`] and updates the table's [`Horizon`].
//!
//! *Not here:* assigning version numbers (`meta::state`).

pub mod actions;
mod base;
mod block_entry;
pub mod checkpoint;
mod checksum;
pub mod delete;
pub(crate) mod entry_checksum;
mod files;
pub mod foreign;
pub mod history;
pub mod horizon;
pub(crate) mod horizon_file;
pub mod log;
pub mod snapshot;
pub mod tables;
mod tags;
pub(crate) mod troubles;
pub mod uncompared;

pub use actions::{AddFile, BlockTags, FileStats, RemoveFile, TableChange, TableRules, TableSchema};
pub use block_entry::{Block, BlockFile};
pub use delete::Delete;
pub use foreign::ForeignCommit;
pub use horizon::{Horizon, Horizons};
pub use horizon_file::HorizonFile;
pub use log::{VersionWrite, write_version};
pub use snapshot::TableSnapshot;
pub use tables::Tables;

#[cfg(test)]
mod tests;
