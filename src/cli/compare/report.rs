//! Prints the findings of a comparison as they come, and turns them into an exit code.

use std::io::Write;
use std::process::ExitCode;

use anyhow::Context;

use super::INCOMPLETE;
use super::expressions::Gap;
use crate::cli::chain;
use crate::cli::columns::printable;
use crate::cli::progress::Progress;
use crate::cli::server::{Refusal, without_passwords};
use metrolith_model::cold::ColdSort;

pub(super) struct Report {
    pub progress: Progress,
    /// Whether the old system has returned any series.
    pub has_data: bool,
    differences: usize,
    omissions: usize,
    skipped: usize,
}

/// The number of differing series, and descriptions of the first.
#[derive(Default)]
pub(super) struct Differences {
    pub count: usize,
    examples: Vec<String>,
}

impl Differences {
    /// Keeps the `limit` descriptions that sort first, so that the order of the answers does not matter.
    pub(super) fn add(&mut self, descriptions: Vec<String>, limit: usize) {
        self.count += descriptions.len();
        self.examples.extend(descriptions);
        self.examples.cold_sort();
        self.examples.truncate(limit);
    }
}

impl Report {
    pub(super) fn new() -> Self {
        Self { progress: Progress::new(), has_data: false, differences: 0, omissions: 0, skipped: 0 }
    }

    pub(super) fn print(&self, line: &str) -> anyhow::Result<()> {
        self.progress.clear();
        writeln!(std::io::stdout(), "{}", printable(line)).context("writing the report")
    }

    pub(super) fn differ(&mut self, heading: &str, differences: &Differences) -> anyhow::Result<()> {
        self.differences += differences.count;
        self.print(heading)?;
        differences.examples.iter().try_for_each(|example| self.print(&format!("  {example}")))?;
        match differences.count - differences.examples.len() {
            0 => Ok(()),
            more => self.print(&format!("  and {more} more (--examples)")),
        }
    }

    pub(super) fn leave_out(&mut self, what: &str, gap: &Gap) -> anyhow::Result<()> {
        match gap {
            Gap::Omitted(reason) => self.omit(what, &format!("{reason} (--skip accepts this)")),
            Gap::Skipped(reason) => {
                self.skipped += 1;
                self.print(&format!("{what}: skipped: {reason}"))
            }
        }
    }

    fn omit(&mut self, what: &str, reason: &str) -> anyhow::Result<()> {
        self.omissions += 1;
        self.print(&format!("{what}: not compared: {reason}"))
    }

    /// Records a query that a system has refused. Returns any other error, because the next queries would fail too.
    pub(super) fn omit_refused(&mut self, what: &str, error: anyhow::Error) -> anyhow::Result<()> {
        match error.downcast_ref::<Refusal>().map(|refusal| refusal.status.as_u16()) {
            None | Some(401 | 403 | 404 | 502) => Err(error.context(what.to_owned())),
            Some(_) => self.omit(what, &without_passwords(&chain(&error))),
        }
    }

    pub(super) fn finish(self) -> anyhow::Result<ExitCode> {
        let (verdict, code) = match (self.differences, self.omissions) {
            (0, 0) if self.has_data => ("no differences".to_owned(), 0),
            (0, 0) => ("incomplete: the old system returned no series; check the range and tenant".into(), INCOMPLETE),
            (0, omissions) => (format!("incomplete: {omissions} not compared, the rest is equal"), INCOMPLETE),
            (differences, 0) => (format!("differences: {differences}"), 1),
            (differences, omissions) => (format!("differences: {differences}; not compared: {omissions}"), 1),
        };
        let skipped = if self.skipped > 0 { format!("; skipped: {}", self.skipped) } else { String::new() };
        self.print(&format!("{verdict}{skipped}")).map(|()| ExitCode::from(code))
    }
}
