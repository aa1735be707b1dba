//! Builds the blocks of a closed window, one per tenant, with their catalog entries. Exemplars outside the window get
//! a block for each day, because a block must stay within its period. Windows of history that were closed together
//! get a block for each period.
//!
//! *Invariants:* a block's name ends with a hash of its bytes, so a repeated or delayed upload only overwrites
//! identical files. The same window can produce different bytes, because exemplars may be evicted while it waits.
//!
//! *Not here:* uploading and committing (`ingest::flush::flusher`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;

use crate::IngestError;
use crate::shard::machine::{AppliedDelete, ClosedWindow};
use metrolith_catalog::meta::{State, protocol};
use metrolith_catalog::store::AddFile;
use metrolith_catalog::store::catalog::actions::{BlockTags, FileStats};
use metrolith_catalog::store::layout::{DataFile, RAW};
use metrolith_model::time::{DAY_MS, window_start};
use metrolith_model::{BlockName, Columns, Epoch, Exemplar, Labels, ShardId, TenantId, TimeRange};
use metrolith_storage::block::order::{self, Key};
use metrolith_storage::block::{
    self, BlockWriter, FinishedBlock, FinishedFile, Scratch, SeriesHistograms, SeriesInput, WriterOptions,
};
use metrolith_storage::head::{CopiedSeries, SeriesExemplars, TenantWindow, WindowSeries};

/// A flush writes a tenant's exemplars of at most this many days outside its window, since each day costs a block.
const MAX_EXEMPLAR_DAYS: usize = 100;

/// The hash and the exemplars of each series.
type Exemplars = HashMap<Labels, (u64, Vec<Exemplar>)>;

/// Series in the order of a block.
type SortedSeries = Box<dyn Iterator<Item = WindowSeries>>;

/// A tenant's block, ready to be uploaded.
pub struct FlushBlock {
    pub tenant: TenantId,
    /// Catalog entry and contents of each file.
    pub files: Vec<(AddFile, Bytes)>,
    pub samples: u64,
}

/// Builds the blocks of a window. `snapshot` is a copy of the window's samples, not a Raft snapshot. `deletes` holds
/// the last delete of each tenant that the shard had applied when the copy was taken. CPU-intensive: run it on a
/// blocking thread.
#[cfg(any(test, feature = "testkit"))]
pub fn build(
    (snapshot, deletes): (metrolith_storage::head::WindowSnapshot, BTreeMap<String, AppliedDelete>),
    name: BlockName,
    shard: ShardId,
    epoch: Epoch,
    window: ClosedWindow,
    modified_ms: i64,
) -> Result<Vec<FlushBlock>, IngestError> {
    let windows = vec![(window.start, window.generation)];
    let flush = Flush { deletes, name, shard, epoch, window, windows, modified_ms, state: Arc::default() };
    snapshot.tenants.into_iter().map(|part| flush.of_window(part)).collect()
}

/// What the blocks of one flush have in common.
pub(super) struct Flush {
    pub deletes: BTreeMap<String, AppliedDelete>,
    /// Of the block that begins with `window`.
    pub name: BlockName,
    pub shard: ShardId,
    pub epoch: Epoch,
    /// The first of the flush.
    pub window: ClosedWindow,
    /// The start and generation of all its windows.
    pub windows: Vec<(i64, u32)>,
    pub modified_ms: i64,
    /// Meta as it was after the window was closed.
    pub state: Arc<State>,
}

/// The contents of one block.
struct Contents {
    start: i64,
    /// Set if it may span several windows.
    span_ms: Option<i64>,
    series: SortedSeries,
    exemplars: Exemplars,
}

impl Flush {
    pub(super) fn of_window(&self, part: TenantWindow) -> Result<FlushBlock, IngestError> {
        let (exemplars, outside) = split_exemplars(&part.tenant, part.exemplars, self.window.start);
        let inside = Contents { start: self.window.start, span_ms: None, series: sorted(part.series), exemplars };
        self.encode(part.tenant, vec![inside], outside)
    }

