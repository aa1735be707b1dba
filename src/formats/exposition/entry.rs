//! The options of the parser, and what it passes to its caller.
//!
//! *Invariants:* samples and metadata borrow from the body or the parser, for the length of one call.
//!
//! *Not here:* the labels of a series (`series`).

use super::series::Series;
use metrolith_model::{Histogram, Labels, MetricType};

#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Read only the classic part of histograms.
    pub ignore_native_histograms: bool,
    /// Yield the classic series beside a native or converted histogram.
    pub always_classic: bool,
    /// Convert classic histograms to native ones with custom buckets.
    pub convert_to_nhcb: bool,
    /// Set [`Sample::start`], and consume the `_created` series of OpenMetrics.
    pub start_timestamps: bool,
    /// For text that people write: accept byte order marks, CRLF, stray white space, comments, the types of both
    /// dialects and a missing `# EOF`, and add the line to the visitor's errors too.
    pub lenient: bool,
}

/// Receives the contents of a body. An error ends the parsing.
pub trait Visitor {
    /// The series text that probably comes next, or nothing. The parser skips it by one comparison, without checking
    /// its syntax, so it must come from an earlier body of the same format.
    fn expected_series(&self) -> &[u8] {
        &[]
    }

    fn sample(&mut self, sample: &Sample<'_>) -> Result<(), String>;

    fn metadata(&mut self, _metadata: Metadata<'_>) -> Result<(), String> {
        Ok(())
    }

    /// The line of metadata that probably comes next, or nothing, and the type that it declares. It must be a
    /// [`Metadata::line`] of an earlier body of the same format.
    fn expected_metadata(&self) -> (&[u8], Option<MetricType>) {
        (&[], None)
    }

    /// Takes the place of [`Self::metadata`] for the expected line.
    fn skip_metadata(&mut self) {}

    /// A classic histogram was not converted, because its counts contradict each other. As in Prometheus, the rest of
    /// the text is still good.
    fn inconsistent_histogram(&mut self, _series: Series<'_>) {}
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Sample<'a> {
    pub series: Series<'a>,
    /// Whether the series is [`Visitor::expected_series`].
    pub is_expected: bool,
    pub value: f64,
    /// Takes the place of `value`. Its spans match its buckets, but its schema and counts are not validated.
    pub histogram: Option<&'a Histogram>,
    pub timestamp: Option<i64>,
    /// The start timestamp, or 0 if absent.
    pub start: i64,
    pub exemplars: &'a [Exemplar],
}

impl Sample<'_> {
    /// Sets `is_expected` and passes the sample on.
    pub(super) fn pass_to(mut self, visitor: &mut dyn Visitor) -> Result<(), String> {
        self.is_expected = visitor.expected_series() == self.series.text;
        visitor.sample(&self)
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct Exemplar {
    pub labels: Labels,
    pub value: f64,
    pub timestamp: Option<i64>,
}

/// One field of the metadata of the metric family `name`.
#[derive(Debug, Clone, Copy)]
pub struct Metadata<'a> {
    pub name: &'a str,
    pub field: Field<'a>,
    /// As the body spells it, with its line feed. Empty if it has none, as in protobuf.
    pub line: &'a [u8],
}

#[derive(Debug, Clone, Copy)]
pub enum Field<'a> {
    Type(MetricType),
    Help(&'a str),
    Unit(&'a str),
}
