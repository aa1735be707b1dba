//! Keeps the label names, label values or series that a repeated look-up finds in blocks.
//!
//! *Invariants:* each item has the times of its series, so the entry answers every range that overlaps the same blocks
//! and contains the same of them.
//!
//! *Not here:* when an entry is built (`query::cache::repeated`), searching a block (`query::lookup`).

use std::sync::Arc;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use hashbrown::HashMap;
use parking_lot::Mutex;

use super::repeated::key_of;
use crate::block::Error::Refused;
use crate::block::Piece;
use crate::error::{Error, Kind};
use crate::head::HeadPartKind;
use crate::model::{TimeRange, TimeRanges};
use crate::query::blocks::{BLOCKS_IN_FLIGHT, BlockReaders, read_error};
use crate::query::jobs::budget::QueryBudget;
use crate::query::lookup::{BlockSearch, FromBlock};
use crate::store::catalog::Block;

/// Sorted.
pub(in crate::query) struct FlushedList<T> {
    items: Vec<(T, TimeRanges)>,
    bytes: usize,
}

impl<T: FromBlock> Piece for FlushedList<T> {
    fn heap_bytes(&self) -> usize {
        self.bytes
    }
}

impl<T: FromBlock> FlushedList<T> {
    pub(in crate::query) fn within(&self, range: TimeRange) -> impl Iterator<Item = &T> {
        self.items.iter().filter(move |(_, times)| times.overlaps(range)).map(|(item, _)| item)
    }
}

impl BlockReaders {
    /// What `search` finds in `blocks`, unless they have to be searched one by one.
    pub(in crate::query) async fn cached_list<T: FromBlock>(
        &self,
        blocks: &[Arc<Block>],
        search: BlockSearch<'_>,
    ) -> Option<Arc<FlushedList<T>>> {
        // An inverted range finds the chunks that span it, as in Prometheus. An entry does not know the chunks.
        let key = key_of(blocks, search.matchers).filter(|_| !search.range.is_empty())?;
        let key = key.with_numbers(blocks.iter().map(|block| i64::from(lies_in(block, search.range))));
        let key = match search.kind {
            HeadPartKind::Values(name) => key.with_text("values").with_text(name),
            HeadPartKind::Names => key.with_text("names"),
            _ => key.with_text("series"),
        };
        self.repeated(key, search.budget, |budget| self.read_list(blocks, search, budget).boxed()).await
    }

    async fn read_list<T: FromBlock>(
        &self,
        blocks: &[Arc<Block>],
        search: BlockSearch<'_>,
        budget: QueryBudget,
    ) -> Result<Option<FlushedList<T>>, Error> {
        let found = Mutex::new((HashMap::<T, Vec<TimeRange>>::new(), 0));
        let add = |item: T, spans: &[TimeRange]| {
            let (items, bytes) = &mut *found.lock();
            let item_bytes = size_of::<(T, TimeRanges)>() + item.bytes();
            let known = items.entry(item).or_default();
            let added = size_of_val(spans) + if known.is_empty() { item_bytes } else { 0 };
            known.extend_from_slice(spans);
            *bytes += added;
            if *bytes > self.max_entry_bytes() {
                return Err(Refused(Error::new(Kind::Limited, "the list is too long")));
            }
            budget.charge(added as u64).map_err(Refused)
        };
        let (add, budget) = (&add, &budget);
        let read = |at: usize| async move {
            let block = &blocks[at];
            let whole = lies_in(block, search.range).then_some(block.tags.range);
            let search = BlockSearch { budget, ..search };
            T::list(self.open_lazily(block).await?, search, whole, add).await.map_err(read_error)
        };
        stream::iter(0..blocks.len()).map(read).buffer_unordered(BLOCKS_IN_FLIGHT).try_collect::<()>().await?;
        let (items, bytes) = std::mem::take(&mut *found.lock());
        let mut items = Vec::from_iter(items.into_iter().map(|(item, spans)| (item, TimeRanges::from_iter(spans))));
        items.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        Ok(Some(FlushedList { items, bytes }))
    }
}

fn lies_in(block: &Block, range: TimeRange) -> bool {
    range.contains(block.tags.range.start) && range.contains(block.tags.range.end)
}
