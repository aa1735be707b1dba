//! One judgement of the cluster's health, which the API, the command line, the web UI and the metrics all show.
//!
//! *Terms:* the *verdict* is the findings of the whole cluster.
//!
//! *Flow:* in each round of `monitor`:
//! 1. Every node checks itself (`local`, `bucket`, `rule_inputs`), and keeps the findings of its register ready.
//! 2. Meta's leader collects the reports, and adds what only their comparison shows (`cluster`).
//! 3. The other nodes copy its verdict. A node that gets none does step 2 itself.
//!
//! *Invariants:* a round waits for no majority, bucket or query. In a healthy cluster it takes two requests per node.
//! Only built-in alerts act on the verdict.
//!
//! *Not here:* readiness (`api::http`), built-in alerts (`alerting::notify`), kinds and timing (`problems`).

mod availability;
pub mod bucket;
mod cluster;
mod local;
mod metrics;
mod monitor;
mod recovery;
mod rule_inputs;
mod settings;
mod tenants;

pub(crate) use availability::{Availability, Quorum};
pub use local::Sources;
pub(crate) use local::WebStatus;
pub use monitor::Monitor;
pub use rule_inputs::watch_rule_inputs;
pub use tenants::TenantGauges;
