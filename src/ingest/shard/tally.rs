//! Encodes the rows of a request that have a series reference, and turns the shard's reply into an outcome.
//!
//! *Terms:* a *row* of a batch is an index into `batch.series`; a row of a section is one sample.

use std::collections::BTreeSet;

use super::entry::{RowKind, SectionBuilder, SeriesRef};
use super::reply::{RowRejection, SectionReply};
use crate::limits::admit::describe;
use crate::outcome::{Reason, WriteOutcome};
use metrolith_model::time::format_duration_ms;
use metrolith_model::{Batch, SeriesRow};

const ID_ADVICE: &str = "give each sender a service.instance.id of its own";

/// The rows of a batch that were put into a section.
pub(super) struct SentRows {
    kind: RowKind,
    resolved: Vec<(u32, SeriesRef)>,
    // Counted while the rows are in the processor's cache, which they have left when the reply arrives.
    floats: u64,
    histograms: u64,
    exemplars: u64,
}

/// Maps a section row back to its series and sample in the batch.
struct RowOrigin {
    series: u32,
    histogram: bool,
    t: i64,
}

impl SentRows {
    /// Adds the rows' data to the section: floats first, then histograms and exemplars.
    pub(super) fn put(batch: &Batch, resolved: Vec<(u32, SeriesRef)>, section: &mut SectionBuilder) -> Self {
        let (mut floats, mut histograms, mut exemplars) = (0, 0, 0);
        for (index, series) in &resolved {
            let row = &batch.series[*index as usize];
            batch.samples_of(row).iter().for_each(|s| section.float(*series, s));
            floats += row.samples.len() as u64;
            histograms += row.histograms.len() as u64;
            exemplars += row.exemplars.len() as u64;
        }
        if histograms + exemplars > 0 {
            for (index, series) in &resolved {
                let row = &batch.series[*index as usize];
                batch.histograms_of(row).iter().for_each(|h| section.histogram(*series, h));
                batch.exemplars_of(row).iter().for_each(|e| section.exemplar(*series, e));
            }
        }
        Self { kind: section.kind, resolved, floats, histograms, exemplars }
    }

    /// Adds the stored and rejected rows to `outcome`. Returns the series to propose again.
    pub(super) fn tally(
        &self,
        (batch, out_of_order_ms): (&Batch, i64),
        reply: &SectionReply,
        outcome: &mut WriteOutcome,
    ) -> Vec<u32> {
        outcome.samples += self.floats;
        outcome.histograms += self.histograms;
        let origins = if reply.refused.is_empty() { Vec::new() } else { self.origins(batch) };
        let mut retired = BTreeSet::new();
        for (row, rejection) in &reply.refused {
            let Some(origin) = origins.get(*row as usize) else { continue };
            let stored = if origin.histogram { &mut outcome.histograms } else { &mut outcome.samples };
            *stored -= 1;
            let row = &batch.series[origin.series as usize];
            let labels = || describe(batch.labels_of(row));
            match rejection {
                RowRejection::UnknownSeries => _ = retired.insert(row.hash),
                RowRejection::Conflict if self.kind == RowKind::Deltas => {
                    outcome.rejected.add(Reason::NewValueForTimestamp, 1, || {
                        let (series, t) = (labels(), origin.t);
                        format!("another delta of {series} is counted for the interval up to {t}: {ID_ADVICE}")
                    })
                }
                RowRejection::TooOld if self.kind.has_deltas() => outcome.rejected.add(Reason::SampleTooOld, 1, || {
                    let (series, t) = (labels(), origin.t);
                    let advice = "send in order, and give each sender its own service.instance.id";
                    format!("the delta of {series} at {t} is too late to be told from a retry: {advice}")
                }),
                RowRejection::SecondSender => outcome.rejected.add(Reason::SecondSender, 1, || {
                    format!("a sender with another start time writes {}: {ID_ADVICE}", labels())
                }),
                RowRejection::Conflict if self.kind.refuses_second_senders() => {
                    outcome.rejected.add(Reason::NewValueForTimestamp, 1, || {
                        format!("another value is stored for {} at {}: {ID_ADVICE}", labels(), origin.t)
                    })
                }
                RowRejection::Conflict => outcome.rejected.add(Reason::NewValueForTimestamp, 1, || {
                    format!("another value is stored for this timestamp of {}: {}", labels(), origin.t)
                }),
                RowRejection::TooOld => outcome
                    .rejected
                    .add(Reason::SampleTooOld, 1, || describe_too_old((batch, out_of_order_ms), row, origin.t)),
                RowRejection::TooManyWindows => outcome.rejected.add(Reason::TooManyWindows, 1, || {
                    format!("too many unflushed windows to accept {}, retry later", labels())
                }),
            }
        }
        // All rows of a retired series are retried: Prometheus sends exemplars in rows of their own.
        let rows = self.resolved.iter().map(|(row, _)| *row).take_while(|_| !retired.is_empty());
        let mut retry: Vec<u32> = rows.filter(|row| retired.contains(&batch.series[*row as usize].hash)).collect();
        retry.sort_unstable();
        let retried_exemplars: u64 = retry.iter().map(|row| batch.series[*row as usize].exemplars.len() as u64).sum();
        outcome.exemplars += (self.exemplars - retried_exemplars).saturating_sub(reply.dropped_exemplars);
        retry
    }

    /// Rows in the order of the section: all floats, then all histograms.
    fn origins(&self, batch: &Batch) -> Vec<RowOrigin> {
        let rows_of_kind = |histogram: bool| {
            self.resolved.iter().flat_map(move |(series, _)| {
                let row = &batch.series[*series as usize];
                let floats = batch.samples_of(row).iter().map(|sample| sample.t).filter(move |_| !histogram);
                let histograms = batch.histograms_of(row).iter().map(|sample| sample.t).filter(move |_| histogram);
                floats.chain(histograms).map(move |t| RowOrigin { series: *series, histogram, t })
            })
        };
        rows_of_kind(false).chain(rows_of_kind(true)).collect()
    }
}

pub(super) fn describe_too_old((batch, out_of_order_ms): (&Batch, i64), row: &SeriesRow, t: i64) -> String {
    let labels = describe(batch.labels_of(row));
    let window = format_duration_ms(out_of_order_ms);
    format!("{labels} at {t} is {window} or more behind newly stored samples (limits.out_of_order_time_window)")
}
