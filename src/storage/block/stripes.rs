//! Orders the rows of large metrics by stripe, so that nodes that divide a query by shard key read different pages.
//!
//! *Terms:* a *stripe* is one of [`STRIPES`] equal ranges of shard keys.
//!
//! *Invariants:* series keep their ids, and metrics their order. Within a stripe, series ids ascend.
//!
//! *Not here:* finding the row of a series (`directory`), reading rows in the order of their series (`open_pages`).

use parquet::data_type::ByteArray;

use metrolith_model::ShardKey;

/// The default number of shards. A node evaluates adjacent shards, so with any other number it shares at most two
/// stripes with other nodes. Readers do not depend on this number for their results.
pub(super) const STRIPES: usize = 12;

/// A metric with fewer rows in a row group is not striped: its pages would be too short to compress well.
const MIN_ROWS: usize = 16 * STRIPES;

/// A new order of the rows of a row group.
pub(super) struct StripeOrder {
    /// The stripe and the former position of each row.
    rows: Vec<(Option<u8>, usize)>,
}

impl StripeOrder {
    /// Orders rows, given the metric of each, and its shard key by position.
    pub(super) fn new(metrics: &[ByteArray], key_at: impl Fn(usize) -> ShardKey) -> Self {
        let stripe_at = |row| ((u64::from(key_at(row).0) * STRIPES as u64) >> 32) as u8;
        let mut rows = Vec::with_capacity(metrics.len());
        for metric in metrics.chunk_by(|a, b| a == b) {
            let (from, is_striped) = (rows.len(), metric.len() >= MIN_ROWS);
            rows.extend((from..from + metric.len()).map(|row| (is_striped.then(|| stripe_at(row)), row)));
            rows[from..].sort_unstable();
        }
        Self { rows }
    }

    /// The stripe of each row in the new order; `None` in a metric that is not striped.
    pub(super) fn stripes(&self) -> Vec<Option<u8>> {
        self.rows.iter().map(|(stripe, _)| *stripe).collect()
    }

    /// Reorders a column with one value per row.
    pub(super) fn apply<T: Clone>(&self, values: &mut Vec<T>) {
        *values = self.rows.iter().map(|(_, row)| values[*row].clone()).collect();
    }

    /// Reorders lists that lie back to back. `len_at` returns the length of a row's list, by former position.
    pub(super) fn apply_to_lists<T: Copy>(&self, values: &mut Vec<T>, len_at: impl Fn(usize) -> u32) {
        let mut offsets = vec![0];
        for row in 0..self.rows.len() {
            offsets.push(offsets[row] + len_at(row) as usize);
        }
        let mut ordered = Vec::with_capacity(values.len());
        for (_, row) in &self.rows {
            ordered.extend_from_slice(&values[offsets[*row]..offsets[*row + 1]]);
        }
        *values = ordered;
    }
}
