//! Brings data back: the archive of unflushed samples, its replay, and the undoing of deletes.
//!
//! *Invariants:* what it keeps lies in the bucket, so it survives all nodes.
//!
//! *Not here:* the commands `backup` and `cluster recover` (`metrolith::cli`).

pub mod recovery;

use metrolith_alerting::alerting;
use metrolith_catalog::{meta, store};
use metrolith_config::config;
use metrolith_ingest::{compact, ingest};
use metrolith_model::{codec, error, model};
use metrolith_query::query;
use metrolith_raft::{peers, raft};
use metrolith_storage::{block, head};
use metrolith_wire::{env, problems, proto};
