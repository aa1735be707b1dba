//! The meaning of rules on one node: rule files, alert states and templates. [`alertmanager`] has the routes and
//! receivers of `alertmanager.yml`.
//!
//! *Terms:* a *slot* is a time at which a group is evaluated. A *step* is a set of rules in which no rule
//! reads the result of an earlier one. An alert is *present* while its rule's query returns a result with its labels.
//!
//! *Flow:*
//! 1. `file` parses and validates rule groups, and `compiled` prepares them for evaluation.
//! 2. `schedule` and `layers` compute the slots and steps of each group.
//! 3. The caller runs the queries, and `compiled` turns the results into series or alerts, using `template`.
//! 4. `alert` advances the alert state.
//!
//! *Invariants:* nothing here depends on the cluster. Only `alertmanager` waits or reads a clock, so equal inputs of a
//! rule give equal results on every node.
//!
//! *Not here:* query execution (`promql`), group ownership and decisions (`alerting`).

pub mod alertmanager;
pub mod template;

pub mod alert;
pub mod compiled;
pub mod file;
pub mod gap;
pub mod inputs;
pub mod layers;
pub mod result;
pub mod schedule;
pub mod serialize;
pub mod trial;
pub mod unit_test;
