//! Turns what a delete took from the heads into blocks, for its undo.
//!
//! *Invariants:* the blocks are tagged like a flush of their shards just before the delete, so they keep their rank
//! against an import. They are uploaded but not committed, so the sweep deletes them once the undo has copied
//! what is missing.
//!
//! *Not here:* the format (`head::trash`), the commit (`undo`).

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use object_store::path::Path;

use crate::Recovery;
use crate::objects::compute;
use metrolith_catalog::meta::TableView;
use metrolith_catalog::meta::editor::to_error;
use metrolith_catalog::store::catalog::{AddFile, Block, BlockTags, Delete};
use metrolith_catalog::store::layout;
use metrolith_ingest::delete::Deleter;
use metrolith_ingest::flush::blocks::{encode_window, files_of};
use metrolith_model::error::{Error, Kind};
use metrolith_model::time::window_start;
use metrolith_model::{BlockName, Epoch, TimeRange};
use metrolith_raft::GroupId;
use metrolith_storage::block::FinishedBlock;
use metrolith_storage::head::BagReader;

/// Bounds the memory of an undo.
const BAGS_PER_BLOCK: usize = 32;
/// How long to wait for the shards, and how often to ask them.
const MAX_WAIT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Recovery {
    /// Returns the files of the blocks. Call [`Self::wait_for_shards`] first.
    pub(crate) async fn unflushed_blocks(&self, view: &TableView, delete: &Delete) -> Result<Vec<AddFile>, Error> {
        let (bucket, dir) = (&self.editor.bucket, view.table.dir());
        let mut epochs = BTreeMap::<Epoch, Vec<Path>>::new();
        for key in bucket.sizes(&layout::bags(dir, delete.version)).await.map_err(to_error)?.into_keys() {
            // The shards of an ended epoch may still have had samples.
            let shard = layout::group_of_bag(&key).and_then(|group| GroupId(group).shard());
            epochs.entry(shard.map_or(delete.epoch, |(epoch, _)| epoch)).or_default().push(key);
        }
        let batches = epochs.iter().flat_map(|(epoch, keys)| keys.chunks(BAGS_PER_BLOCK).map(|keys| (*epoch, keys)));
        let (mut adds, mut count) = (Vec::new(), 0);
        for (epoch, keys) in Vec::from_iter(batches) {
            let reads = Vec::from_iter(keys.iter().map(|key| bucket.get(key)));
            let contents = try_join_all(reads).await.map_err(to_error)?;
            let bags: Vec<(Path, Bytes)> = keys.iter().cloned().zip(contents).collect();
            let (tenant, version) = (dir.tenant().clone(), delete.version);
            let encode = move || {
                let (mut parts, mut blocks) = (count.., Vec::new());
                for window in read(bags)?.into_windows(&tenant) {
                    let next_name = || BlockName::of_trash(version, parts.next().unwrap_or_default());
                    blocks.extend(encode_window(window, next_name).map_err(io::Error::other)?);
                }
                Ok(blocks)
            };
            let blocks: Vec<FinishedBlock> = compute(format!("read the trash of delete {version}"), encode).await?;
            count += blocks.len();
            for block in blocks {
                let tags = tags_of(&block, delete, epoch);
                for (add, bytes) in files_of(block, &tags, self.meta().clock.now_ms()).map_err(to_error)? {
                    bucket.put(&add.file.key(dir), bytes).await.map_err(to_error)?;
                    adds.push(add);
                }
            }
        }
        Ok(adds)
    }

    /// Waits until every shard has applied the delete and saved its trash. A delete stays live at least that long.
    pub(crate) async fn wait_for_shards(&self, view: &TableView, delete: &Delete) -> Result<(), Error> {
        let (meta, shards) = (self.meta(), self.ingest.flusher.shards.clone());
        let deleter = Deleter { me: self.ingest.distributor.context.me, shards, editor: self.editor.clone() };
        let deadline = meta.clock.monotonic() + MAX_WAIT;
        while view.table.has_file(&delete.file.relative()) && !deleter.apply_everywhere(view).await? {
            if meta.clock.monotonic() >= deadline {
                let message =
                    format!("shards are still writing the samples of delete {} to the bucket", delete.version);
                return Err(Error::new(Kind::Unavailable, format!("{message}: repeat this in a few minutes")));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }
}

fn read(bags: Vec<(Path, Bytes)>) -> io::Result<BagReader> {
    let mut reader = BagReader::default();
    for (key, bag) in bags {
        let result = match layout::is_key_of_bag(&key, &bag) {
            true => reader.add(&bag).map_err(|e| e.to_string()),
            false => Err("wrong hash".to_owned()),
        };
        result.map_err(|e| io::Error::other(format!("{key} is damaged ({e}): remove it to go on without it")))?;
    }
    Ok(reader)
}

fn tags_of(block: &FinishedBlock, delete: &Delete, epoch: Epoch) -> BlockTags {
    BlockTags {
        epoch: Some(epoch),
        samples: block.samples,
        deletes_applied: delete.version.saturating_sub(1),
        is_rolled_up: block.samples == 0,
        ..BlockTags::new(TimeRange::new(block.min_ts, block.max_ts), window_start(block.min_ts), Block::HEAD_SEQUENCE)
    }
}
