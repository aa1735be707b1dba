//! The exporter for all text formats. It writes a line per float sample: a prefix for the series, then the sample.

use std::io::{BufWriter, Write};
use std::marker::PhantomData;

use super::{Error, Exporter, STALE_MARKERS, Series, Summary};
use metrolith_model::{Labels, TimeRange, is_stale};

/// A text format. An error says why a sample cannot be written; [`Summary::left_out`] counts samples by that text.
pub(super) trait Syntax: Send {
    const HEADER: &str;
    const FOOTER: &str;
    /// Why native histograms are left out.
    const HISTOGRAMS: &str;

    /// The start of each line of a series.
    fn prefix(labels: &Labels) -> Result<String, &'static str>;

    /// The rest of a line, with the line break.
    fn sample(t: i64, value: f64) -> Result<String, &'static str>;
}

pub(super) struct TextExporter<S> {
    name: String,
    out: BufWriter<Box<dyn Write + Send>>,
    summary: Summary,
    syntax: PhantomData<S>,
}

impl<S: Syntax> TextExporter<S> {
    pub(super) fn new(name: &str, out: Box<dyn Write + Send>) -> Result<Self, Error> {
        let out = BufWriter::with_capacity(64 << 10, out);
        let mut exporter = Self { name: name.to_owned(), out, summary: Summary::default(), syntax: PhantomData };
        exporter.put(S::HEADER)?;
        Ok(exporter)
    }

    fn write_series(&mut self, Series { labels, samples }: &Series) -> Result<(), Error> {
        let prefix = S::prefix(labels);
        for (i, (&t, &value)) in samples.timestamps.iter().zip(&samples.values).enumerate() {
            let line = match &prefix {
                _ if is_stale(value) => Err(STALE_MARKERS),
                _ if samples.histogram(i).is_some() => Err(S::HISTOGRAMS),
                Ok(prefix) => S::sample(t, value).map(|rest| (prefix, rest)),
                Err(what) => Err(*what),
            };
            match line {
                Ok((prefix, rest)) => {
                    self.put(prefix)?;
                    self.put(&rest)?;
                    // Count the sample as written, and its start timestamp, if it has one, as left out.
                    self.summary.count_without_start(samples.start(i));
                }
                Err(what) => self.summary.leave_out(what, 1),
            }
        }
        Ok(())
    }

    fn put(&mut self, text: &str) -> Result<(), Error> {
        self.summary.bytes += text.len() as u64;
        self.out.write_all(text.as_bytes()).map_err(|e| Error::io(format_args!("write {}", self.name), e))
    }
}

impl<S: Syntax> Exporter for TextExporter<S> {
    fn write(&mut self, _slice: TimeRange, series: &[Series]) -> Result<(), Error> {
        series.iter().try_for_each(|series| self.write_series(series))
    }

    fn finish(mut self: Box<Self>) -> Result<Summary, Error> {
        self.put(S::FOOTER)?;
        self.out.flush().map_err(|e| Error::io(format_args!("write {}", self.name), e))?;
        Ok(self.summary)
    }
}
