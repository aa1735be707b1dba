//! Sends whole series to a client, a page at a time. A page is a block, so it loses nothing that a table holds.
//!
//! *Invariants:* a page begins after the labels with which the last one ended, so it needs no state on the node, and
//! flushes and compactions between pages change nothing.
//!
//! *Not here:* merging heads and blocks (`scan`), HTTP (`api::http::query::export`).

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use object_store::path::Path;
use serde::{Deserialize, Serialize};

use super::Export;
use super::scan::{Encoded, Part, SeriesScan, WholeSeries};
use crate::error::storage_error;
use crate::jobs::budget::{QueryBudget, cancellable};
use crate::querier::Querier;
use crate::remote::wire::HeadQuery;
use metrolith_catalog::store::catalog::Block;
use metrolith_model::error::{Error, Kind};
use metrolith_model::label_ranks::arrange;
use metrolith_model::labels::series_hash;
use metrolith_model::time::DAY_MS;
use metrolith_model::{BlockName, Labels, Matcher, TenantId, TimeRange};
use metrolith_storage::block::{
    BlockFooters, BlockWriter, OpenBlock, PieceCache, Scratch, SeriesInput, StoredFile, StoredKind, WriterOptions,
    order,
};
use metrolith_storage::head::{HeadPartKind, HeadReader, HeadSeries};

/// A page ends once its series take this much when they are decoded, which takes about a second, or with this many.
const PAGE_BYTES: usize = 128 << 20;
const PAGE_SERIES: usize = 1 << 16;
/// The memory of a page's writer. The scan and the encoded page take about as much.
const WRITER_BYTES: usize = 32 << 20;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SeriesPage {
    /// The Parquet files of a block by their kind, in Base64.
    pub files: BTreeMap<String, String>,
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
        let Some(range) = budget.visible(range) else { return Ok(SeriesPage::default()) };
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
        let (heads, blocks) = self.read(&local, query(HeadPartKind::Samples), budget, samples).await?;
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
        budget.charge(2 * WRITER_BYTES as u64)?;
        let export = Export { blocks, readers: &self.blocks, budget, matchers, range, unflushed: Default::default() };
        SeriesPage::write(export.scan(after).await?.with_heads(parts), last, tenant, budget).await
    }
}

/// Sorts the parts of as many series `after` some labels as a page can have. If there are more, also returns the last.
fn first_parts(parts: Vec<Part>, after: Option<&Labels>) -> (Vec<Part>, Option<Labels>) {
    let after = after.map(order::Key::new);
    let keys = parts.iter().map(|part| order::Key::new(&part.labels)).zip(0u32..);
    let mut keys = Vec::from_iter(keys.filter(|(key, _)| after.as_ref().is_none_or(|after| key > after)));
    let mut last = None;
    if keys.len() > PAGE_SERIES {
        let (key, at) = keys.select_nth_unstable(PAGE_SERIES).1.clone();
        keys.retain(|(other, _)| *other <= key);
        last = Some(parts[at as usize].labels.clone());
    }
    keys.sort_unstable();
    let order = Vec::from_iter(keys.into_iter().map(|(_, at)| at));
    (arrange(parts, &order), last)
}

impl SeriesPage {
    /// Takes series from `scan` until the page is full, but none after `last`.
    async fn write(
        mut scan: SeriesScan,
        last: Option<Labels>,
        tenant: &TenantId,
        budget: &QueryBudget,
    ) -> Result<Self, Error> {
        let options = WriterOptions::flush(BlockName("page".into())).spanning(DAY_MS).for_tenant(tenant);
        let (options, scratch) =
            (WriterOptions { level: 1, series_level: 1, ..options }, Scratch::default().with_budget(WRITER_BYTES));
        let mut writer = BlockWriter::spooled(options, scratch).map_err(storage_error)?;
        let (mut next, mut bytes, mut count) = (last.clone(), 0, 0);
        while let Some(series) = scan.next().await? {
            let WholeSeries { labels, samples, exemplars } = &series;
            if last.as_ref().is_some_and(|last| order::compare(labels, last).is_gt()) {
                break;
            }
            budget.check()?;
            let hash = series_hash(tenant.as_str(), labels.canonical());
            writer.push(SeriesInput { labels, hash, samples, exemplars }).map_err(storage_error)?;
            (bytes, count) = (bytes + series.bytes(), count + 1);
            if bytes >= PAGE_BYTES || count == PAGE_SERIES {
                next = Some(series.labels);
                break;
            }
        }
        // A cancelled regex matcher returns unreliable matches.
        budget.check()?;
        let mut files = BTreeMap::new();
        for file in writer.close().map_err(storage_error)?.files {
            let content =
                file.content.into_bytes().map_err(|e| Error::new(Kind::Internal, format!("encode a page: {e}")))?;
            files.insert(file.kind.to_string(), BASE64_STANDARD.encode(content));
        }
        let pairs = |labels: Labels| labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        Ok(Self { files, next: next.map(pairs) })
    }

    /// Opens a page that a node has sent.
    pub async fn scan(&self) -> Result<SeriesScan, Error> {
        let damaged =
            |reason: String| Error::new(Kind::Corrupt, format!("the node's page of series cannot be read: {reason}"));
        let (store, mut files) = (Arc::new(InMemory::new()), Vec::new());
        for (name, content) in &self.files {
            let kind = StoredKind::parse(name).ok_or_else(|| damaged(format!("unknown kind of file {name:?}")))?;
            let (path, content) =
                (Path::from(name.as_str()), BASE64_STANDARD.decode(content).map_err(|e| damaged(e.to_string()))?);
            files.push(StoredFile::new(kind, path.clone(), content.len() as u64));
            store.put(&path, content.into()).await.map_err(|e| damaged(e.to_string()))?;
        }
        let footers = BlockFooters::open(store, files).await.map_err(storage_error)?;
        let (mut scan, block) =
            (SeriesScan::new(Vec::new(), TimeRange::all()), OpenBlock::new(&footers, &PieceCache::new(WRITER_BYTES)));
        scan.add_block(block, (0, 0), None).await.map_err(storage_error)?;
        Ok(scan)
    }
}
