//! Streaming decoders of sample dumps: OpenMetrics, Prometheus text, and the exports of VictoriaMetrics.
//!
//! *Invariants:* memory use does not depend on the length of the input. A line gives all of its samples or none.
//!
//! *Flow:* `lines` splits the input; `text`, `json` or `csv` parses each line; `series` turns the text of a series
//! into labels, unless the cache knows it; `sink` hands runs of samples to the caller. `native` reads blocks instead of lines.
//!
//! *Not here:* decompression, sorting and duplicates, which are up to the caller.

mod csv;
mod detect;
mod json;
mod layout;
mod lines;
mod native;
mod series;
mod sink;
#[cfg(test)]
mod tests;
mod text;
mod truncation;

use std::io::BufRead;
use std::ops::ControlFlow;

pub use csv::CsvFormat;

use crate::Error;
use lines::Lines;
use metrolith_formats::exposition::syntax::Dialect;
use metrolith_formats::known::{KnownSeries, TenantCache};
use metrolith_model::Labels;
use sink::Sink;

/// The format of a dump.
#[derive(Debug, Clone)]
pub enum Format {
    /// Times are in seconds. A bad line or a missing `# EOF` is an error.
    OpenMetrics,
    /// Times are in milliseconds.
    PrometheusText,
    /// VictoriaMetrics' `/api/v1/export`.
    JsonLines,
    /// VictoriaMetrics' `/api/v1/export/csv`, or any other table.
    Csv(CsvFormat),
    /// VictoriaMetrics' `/api/v1/export/native`.
    Native,
}

/// Labels and a default time to add to the samples of a dump.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Added to every series. They win over the series' own labels.
    pub extra_labels: Labels,
    /// The time of lines without one. `None` makes such lines invalid.
    pub default_time_ms: Option<i64>,
    /// Knows the series of earlier dumps, and learns those of this one.
    pub cache: TenantCache,
}

impl Options {
    /// `format` tells the formats apart, with any of their settings that name labels.
    fn known_series(&self, format: &str) -> KnownSeries {
        self.cache.begin([format, self.extra_labels.canonical()])
    }
}

/// Counts of the input that [`decode`] has read. In a native export, a block counts as a line.
#[derive(Debug, Default)]
pub struct Report {
    /// All lines, including comments and blank lines.
    pub lines: u64,
    /// Samples handed to the caller.
    pub samples: u64,
    pub skipped_lines: u64,
    /// Why the first ten lines were skipped: `line 7: reason`.
    pub examples: Vec<String>,
}

/// Receives the labels of a series and one or more of its samples.
type SampleCallback<'a> = dyn FnMut(&Labels, &[(i64, f64)]) -> ControlFlow<()> + 'a;

/// Calls `each` with the labels of a series and one or more of its float samples, in input order, until the input
/// ends or `each` breaks. Times come in any order. `name` stands for the input in errors.
///
/// An error may come after samples have been handed over, so commit nothing before this returns.
pub fn decode(
    format: &Format,
    name: &str,
    input: &mut dyn BufRead,
    options: &Options,
    each: &mut SampleCallback<'_>,
) -> Result<Report, Error> {
    let mut sink = Sink::new(each);
    let limit = if matches!(format, Format::JsonLines) { lines::JSON_LIMIT } else { lines::TEXT_LIMIT };
    match format {
        Format::OpenMetrics => text::decode(Dialect::OpenMetrics, Lines::new(name, input, limit), options, &mut sink),
        Format::PrometheusText => text::decode(Dialect::Prometheus, Lines::new(name, input, limit), options, &mut sink),
        Format::JsonLines => json::decode(Lines::new(name, input, limit), options, &mut sink),
        Format::Csv(columns) => csv::decode(columns, Lines::new(name, input, limit), options, &mut sink),
        Format::Native => native::decode(name, input, options, &mut sink),
    }?;
    Ok(sink.finish())
}

/// Decodes arbitrary bytes, for the fuzz target. The first byte picks one of six formats. The last one is CSV with the
/// input's first line as its `format` argument.
#[cfg(any(test, feature = "testkit"))]
pub fn decode_arbitrary(bytes: &[u8]) {
    let Some((choice, mut input)) = bytes.split_first() else { return };
    let _ = Format::detect("input", input, choice & 0x80 != 0);
    let format = match choice % 6 {
        0 => Ok(Format::OpenMetrics),
        1 => Ok(Format::PrometheusText),
        2 => Ok(Format::JsonLines),
        3 => Ok(Format::Native),
        4 => CsvFormat::parse("1:time:rfc3339,2:label:a,3:metric:m,4:metric:n").map(Format::Csv),
        _ => {
            let (spec, rest) = input.split_at(memchr::memchr(b'\n', input).unwrap_or(0));
            input = rest;
            CsvFormat::parse(&String::from_utf8_lossy(spec)).map(Format::Csv)
        }
    };
    let Ok(format) = format else { return };
    let options = Options { default_time_ms: Some(0), ..Options::default() };
    let _ = decode(&format, "input", &mut input, &options, &mut |labels, samples| {
        assert!(!labels.is_empty() && !samples.is_empty(), "BUG: a series without labels or samples");
        ControlFlow::Continue(())
    });
}
