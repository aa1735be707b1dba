//! One judgement of the cluster's health, which the API, the command line, the web UI and the metrics all show.
//!
//! *Terms:*
//! - *symptom*: something wrong that a check sees in one round.
//! - *finding*: a symptom that has lasted, with what to do about it.
//! - *verdict*: the findings of the whole cluster.
//!
//! *Flow:* in each round of `monitor`:
//! 1. Every node checks itself (`local`, `bucket`), and keeps a report ready.
//! 2. Meta's leader collects the reports, and adds what only their comparison shows (`cluster`).
//! 3. The other nodes copy its verdict. A node that gets none does step 2 itself.
//!
//! *Invariants:* a round waits for no majority, bucket or query. In a healthy cluster it takes two requests per node.
//! Nothing in the server acts on a finding.
//!
//! *Not here:* readiness (`api::http`), built-in alerts (`alerting::notify`), alert rules (`deploy/compose`).

mod bucket;
mod cluster;
mod kinds;
mod local;
mod metrics;
mod monitor;
mod recovery;
mod settings;
mod symptoms;
mod tenants;

pub(crate) use local::{Sources, WebStatus};
pub(crate) use monitor::Monitor;
pub(crate) use tenants::TenantGauges;
