//! Shared test support: query sources, the PromQL script runner, a reference evaluator and a simulator.
//!
//! *Terms:*
//! - *script*: a `.test` file in the format of Prometheus' `promqltest`.
//! - *reference evaluator*: a slow, simple PromQL implementation used as an oracle.
//! - *seed*: the number that determines every random choice of a simulation.
//!
//! *Flow:*
//! - `script` runs scripts against the engine or `reference`, over memory or a `stored_source`.
//! - `pieces` divides a query at random.
//! - `sim` runs a cluster under faults and checks invariants.
//! - `programs` runs whole nodes and commands on simulated machines.

pub mod alertmanager_config;
pub mod notification_template;
pub mod pieces;
pub mod programs;
pub mod scrape_job;
pub mod script;
pub mod sim;
pub mod stored_source;

pub use metrolith_fixtures::{python_with, shared, skip, tool};

pub use metrolith_alerting::alertmanager::state::arbitrary::apply_arbitrary as apply_arbitrary_alertmanager_entries;
pub use metrolith_catalog::meta::amendment::decode_arbitrary as decode_arbitrary_amendment;
pub use metrolith_formats::exposition::arbitrary::parse_arbitrary as parse_arbitrary_exposition;
pub use metrolith_ingest::shard::metadata::apply_arbitrary as apply_arbitrary_metadata;
pub use metrolith_promql::reference;
pub use metrolith_recovery::arbitrary::{
    decode_arbitrary_saved, fill_trash, read_arbitrary as read_arbitrary_archive, read_arbitrary_trash,
};
