//! The core data types: labels, samples, histograms, matchers, time, ids and decoded batches. Also what all
//! other crates share: [`error`], [`codec`], compressed samples ([`chunk`]) and the syntax of queries ([`promql`]).
//!
//! *Invariants:* no type reads a clock or does I/O. Timestamps are milliseconds since the Unix epoch (`i64`).
//! Durations are milliseconds unless their name gives another unit.
//!
//! *Terms:*
//! - canonical form: the unique string encoding of a label set ([`labels`]).
//! - batch: the decoded contents of one write request.
//! - stale marker: the NaN bit pattern that marks the end of a series.
//! - selection: the time range, and the intervals within it, that a query reads.
//!
//! *Flow:*
//! - A write request is decoded into a [`Batch`], whose series are routed by their [`ShardKey`].
//! - A query selects series with [`Matcher`]s and samples with a [`SampleSelection`], and receives [`Labels`] and
//!   [`Columns`].
//!
//! *Not here:* how samples are stored (`storage`) or evaluated (the crate `promql`).

pub mod chunk;
pub mod codec;
pub mod error;
pub mod promql;

pub mod batch;
mod batch_builder;
pub mod buckets;
pub mod cold;
pub mod decimal;
pub mod delta;
pub mod histogram;
pub mod hours;
pub mod ids;
mod label_filter;
pub mod label_ranks;
pub mod labels;
pub mod matcher;
pub mod number;
mod prefetch;
pub mod ranges;
pub mod regexp;
pub mod sample;
pub mod selection;
mod shard_key;
pub mod simd;
pub mod spread;
mod tenant_label;
pub mod time;
pub mod time_zone;
pub mod turns;
pub mod unpack;
pub mod work_limit;

pub use batch::{Batch, ExemplarRow, HistogramRow, MetadataRow, MetricType, SampleRow, SeriesRow};
pub use batch_builder::BatchBuilder;
pub use histogram::{Histogram, ResetHint, Span};
pub use ids::{BlockName, Epoch, NodeId, SeriesId, ShardId, TenantId};
pub use label_filter::{LabelFilter, Selectors};
pub use labels::{Labels, LabelsBuilder, METRIC_NAME, TENANT_LABEL};
pub use matcher::{CancelCheck, MatchOp, Matcher};
pub use prefetch::prefetch;
pub use ranges::TimeRanges;
pub use sample::{Columns, Exemplar, STALE_NAN_BITS, is_stale, stale_nan};
pub use selection::{ReadWindows, SampleSelection};
pub use shard_key::{SeriesHashes, ShardKey};
pub use tenant_label::ORIGINAL_TENANT_LABEL;
pub use time::{StepGrid, TimeRange};
