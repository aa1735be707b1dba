//! Finds the start timestamps of OpenMetrics in its `_created` series.
//!
//! *Invariants:* the search ends at the first line of another metric, so it reads each line at most once. As in
//! Prometheus, a `_created` line before all series of its metric has no effect.
//!
//! *Not here:* errors in the lines ahead, which the parser reports when it reaches them (`text`).

use super::series::{Parts, Series};
use super::syntax::{Dialect, milliseconds, parse_tail, scan_series, split_line};
use metrolith_model::MetricType;

const SUFFIX: &[u8] = b"_created";

#[derive(Default)]
pub(super) struct StartTimes<'a> {
    family_name_length: usize,
    /// The first series of the current metric.
    first: Parts<'a>,
    start: i64,
}

impl<'a> StartTimes<'a> {
    pub(super) fn begin_family(&mut self, name: &[u8]) {
        *self = Self { family_name_length: name.len(), ..Self::default() };
    }

    /// The start timestamp of a series, or 0. `None` for a `_created` series, which is no sample.
    pub(super) fn start_of(&mut self, series: Series<'a>, next_lines: &[u8]) -> Result<Option<i64>, String> {
        if !matches!(series.kind, MetricType::Counter | MetricType::Histogram | MetricType::Summary) {
            return Ok(Some(0));
        }
        let parts = series.parts()?;
        if parts.name.ends_with(SUFFIX) {
            return Ok(None);
        }
        if !self.is_current(&parts) {
            self.first = parts;
            self.start = self.search(series.kind, next_lines).unwrap_or(0);
        }
        Ok(Some(self.start))
    }

    fn is_current(&self, parts: &Parts<'_>) -> bool {
        let family = ..self.family_name_length;
        parts.name.get(family) == self.first.name.get(family) && parts.others[..] == self.first.others[..]
    }

    fn search(&self, kind: MetricType, mut lines: &[u8]) -> Option<i64> {
        while !lines.starts_with(b"#") {
            let (line, rest) = split_line(lines);
            let (text, tail) = line.split_at(scan_series(line, Dialect::OpenMetrics, &mut |_, _| {}).ok()?);
            let parts = Series { text, kind }.parts().ok().filter(|parts| self.is_current(parts))?;
            if parts.name.ends_with(SUFFIX) {
                return milliseconds(parse_tail(tail, Dialect::OpenMetrics).ok()?.point.value);
            }
            lines = rest?;
        }
        None
    }
}