    pub(super) fn of_history(&self, part: TenantWindow, period_ms: i64) -> Result<FlushBlock, IngestError> {
        let mut periods = BTreeMap::<i64, (TimeRange, Vec<WindowSeries>)>::new();
        for (period, range, series) in sorted(part.series).flat_map(|series| series.by_period(period_ms)) {
            let (all, members) = periods.entry(period).or_insert((range, Vec::new()));
            *all = TimeRange::new(all.start.min(range.start), all.end.max(range.end));
            members.push(series);
        }
        let contents = periods.into_values().map(|(range, series)| {
            let start = window_start(range.start);
            let span_ms = Some(range.end - start + 1);
            Contents { start, span_ms, series: Box::new(series.into_iter()), exemplars: Exemplars::new() }
        });
        // No window starts there, so all exemplars are outside.
        let (_, outside) = split_exemplars(&part.tenant, part.exemplars, i64::MAX);
        self.encode(part.tenant, contents.collect(), outside)
    }

    fn encode(
        &self,
        tenant: TenantId,
        mut blocks: Vec<Contents>,
        outside: Vec<(i64, Exemplars)>,
    ) -> Result<FlushBlock, IngestError> {
        let Self { shard, epoch, window, .. } = *self;
        blocks.extend(outside.into_iter().map(|(start, exemplars)| Contents {
            start,
            span_ms: None,
            series: Box::new(std::iter::empty()),
            exemplars,
        }));
        let mut flushed = FlushBlock { tenant, files: Vec::new(), samples: 0 };
        for Contents { start, span_ms, series, exemplars } in blocks {
            let name = match start == window.start {
                true => self.name.clone(),
                false => BlockName::of_flush(epoch, shard, start, window.sequence),
            };
            let is_schema_5 = self.state.protocol_level() >= protocol::TABLE_SCHEMA_5;
            let options = WriterOptions { is_schema_5, ..WriterOptions::flush(name) };
            let options = span_ms.into_iter().fold(options, WriterOptions::spanning);
            let block = encode_block(options.for_tenant(&flushed.tenant), series, exemplars)?;
            let first_window = self.windows.iter().find(|(other, _)| *other == start);
            let tags = BlockTags {
                range: TimeRange::new(block.min_ts, block.max_ts),
                shard: Some(shard),
                epoch: Some(epoch),
                window_start: start,
                generation: first_window.map_or(window.generation, |(_, generation)| *generation),
                sequence: window.sequence,
                splits: self.state.splits_of(epoch, &flushed.tenant).len() as u32,
                samples: block.samples,
                deletes_applied: self.deletes.get(flushed.tenant.as_str()).map_or(0, |applied| applied.version),
                is_rolled_up: block.samples == 0,
                expiry_mark: None,
            };
            flushed.samples += block.samples;
            flushed.files.extend(files_of(block, &tags, self.modified_ms)?);
        }
        Ok(flushed)
    }
}

/// Builds the blocks of one tenant's window, which no shard commits.
pub fn encode_window(
    (start, part): (i64, TenantWindow),
    mut next_name: impl FnMut() -> BlockName,
) -> Result<Vec<FinishedBlock>, IngestError> {
    let (inside, outside) = split_exemplars(&part.tenant, part.exemplars, start);
    let all = std::iter::once((part.series, inside));
    all.chain(outside.into_iter().map(|(_, day)| (CopiedSeries::default(), day)))
        .filter(|(series, exemplars)| !(series.is_empty() && exemplars.is_empty()))
        .map(|(series, exemplars)| {
            encode_block(WriterOptions::flush(next_name()).for_tenant(&part.tenant), sorted(series), exemplars)
        })
        .collect()
}

/// Returns the exemplars inside the window at `start`, and the others by day, with the start of their first window.
fn split_exemplars(tenant: &TenantId, all: Vec<SeriesExemplars>, start: i64) -> (Exemplars, Vec<(i64, Exemplars)>) {
    let (mut inside, mut days) = (Exemplars::new(), BTreeMap::new());
    for SeriesExemplars { labels, hash, exemplars } in all {
        for exemplar in exemplars {
            let window = window_start(exemplar.t);
            let group = if window == start {
                &mut inside
            } else {
                let (first, group) = days.entry(window.div_euclid(DAY_MS)).or_insert((window, Exemplars::new()));
                *first = window.min(*first);
                group
            };
            group.entry(labels.clone()).or_insert((hash, Vec::new())).1.push(exemplar);
        }
    }
    if days.len() > MAX_EXEMPLAR_DAYS {
        let message =
            "dropping the oldest exemplars of a flush, which has too many days of them: check their timestamps";
        tracing::warn!(%tenant, days = days.len(), limit = MAX_EXEMPLAR_DAYS, "{message}");
    }
    (inside, days.into_values().rev().take(MAX_EXEMPLAR_DAYS).collect())
}

