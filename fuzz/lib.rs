//! The properties of each decoder under arbitrary input. The main crate's `tests/project/fuzz_corpus.rs` runs the same checks.

#[path = "checks/block.rs"]
pub mod block;
#[path = "checks/entry.rs"]
pub mod entry;
#[path = "checks/head.rs"]
pub mod head;
#[path = "checks/log.rs"]
pub mod log;
#[path = "checks/peer.rs"]
pub mod peer;
#[path = "checks/promql.rs"]
pub mod promql;
#[path = "checks/remote_write.rs"]
pub mod remote_write;
