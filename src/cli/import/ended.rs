//! `--end`: imports a source only up to the time from which the tenant has the same targets' samples.
//!
//! *Invariants:* a series that is current at that time gets a stale marker there. Otherwise it would count beside its
//! successor for five more minutes, if their labels differ.
//!
//! *Not here:* rollups, which are imported whole.

use super::blocks::BlockUploader;
use super::source::{ImportSource, SourceSummary, id_of};
use metrolith_model::time::LOOKBACK_MS;
use metrolith_model::{Columns, TimeRange, stale_nan};

struct Ended<'a> {
    source: Box<dyn ImportSource + 'a>,
    end_ms: i64,
}

/// A source that `end_ms` does not affect keeps its id.
pub(super) fn at<'a>(end_ms: i64, source: Box<dyn ImportSource + 'a>) -> Box<dyn ImportSource + 'a> {
    if source.newest_ms() < end_ms.saturating_sub(LOOKBACK_MS) { source } else { Box::new(Ended { source, end_ms }) }
}

/// Cuts the samples that a series has in one period. `last_period` is the one that holds `end_ms`.
pub(super) fn cut(samples: &Columns, end_ms: i64, last_period: TimeRange) -> Columns {
    let mut kept = Columns::default();
    kept.append_where(samples, |t| t < end_ms);
    if samples.timestamps.iter().any(|t| last_period.contains(*t) && t.abs_diff(end_ms) <= LOOKBACK_MS.unsigned_abs()) {
        kept.push_float(end_ms, stale_nan());
    }
    kept
}

impl ImportSource for Ended<'_> {
    fn name(&self) -> String {
        self.source.name()
    }

    fn id(&self) -> String {
        id_of(&["ended", &self.source.id(), &self.end_ms.to_string()])
    }

    fn weight(&self) -> u64 {
        self.source.weight()
    }

    fn summary(&self) -> anyhow::Result<SourceSummary> {
        let mut summary = self.source.summary()?;
        summary.range.end = summary.range.end.min(self.end_ms);
        Ok(summary)
    }

    fn is_gone(&self) -> bool {
        self.source.is_gone()
    }

    fn read(&self, uploader: &mut BlockUploader<'_>, report: &mut dyn FnMut(f64)) -> anyhow::Result<()> {
        uploader.end_ms = Some(self.end_ms);
        self.source.read(uploader, report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::is_stale;

    #[test]
    fn only_a_current_series_gets_a_stale_marker() {
        let kept = |minutes: &[i64]| {
            let mut samples = Columns::default();
            minutes.iter().for_each(|minute| samples.push_float(minute * 60_000, 1.0));
            let kept = cut(&samples, 3_600_000, TimeRange::new(0, 3_700_000));
            Vec::from_iter(kept.timestamps.iter().zip(&kept.values).map(|(t, value)| (t / 60_000, is_stale(*value))))
        };
        assert_eq!(kept(&[59, 60, 61]), [(59, false), (60, true)]);
        assert_eq!(kept(&[10]), [(10, false)]);
        assert!(kept(&[62]).is_empty(), "the next period");
    }
}