/// Pairs the files of a block with their catalog entries.
pub fn files_of(block: FinishedBlock, tags: &BlockTags, modified_ms: i64) -> block::Result<Vec<(AddFile, Bytes)>> {
    let stored_name = block.stored_name;
    let add = |file: FinishedFile| -> block::Result<(AddFile, Bytes)> {
        let add = AddFile {
            file: DataFile::new(RAW, file.kind.as_str(), tags.window_start, stored_name.clone()),
            size: file.content.len(),
            modified_ms,
            stats: FileStats::of_finished(&file),
            tags: tags.clone(),
        };
        let bytes = file.content.into_bytes();
        Ok((add, bytes.map_err(|e| block::Error::Encode { block: stored_name.to_string(), source: e.into() })?))
    };
    block.files.into_iter().map(add).collect()
}

/// The sort keys are freed before the first series is returned, so that the block's writer can use their memory.
fn sorted(series: CopiedSeries) -> SortedSeries {
    let mut keys = Vec::from_iter((0..series.len()).map(|at| (Key::of_pairs(series.pairs_at(at)), at)));
    keys.sort_unstable();
    let positions = Vec::from_iter(keys.iter().map(|(_, at)| *at));
    drop(keys);
    Box::new(positions.into_iter().map(move |at| series.series_at(at)))
}

fn encode_block(options: WriterOptions, all: SortedSeries, exemplars: Exemplars) -> Result<FinishedBlock, IngestError> {
    let mut with_exemplars = Vec::from_iter(&exemplars);
    with_exemplars.sort_by_cached_key(|(labels, _)| Key::new(labels));
    let mut with_exemplars = with_exemplars.into_iter().peekable();
    let mut writer = BlockWriter::spooled(options, Scratch::default())?;
    let (mut samples, mut histograms) = (Columns::default(), SeriesHistograms::default());
    for series in all {
        let labels = &series.labels;
        while let Some(earlier) = with_exemplars.next_if(|(other, _)| order::compare(other, labels).is_lt()) {
            push_exemplars_only(&mut writer, earlier)?;
        }
        let own = with_exemplars.next_if(|(other, _)| *other == labels);
        let exemplars = own.map_or(&[][..], |(_, (_, exemplars))| exemplars);
        series.decode_either(&mut histograms.runs, &mut samples)?;
        writer.push_histograms(SeriesInput { labels, hash: series.hash, samples: &samples, exemplars }, &histograms)?;
    }
    with_exemplars.try_for_each(|later| push_exemplars_only(&mut writer, later))?;
    Ok(writer.close()?)
}

fn push_exemplars_only(
    writer: &mut BlockWriter,
    (labels, (hash, exemplars)): (&Labels, &(u64, Vec<Exemplar>)),
) -> block::Result<()> {
    writer.push(SeriesInput { labels, hash: *hash, samples: &Columns::default(), exemplars })
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_catalog::meta::Node;
    use metrolith_model::NodeId;
    use metrolith_model::labels::series_hash;
    use metrolith_storage::head::{Head, HeadOptions};

    #[test]
    fn a_flush_writes_lifespans_only_once_all_nodes_know_them() {
        let (mut head, tenant) = (Head::new(HeadOptions::default(), 0), TenantId::anonymous());
        for labels in (0..1100).map(|n| Labels::from_pairs([("pod", n.to_string())])) {
            let id = head.get_or_create(&tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical());
            head.append_float(id, 1, 1.0, 0, i64::MAX);
        }
        let window = ClosedWindow { sequence: 1, start: 0, generation: head.close(0).unwrap() };
        let has_lifespans = |level: u32| {
            let node = Node { version: protocol::version_of_level(level), ..Node::default() };
            let flush = Flush {
                deletes: BTreeMap::new(),
                name: BlockName::of_flush(Epoch(1), ShardId(0), 0, 1),
                shard: ShardId(0),
                epoch: Epoch(1),
                window,
                windows: vec![(0, window.generation)],
                modified_ms: 0,
                state: Arc::new(State { nodes: [(NodeId(1), node)].into_iter().collect(), ..State::default() }),
            };
            let block = flush.of_window(head.window_snapshot(0, window.generation).tenants.remove(0)).unwrap();
            block.files.iter().any(|(_, bytes)| bytes.windows(7).any(|name| name == b"max_gap"))
        };
        assert_eq!([14, 15].map(has_lifespans), [false, true]);
    }
}
