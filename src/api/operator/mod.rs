//! Follows the Prometheus Operator's objects, without the operator.
//!
//! *Flow:*
//! 1. Every node with the role `rule` watches the objects (`service`), and the Secrets that they name (`secrets`).
//! 2. A monitor becomes scrape jobs (`jobs`): its `fields` get Prometheus' names, and `relabelling` selects and labels
//!    its targets. From there on they are like the jobs of a file.
//! 3. A PrometheusRule becomes replicated rule groups (`rules`).
//! 4. An AlertmanagerConfig becomes a part of an `alertmanager.yml` (`routes`, `receivers`), which the Alertmanager
//!    checks (`routing`) and replicates. `keep` decides which node proposes these two kinds.
//!
//! The objects `Prometheus` and `Alertmanager` are not watched: `values` turns them and the operator's `flags` into
//! the chart's values, once.
//!
//! *Invariants:* an object is a tenant's input. It reads only the Secrets of its namespace, and nothing of the node
//! unless that namespace is trusted. An invalid object costs only itself, and an API server that is away changes nothing.
//!
//! *Not here:* the watches (`discovery::kubernetes`), the settings (`config::operator`).

mod classes;
mod fields;
mod flags;
mod jobs;
mod keep;
mod receivers;
mod relabelling;
mod routes;
mod routing;
mod rules;
mod secrets;
mod selector;
mod service;
#[cfg(test)]
mod tests;
mod values;

pub(crate) use rules::RULE_NAMESPACE_PREFIX;
pub(crate) use service::namespace_of_warning;
pub use service::run;
pub use values::chart_values;
