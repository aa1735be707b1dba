//! Fills a [`Batch`] series by series: first the rows, then the labels that they belong to.
//!
//! *Invariants:* the bounds cover all label sets of the batch. A series without rows is not added.
//!
//! *Not here:* writing labels in canonical form (`labels`), limits (`ingest::limits::admit`).

use std::ops::Range;

use crate::labels::{LabelBounds, LabelIter, SeriesHasher};
use crate::{Batch, ExemplarRow, HistogramRow, SampleRow, SeriesRow, TenantId};

pub struct BatchBuilder {
    pub batch: Batch,
    pub bounds: LabelBounds,
    hasher: SeriesHasher,
    /// Where the floats, histograms and exemplars of the next series begin.
    begin: [u32; 3],
}

impl BatchBuilder {
    pub fn new(tenant: &TenantId) -> Self {
        Self::extending(tenant, Batch::default())
    }

    /// Appends to `batch`. An empty one only lends its allocations.
    pub fn extending(tenant: &TenantId, batch: Batch) -> Self {
        let bounds = if batch.series.is_empty() { LabelBounds::default() } else { LabelBounds::UNKNOWN };
        Self { begin: batch.row_counts(), batch, bounds, hasher: SeriesHasher::new(tenant.as_str()) }
    }

    #[inline]
    pub fn float(&mut self, row: SampleRow) -> &mut Self {
        self.batch.samples.push(row);
        self
    }

    #[inline]
    pub fn histogram(&mut self, row: HistogramRow) -> &mut Self {
        self.batch.histograms.push(row);
        self
    }

    #[inline]
    pub fn exemplar(&mut self, row: ExemplarRow) -> &mut Self {
        self.batch.exemplars.push(row);
        self
    }

    /// Assigns the rows since the last series to these labels. Equal labels continue that series.
    pub fn end_series(&mut self, canonical: &str) {
        let (end, Batch { labels, series, .. }) = (self.batch.row_counts(), &mut self.batch);
        if let Some(last) = series.last_mut()
            && [last.samples.end, last.histograms.end, last.exemplars.end] == self.begin
            && labels[last.labels.start as usize..last.labels.end as usize] == *canonical
        {
            [last.samples.end, last.histograms.end, last.exemplars.end] = end;
            self.begin = end;
            return;
        }
        self.end_counted_series(canonical, LabelIter::over(canonical).count());
    }

    /// Ends a series that has at most `label_count` labels.
    #[inline]
    pub fn end_counted_series(&mut self, canonical: &str, label_count: usize) {
        self.end_hashed_series(canonical, self.hash(canonical), label_count);
    }

    /// Ends a series whose [`Self::hash`] the caller has kept.
    #[inline]
    pub(crate) fn end_hashed_series(&mut self, canonical: &str, hash: u64, label_count: usize) {
        self.bounds.include(canonical, label_count);
        self.batch.push_series(canonical, hash, self.begin);
        self.begin = self.batch.row_counts();
    }

    /// Ends a series that has rows, and whose labels the caller has written to the batch, starting at `from`.
    #[inline]
    pub fn end_written_series(&mut self, from: usize, hash: Option<u64>, label_count: usize) {
        let (canonical, end) = (&self.batch.labels[from..], self.batch.row_counts());
        self.bounds.include(canonical, label_count);
        let (labels, hash) =
            (from as u32..self.batch.labels.len() as u32, hash.unwrap_or_else(|| self.hash(canonical)));
        let [samples, histograms, exemplars] = std::array::from_fn(|kind| self.begin[kind]..end[kind]);
        self.batch.series.push(SeriesRow { labels, hash, samples, histograms, exemplars });
        self.begin = end;
    }

    /// Appends all of another batch of the same tenant.
    pub fn append(&mut self, other: &Batch, bounds: LabelBounds) {
        let Batch { labels, series, samples, histograms, exemplars, metadata } = &mut self.batch;
        let shift = |range: &Range<u32>, by: usize| range.start + by as u32..range.end + by as u32;
        series.extend(other.series.iter().map(|row| SeriesRow {
            labels: shift(&row.labels, labels.len()),
            hash: row.hash,
            samples: shift(&row.samples, samples.len()),
            histograms: shift(&row.histograms, histograms.len()),
            exemplars: shift(&row.exemplars, exemplars.len()),
        }));
        labels.push_str(&other.labels);
        samples.extend_from_slice(&other.samples);
        histograms.extend_from_slice(&other.histograms);
        exemplars.extend_from_slice(&other.exemplars);
        metadata.extend_from_slice(&other.metadata);
        self.begin = self.batch.row_counts();
        self.bounds = LabelBounds {
            max_bytes: self.bounds.max_bytes.max(bounds.max_bytes),
            max_labels: self.bounds.max_labels.max(bounds.max_labels),
            may_lack_metric_name: self.bounds.may_lack_metric_name || bounds.may_lack_metric_name,
        };
    }

    #[inline]
    pub fn hash(&self, canonical: &str) -> u64 {
        self.hasher.hash(canonical)
    }

    /// Removes all rows but keeps the allocations.
    #[inline]
    pub fn clear(&mut self) {
        self.batch.clear();
        (self.bounds, self.begin) = Default::default();
    }

    pub fn finish(self) -> (Batch, LabelBounds) {
        (self.batch, self.bounds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Labels;
    use crate::labels::series_hash;

    #[test]
    fn rows_belong_to_the_labels_that_follow_them() {
        let (a, b) = (Labels::from_pairs([("__name__", "a")]), Labels::from_pairs([("x", "1"), ("y", "2")]));
        let (mut builder, at) = (BatchBuilder::new(&TenantId::anonymous()), |t| SampleRow { t, v: 1.0, start: 0 });
        builder.end_series(b.canonical());
        builder.float(at(1)).float(at(2)).end_series(a.canonical());
        builder.float(at(3)).end_series(a.canonical());
        builder.float(at(4)).end_series(b.canonical());
        let (batch, bounds) = builder.finish();
        let rows = batch.series.iter().map(|row| (batch.labels_of(row), batch.times_of(row).collect::<Vec<_>>()));
        assert_eq!(rows.collect::<Vec<_>>(), [(a.canonical(), vec![1, 2, 3]), (b.canonical(), vec![4])]);
        assert_eq!(batch.series[1].hash, series_hash("anonymous", b.canonical()));
        assert_eq!(bounds, LabelBounds { max_bytes: 11, max_labels: 2, may_lack_metric_name: true });
    }
}
