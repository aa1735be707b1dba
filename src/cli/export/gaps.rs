//! Collects the history in an export's range that is stored, but cannot be read as raw samples.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;

use super::{Reader, is_too_large};
use crate::cli::query::time;
use crate::cli::server::Refusal;
use crate::cli::units;
use crate::model::{Matcher, TimeRange};
use crate::query::raw_gaps::RawGaps;

#[derive(Default)]
pub(super) struct Gaps {
    found: RawGaps,
    /// Whether the node's release lacks the check.
    is_unsupported: bool,
    /// Describes the last check that exceeded a limit of the node.
    unchecked: Option<String>,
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
            Err(e) if is_too_large(&e) => {
                let end = units::time(range.end);
                self.unchecked =
                    Some(format!("cannot tell whether only rollups are left up to {end} (use --bucket): {e}"));
            }
            Err(e) => return Err(e.context("checking where only rollups are left")),
        }
        Ok(())
    }

    fn add(&mut self, gaps: RawGaps) {
        self.found.exceeds_lookback |= gaps.exceeds_lookback;
        self.found.expired_until_ms = self.found.expired_until_ms.max(gaps.expired_until_ms);
    }

    pub(super) fn losses(self) -> impl Iterator<Item = String> {
        let until = self.found.expired_until_ms.map(units::time);
        let rollups = until.map(|until| format!("left out history up to {until}, of which only rollups remain"));
        let hidden = "left out the times before limits.max_query_lookback: start later, or use --bucket";
        rollups.into_iter().chain(self.unchecked).chain(self.found.exceeds_lookback.then(|| hidden.to_owned()))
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
