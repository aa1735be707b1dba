//! Hands runs of consecutive samples of one series to the caller, and keeps the report.

use std::fmt::Display;
use std::ops::RangeInclusive;

use super::{Report, SampleCallback};
use metrolith_model::Labels;

const MAX_RUN_SAMPLES: usize = 8192;
const MAX_EXAMPLES: usize = 10;

pub(super) struct Sink<'a, 'b> {
    each: &'a mut SampleCallback<'b>,
    labels: Labels,
    run: Vec<(i64, f64)>,
    stopped: bool,
    report: Report,
}

impl<'a, 'b> Sink<'a, 'b> {
    pub(super) fn new(each: &'a mut SampleCallback<'b>) -> Self {
        Self { each, labels: Labels::empty(), run: Vec::new(), stopped: false, report: Report::default() }
    }

    /// Whether the caller wants no more samples.
    pub(super) fn is_stopped(&self) -> bool {
        self.stopped
    }

    pub(super) fn count_line(&mut self) {
        self.report.lines += 1;
    }

    pub(super) fn push(&mut self, labels: &Labels, samples: impl IntoIterator<Item = (i64, f64)>) {
        if self.labels != *labels {
            self.flush();
            self.labels = labels.clone();
        }
        for sample in samples {
            self.run.push(sample);
            if self.run.len() == MAX_RUN_SAMPLES {
                self.flush();
            }
        }
    }

    /// Records that the current line is left out. `unit` names it in the report: "line", or "block" in a binary dump.
    pub(super) fn skip(&mut self, unit: &str, reason: impl Display) {
        self.skip_all(unit, self.report.lines..=self.report.lines, reason);
    }

    /// Like [`Self::skip`], for the lines with these numbers.
    pub(super) fn skip_all(&mut self, unit: &str, lines: RangeInclusive<u64>, reason: impl Display) {
        self.report.skipped_lines += lines.end() - lines.start() + 1;
        if self.report.examples.len() < MAX_EXAMPLES {
            self.report.examples.push(format!("{unit} {}: {reason}", lines.start()));
        }
    }

    pub(super) fn finish(mut self) -> Report {
        self.flush();
        self.report
    }

    fn flush(&mut self) {
        if !self.run.is_empty() && !self.stopped {
            self.report.samples += self.run.len() as u64;
            self.stopped = (self.each)(&self.labels, &self.run).is_break();
        }
        self.run.clear();
    }
}
