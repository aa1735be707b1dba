//! Builds the blocks of a closed window, one per tenant, with their catalog entries.
//!
//! *Invariants:* a block's name ends with a hash of its bytes, so a repeated or delayed upload only overwrites
//! identical files. The same window can produce different bytes, because exemplars may be evicted while it waits.
//!
//! *Not here:* uploading and committing (`ingest::flush::flusher`).

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use crate::block::{self, BlockWriter, EncodedFile, SeriesInput, WriterOptions};
use crate::head::{TenantWindow, WindowSnapshot};
use crate::ingest::IngestError;
use crate::ingest::shard::machine::{AppliedDelete, ClosedWindow};
use crate::model::{BlockName, Columns, Epoch, Labels, ShardId, TenantId, TimeRange};
use crate::store::AddFile;
use crate::store::catalog::actions::{BlockTags, FileStats};
use crate::store::layout::{DataFile, RAW};

/// A tenant's block, ready to be uploaded.
pub(crate) struct FlushBlock {
    pub tenant: TenantId,
    /// Catalog entry and contents of each file.
    pub files: Vec<(AddFile, Bytes)>,
    pub samples: u64,
}

/// Builds the blocks of a window. `snapshot` is a copy of the window's samples, not a Raft snapshot. `deletes` holds
/// the last delete of each tenant that the shard had applied when the copy was taken. CPU-intensive: run it on a
/// blocking thread.
pub(crate) fn build(
    (snapshot, deletes): (WindowSnapshot, BTreeMap<String, AppliedDelete>),
    name: BlockName,
    shard: ShardId,
    epoch: Epoch,
    window: ClosedWindow,
    modified_ms: i64,
) -> Result<Vec<FlushBlock>, IngestError> {
    let mut blocks = Vec::with_capacity(snapshot.tenants.len());
    for part in snapshot.tenants {
        let tenant = part.tenant.clone();
        let block = encode_block(part, &name)?;
        if block.files.is_empty() {
            continue;
        }
        let tags = BlockTags {
            range: TimeRange::new(block.min_ts, block.max_ts),
            shard: Some(shard),
            epoch: Some(epoch),
            window_start: window.start,
            generation: window.generation,
            sequence: window.sequence,
            samples: block.samples,
            deletes_applied: deletes.get(tenant.as_str()).map_or(0, |applied| applied.version),
            is_rolled_up: false,
            expiry_mark: None,
        };
        let samples = block.samples;
        blocks.push(FlushBlock { tenant, files: files_of(block, &tags, modified_ms), samples });
    }
    Ok(blocks)
}

/// Pairs the files of a block with their catalog entries.
pub(crate) fn files_of(block: block::EncodedBlock, tags: &BlockTags, modified_ms: i64) -> Vec<(AddFile, Bytes)> {
    let stored_name = block.stored_name();
    let add = |file: EncodedFile| {
        let add = AddFile {
            file: DataFile::new(RAW, file.kind.as_str(), tags.window_start, stored_name.clone()),
            size: file.bytes.len() as u64,
            modified_ms,
            stats: FileStats::of(&file),
            tags: tags.clone(),
        };
        (add, file.bytes)
    };
    block.files.into_iter().map(add).collect()
}

fn encode_block(part: TenantWindow, name: &BlockName) -> Result<block::EncodedBlock, IngestError> {
    let mut exemplars: HashMap<Labels, Vec<crate::model::Exemplar>> =
        part.exemplars.into_iter().map(|e| (e.labels, e.exemplars)).collect();
    let mut series: Vec<_> = part.series.iter().map(|s| (block::order::Key::new(&s.labels), s)).collect();
    series.sort_by(|a, b| a.0.cmp(&b.0));
    let mut writer = BlockWriter::new(WriterOptions::flush(name.clone()).for_tenant(&part.tenant))?;
    let mut samples = Columns::default();
    for (_, window_series) in &series {
        window_series.decode(&mut samples)?;
        let exemplars = exemplars.remove(&window_series.labels).unwrap_or_default();
        writer.push(SeriesInput {
            labels: &window_series.labels,
            hash: window_series.hash,
            samples: &samples,
            exemplars: &exemplars,
        })?;
    }
    Ok(writer.finish()?)
}
