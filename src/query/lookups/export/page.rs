//! Sends whole series to a client, a page at a time. A page loses nothing that a table holds.
//!
//! ```text
//! page  {"length": bytes of the series, "next": labels or null} | line feed | series in Snappy's frame format
//! ```
//!
//! *Invariants:* a damaged or incomplete page is refused. A page begins after the labels with which the last one ended,
//! so it needs no state on the node, and flushes and compactions between pages change nothing.
//!
//! *Not here:* which metrics a page reads from the heads (`metrics`), merging heads and blocks (`scan`), the bytes
//! of a series (`codec`), HTTP (`api::http::query::export`).

use std::collections::BTreeMap;
use std::io::{Read, Write};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Export;
use super::codec::{put_stored, read_series};
use super::metrics::PageMetrics;
use super::scan::{Encoded, Part, SeriesScan, WholeSeries, in_block_order};
use crate::chunked::Concatenation;
use crate::jobs::budget::{QueryBudget, cancellable};
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::codec::ByteReader;
use metrolith_model::error::{Error, Kind};
use metrolith_model::{Labels, Matcher, TenantId, TimeRange};
use metrolith_storage::block::order;
use metrolith_storage::head::{HeadPartKind, HeadReader, HeadSeries};

/// A page ends once its series take this much when they are decoded, which takes about a second.
const DECODED_BYTES: usize = 512 << 20;
/// Or once they take this much encoded. With its buffer's spare room and its compressed copy, the page takes up to
/// three times as much.
const ENCODED_BYTES: usize = 24 << 20;
/// Or with this many.
const PAGE_SERIES: usize = if cfg!(test) { 3 } else { 1 << 16 };

#[derive(Debug, Serialize, Deserialize)]
pub struct SeriesPage {
    /// The frames have checksums, but no end.
    length: usize,
    /// Encoded by `codec`, and compressed.
    #[serde(skip)]
    series: Bytes,
    /// The labels after which the next page begins; `None` on the last.
    pub next: Option<BTreeMap<String, String>>,
}

