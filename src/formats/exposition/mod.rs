//! Parses what exporters expose: the Prometheus text format, OpenMetrics and protobuf.
//!
//! *Invariants:* a body yields the samples and metadata that Prometheus' parsers yield, in their order, except that
//! indentation is no part of a metric name. No input yields a stale marker. A float without an exemplar costs no
//! allocation.
//!
//! *Terms:*
//! - series text: `name{a="b"}`, as the body spells it. Callers cache by it, and parse the labels only of new series.
//! - NHCB: a native histogram with custom buckets, converted from the series of a classic histogram.
//!
//! *Flow:* [`parse`] walks the body (`text`, `protobuf`) and calls a [`Visitor`]. Imports do not fit in memory and
//! skip bad lines, so they apply the grammar ([`syntax`]) line by line. Pushes are kept as protobuf ([`families`]).
//!
//! *Not here:* target labels, relabelling and limits (`scrape`), this process's own metrics (`telemetry`).

#[cfg(any(test, feature = "testkit"))]
pub mod arbitrary;
mod body;
mod created;
mod entry;
pub mod families;
mod format;
pub mod native;
mod nhcb;
mod protobuf;
mod series;
pub mod syntax;
#[cfg(test)]
mod tests;
mod text;

pub use body::parse;
pub use entry::{Exemplar, Field, Metadata, Options, Sample, Visitor};
pub use format::Format;
pub use series::{Pairs, Series};
