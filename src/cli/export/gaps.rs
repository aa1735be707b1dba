//! Collects the history in an export's range that is stored, but cannot be read as raw samples.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;

use super::{Reader, is_too_large};
use crate::cli::query::time;
use crate::cli::server::Refusal;
use crate::cli::units;
use crate::model::time::WINDOW_MS;
use crate::model::{Matcher, TimeRange};
use crate::query::raw_gaps::{OnlyRollups, RawGaps};

#[derive(Default)]
pub(super) struct Gaps {
    found: RawGaps,
    /// Whether the node's release lacks the check.
    is_unsupported: bool,
}

impl Gaps {
    /// Call this after reading `range`, so that samples that expire meanwhile are noticed.
    pub(super) fn check(&mut self, reader: &Reader<'_>, matchers: &[Matcher], range: TimeRange) -> anyhow::Result<()> {
        if self.is_unsupported {
            return Ok(());
        }
        match ask(reader, matchers, range) {
            Ok(gaps) => self.add(gaps),
            Err(e) if e.downcast_ref::<Refusal>().is_some_and(|refusal| refusal.status == 404) => {
                eprintln!("warning: this node cannot tell where only rollups are left; upgrade it, or use --bucket");
                self.is_unsupported = true;
            }
            Err(e) if is_too_large(&e) && range.end - range.start > WINDOW_MS => {
                let middle = range.start.midpoint(range.end);
                self.check(reader, matchers, TimeRange::new(range.start, middle))?;
                self.check(reader, matchers, TimeRange::new(middle + 1, range.end))?;
            }
            Err(e) => return Err(e.context("checking where only rollups are left")),
        }
        Ok(())
    }

    fn add(&mut self, gaps: RawGaps) {
        self.found.exceeds_lookback |= gaps.exceeds_lookback;
        self.found.only_rollups =
            self.found.only_rollups.take().into_iter().chain(gaps.only_rollups).reduce(|a, b| OnlyRollups {
                start_ms: a.start_ms.min(b.start_ms),
                end_ms: a.end_ms.max(b.end_ms),
                ..a
            });
    }

    pub(super) fn losses(self) -> impl Iterator<Item = String> {
        let rollups = self.found.only_rollups.map(|OnlyRollups { series, start_ms, end_ms }| {
            let (start, end) = (units::time(start_ms), units::time(end_ms));
            format!(
                "left out history of series such as {series}, at least between {start} and {end}: only rollups remain"
            )
        });
        let hidden = "left out the times before limits.max_query_lookback: start later, or use --bucket";
        rollups.into_iter().chain(self.found.exceeds_lookback.then(|| hidden.to_owned()))
    }
}

fn ask(reader: &Reader<'_>, matchers: &[Matcher], range: TimeRange) -> anyhow::Result<RawGaps> {
    match reader {
        Reader::Bucket(source, runtime) => Ok(runtime.block_on(source.raw_gaps(matchers, range))?),
        Reader::Node(client) => {
            let selector = format!("{{{}}}", matchers.iter().map(Matcher::to_string).collect::<Vec<_>>().join(","));
            let selector = utf8_percent_encode(&selector, NON_ALPHANUMERIC);
            let (start, end) = (time::seconds(range.start), time::seconds(range.end));
            client.data(Method::GET, &format!("status/raw_gaps?match[]={selector}&start={start}&end={end}"))
        }
    }
}