impl Querier {
    pub async fn series_page(
        &self,
        tenant: &TenantId,
        (matchers, range): (&[Matcher], TimeRange),
        after: Option<&Labels>,
        budget: &QueryBudget,
    ) -> Result<SeriesPage, Error> {
        let Some(range) = budget.visible(range) else { return SeriesPage::new(&[], None) };
        let (local, matchers) = (self.barrier().await, cancellable(matchers, budget));
        let query = |kind| HeadQuery { tenant, kind, reduction: None, matchers: &matchers, range };
        // Exemplars come first: one that leaves a head meanwhile is in the blocks that are listed after it.
        let exemplars = |head: &mut HeadReader<'_>, matchers: &[Matcher]| head.exemplars(matchers, range);
        let heads = self.read_heads(&local, query(HeadPartKind::Exemplars), budget, exemplars).await?;
        let of_exemplars = heads.into_iter().flat_map(|head| head.found);
        let mut parts = Vec::from_iter(of_exemplars.map(|it| Part {
            labels: it.labels,
            rank: (0, 0),
            samples: None,
            exemplars: it.exemplars,
        }));
        let admit = |series: &HeadSeries| {
            budget.charge((series.bytes() + 2 * size_of::<Part>() + size_of::<order::Key<'_>>()) as u64)
        };
        let samples =
            |head: &mut HeadReader<'_>, matchers: &[Matcher]| head.select_within(matchers, range.into(), admit);
        let counts = self.head_metrics(&local, query(HeadPartKind::Counts), budget).await?;
        let metrics = PageMetrics::of(&counts, after, PAGE_SERIES as u64);
        let of_page = Vec::from_iter(matchers.iter().chain(&metrics.matcher).cloned());
        let of_page = HeadQuery { matchers: &of_page, ..query(HeadPartKind::Samples) };
        let (heads, blocks) = self.read(&local, of_page, budget, samples).await?;
        for head in heads {
            let rank = (head.group.shard().map_or(0, |(epoch, _)| epoch.0), Block::HEAD_SEQUENCE);
            let found = head.found?.into_iter().map(HeadSeries::into_parts);
            parts.extend(found.map(|(labels, it)| Part {
                labels,
                rank,
                samples: Some(Encoded::Head(it)),
                exemplars: Vec::new(),
            }));
        }
        let (parts, last) = first_parts(parts, after);
        let last = metrics.last_series(last);
        budget.charge(3 * ENCODED_BYTES as u64)?;
        let export = Export { blocks, readers: &self.blocks, budget, matchers, range, unflushed: Default::default() };
        SeriesPage::write(export.scan(after).await?.with_heads(parts), last, budget).await
    }
}

/// Sorts the parts of as many series `after` some labels as a page can have. If there are more, also returns the last.
fn first_parts(mut parts: Vec<Part>, after: Option<&Labels>) -> (Vec<Part>, Option<Labels>) {
    if let Some(after) = after.map(order::Key::new) {
        parts.retain(|part| order::Key::new(&part.labels) > after);
    }
    let mut parts = in_block_order(parts);
    let last = parts.get(PAGE_SERIES).map(|part| part.labels.clone());
    if let Some(last) = &last {
        let of_last = parts[PAGE_SERIES..].iter().take_while(|part| part.labels == *last).count();
        parts.truncate(PAGE_SERIES + of_last);
    }
    (parts, last)
}

impl SeriesPage {
    /// Takes series from `scan` until the page is full, but none after `last`.
    async fn write(mut scan: SeriesScan, last: Option<Labels>, budget: &QueryBudget) -> Result<Self, Error> {
        let (mut encoded, mut decoded_bytes, mut count) = (Vec::new(), 0, 0);
        let mut next = last.clone();
        while let Some(series) = scan.next_stored().await? {
            let labels = series.labels.clone();
            if last.as_ref().is_some_and(|last| order::compare(&labels, last).is_gt()) {
                break;
            }
            budget.check()?;
            count += 1;
            decoded_bytes += put_stored(&mut encoded, series)?;
            if decoded_bytes >= DECODED_BYTES || encoded.len() >= ENCODED_BYTES || count == PAGE_SERIES {
                next = Some(labels);
                break;
            }
        }
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        Self::new(&encoded, next)
    }

    fn new(encoded: &[u8], next: Option<Labels>) -> Result<Self, Error> {
        let compressed = compress(encoded).map_err(|e| Error::new(Kind::Internal, format!("compress a page: {e}")))?;
        let pairs = |labels: Labels| labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Ok(Self { length: encoded.len(), series: compressed.into(), next: next.map(pairs) })
    }

    /// The page as a node sends it.
    pub fn into_body(self) -> Concatenation {
        Concatenation::default().then(format!("{}\n", serde_json::json!(self))).then(self.series)
    }

    pub fn from_body(mut body: Bytes) -> Result<Self, Error> {
        let line = body.split_to(body.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        Ok(Self { series: body, ..serde_json::from_slice(&line).map_err(|e| damaged(&e))? })
    }

    /// Calls `each` with the series of a page that a node has sent.
    pub fn for_each<E: From<Error>>(&self, mut each: impl FnMut(WholeSeries) -> Result<(), E>) -> Result<(), E> {
        let mut encoded = Vec::new();
        snap::read::FrameDecoder::new(&*self.series).read_to_end(&mut encoded).map_err(|e| damaged(&e))?;
        if encoded.len() != self.length {
            return Err(damaged(&format_args!("it has {} of {} bytes", encoded.len(), self.length)).into());
        }
        let mut reader = ByteReader::new(&encoded);
        while !reader.is_empty() {
            each(read_series(&mut reader).map_err(|e| damaged(&e))?)?;
        }
        Ok(())
    }
}

fn damaged(reason: &dyn std::fmt::Display) -> Error {
    Error::new(Kind::Corrupt, format!("the node's page of series cannot be read: {reason}"))
}

/// Neighbouring series repeat most of their labels. Chunks are compressed already, so gzip would gain little more.
fn compress(encoded: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut encoder = snap::write::FrameEncoder::new(Vec::new());
    encoder.write_all(encoded)?;
    encoder.into_inner().map_err(|e| e.into_error())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunked::ChunkedBody;
    use metrolith_model::chunk::ChunkCursor;

    fn body_of(page: SeriesPage) -> Vec<u8> {
        let mut body = Vec::new();
        assert!(!page.into_body().fill(&mut body));
        body
    }

    #[tokio::test]
    async fn pages_have_each_series_once_with_all_its_parts() {
        let labels = |n: i64| Labels::from_pairs([("pod", format!("{n}\n"))]);
        // Series n has n % 3 + 1 parts, as after reshards.
        let times = |n: i64| 0..=n % 3;
        let part = |n: i64, t: i64| {
            let samples = Some(Encoded::Head(ChunkCursor::of_floats(&[t], &[1.0])));
            Part { labels: labels(n), rank: (t as u64, 0), samples, exemplars: Vec::new() }
        };
        let (mut after, mut found) = (None, Vec::new());
        loop {
            let parts = (0..10).rev().flat_map(|n| times(n).map(move |t| part(n, t)));
            let (parts, last) = first_parts(parts.collect(), after.as_ref());
            let scan = SeriesScan::new(Vec::new(), TimeRange::all()).with_heads(parts);
            let page = SeriesPage::write(scan, last, &QueryBudget::unlimited()).await.unwrap();
            let page = SeriesPage::from_body(body_of(page).into()).unwrap();
            let add = |series: WholeSeries| {
                found.push((series.labels, series.samples.timestamps));
                Ok::<_, Error>(())
            };
            page.for_each(add).unwrap();
            let Some(next) = &page.next else { break };
            after = Some(Labels::from_pairs(next));
        }
        assert_eq!(found, Vec::from_iter((0..10).map(|n| (labels(n), Vec::from_iter(times(n))))));
    }

    #[test]
    fn an_empty_page_is_read_and_a_damaged_one_is_refused() {
        let read = |body: &[u8]| SeriesPage::from_body(body.to_vec().into())?.for_each(|_| Ok::<_, Error>(()));
        read(&body_of(SeriesPage::new(&[], None).unwrap())).unwrap();
        // A series without labels and samples.
        let mut body = body_of(SeriesPage::new(&[0; 4], None).unwrap());
        read(&body).unwrap();
        (0..body.len()).for_each(|len| assert_eq!(read(&body[..len]).unwrap_err().kind, Kind::Corrupt, "{len}"));
        *body.last_mut().unwrap() ^= 1;
        assert_eq!(read(&body).unwrap_err().kind, Kind::Corrupt);
    }
}
