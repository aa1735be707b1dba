//! Attributes the samples and bytes of a block to its series, without reading their values.

use std::sync::Arc;

use parquet::file::metadata::ParquetMetaData;

use super::index::SeriesGroup;
use super::open::OpenBlock;
use super::pieces::Piece;
use super::rows_file::RowsFile;
use super::timeline_view::read_timelines;
use crate::block::Result;
use metrolith_model::{Matcher, TimeRange};

/// Row groups whose rows are in memory at once.
const GROUPS_PER_FETCH: usize = 32;

/// The share of one series in a block.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct SeriesUsage {
    pub samples: u64,
    /// The series' share of the value pages. A page's bytes are divided among its series by their sample counts.
    pub value_bytes: f64,
}

impl SeriesUsage {
    /// The bytes per series that lie outside the value pages of a block: labels, timelines and footers.
    pub fn shared_bytes(all: &[Self], block_bytes: u64) -> f64 {
        (block_bytes as f64 - all.iter().map(|series| series.value_bytes).sum::<f64>()) / all.len().max(1) as f64
    }
}

impl Piece for Vec<SeriesUsage> {
    fn heap_bytes(&self) -> usize {
        size_of_val(self.as_slice())
    }
}

/// What counting a series takes.
pub struct SeriesOutline<'a> {
    /// The position in block order.
    pub id: u32,
    pub hash: u64,
    /// The value of the label that is counted by.
    pub value: &'a str,
    pub span: TimeRange,
}

impl OpenBlock {
    /// Passes the matching series to `each`, a group at a time. Builds labels only for the hashes that no read has
    /// computed yet.
    #[metrolith_macros::boxed]
    pub async fn outlines(
        &self,
        (matchers, range): (&[Matcher], TimeRange),
        label: &str,
        each: &mut (dyn FnMut(&[SeriesOutline<'_>]) -> Result<()> + Send),
    ) -> Result<()> {
        let ids = self.candidates(matchers).await?;
        let mut pass = |group: &Arc<SeriesGroup>| -> Result<()> {
            let (rows, _) = self.tombstones.visible(group, &ids, matchers, range);
            let outlines = rows.iter().zip(group.values(label, &rows)).map(|(&row, value)| SeriesOutline {
                id: group.id(row),
                hash: group.hash(row, &mut None),
                value,
                span: group.span(row),
            });
            each(&Vec::from_iter(outlines))
        };
        self.visit(&ids, &mut pass).await
    }

    /// Returns the usage of every series, in block order.
    #[metrolith_macros::boxed]
    pub async fn usage(&self) -> Result<Arc<Vec<SeriesUsage>>> {
        let Some(RowsFile { file, .. }) = self.samples.as_deref().or(self.histograms.as_deref()) else {
            return Ok(Arc::new(vec![SeriesUsage::default(); self.series_count()]));
        };
        if let Some(usage) = file.cache().get(file.key(0)) {
            return Ok(usage);
        }
        let mut usage = vec![SeriesUsage::default(); self.series_count()];
        if let Some(samples) = &self.samples {
            self.add_usage(samples, &[("value_i", true), ("value_f", false)], &mut usage).await?;
        }
        if let Some(histograms) = &self.histograms {
            self.add_usage(histograms, &[("histogram", false)], &mut usage).await?;
        }
        Ok(file.cache().insert(file.key(0), usage))
    }

    /// `columns` lists the file's value columns as `(name, has_decimals)`. Only `value_i` holds decimals, which are
    /// values stored as scaled integers.
    async fn add_usage(&self, rows: &RowsFile, columns: &[(&str, bool)], usage: &mut [SeriesUsage]) -> Result<()> {
        let all: Vec<u32> = (0..usage.len() as u32).collect();
        let groups = Vec::from_iter(0..rows.file.groups());
        for groups in groups.chunks(GROUPS_PER_FETCH) {
            let (rows, found) = rows.hits_in(groups, &all, TimeRange::all()).await?;
            for (group, mut hits) in found {
                // Only the lengths of the timelines are needed, so select an empty time range.
                let (ids, nothing) = (hits.iter().map(|hit| hit.timeline).collect(), TimeRange::new(0, -1).into());
                let lens =
                    read_timelines(self.timelines.as_deref(), &rows.file, ids, &nothing, |view| view.len).await?;
                let samples_of = |timeline| lens.get(&timeline).map_or(0, |len| *len as u64);
                hits.iter().for_each(|hit| usage[hit.series_index].samples += samples_of(hit.timeline));
                hits.sort_unstable_by_key(|hit| hit.row);
                let metadata = rows.file.metadata(group).map_err(|reason| rows.file.corrupt(reason))?;
                for (rows_of_page, bytes, has_decimals) in pages(metadata, columns) {
                    let [from, to] = rows_of_page.map(|edge| hits.partition_point(|hit| i64::from(hit.row) < edge));
                    let in_page =
                        || hits[from..to.max(from)].iter().filter(|hit| hit.decimal.is_some() == has_decimals);
                    let per_sample =
                        bytes as f64 / in_page().map(|hit| samples_of(hit.timeline)).sum::<u64>().max(1) as f64;
                    in_page().for_each(|hit| {
                        usage[hit.series_index].value_bytes += per_sample * samples_of(hit.timeline) as f64
                    });
                }
            }
        }
        Ok(())
    }
}

/// Returns, for each page of `columns`, its rows as `[start, end)`, its compressed size, and whether it holds decimals.
fn pages(footer: &ParquetMetaData, columns: &[(&str, bool)]) -> Vec<([i64; 2], i32, bool)> {
    let mut found = Vec::new();
    let index = footer.page_index_for_row_group(0);
    for (at, chunk) in footer.row_group(0).columns().iter().enumerate() {
        let root = chunk.column_path().parts().first().map_or("", String::as_str);
        let Some(((_, has_decimals), pages)) =
            columns.iter().find(|(name, _)| *name == root).zip(index.offset_index(at))
        else {
            continue;
        };
        let pages = pages.page_locations();
        let ends = pages.iter().skip(1).map(|page| page.first_row_index).chain([i64::MAX]);
        found.extend(
            pages
                .iter()
                .zip(ends)
                .map(|(page, end)| ([page.first_row_index, end], page.compressed_page_size, *has_decimals)),
        );
    }
    found
}
