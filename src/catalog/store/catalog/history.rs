//! The past commits of a table, and what is left of a log that lacks some.
//!
//! *Not here:* undoing commits and accepting losses (`recovery`).

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};

use super::actions::{ActionLine, Add, Remove};
use super::base::ReplayBase;
use super::delete::FINISHED_APP_ID;
use super::{Delete, ForeignCommit, TableSnapshot, foreign, log};
use crate::store::layout::{self, TableDir};
use crate::store::{Bucket, Error};

/// The transaction id whose number identifies the retention that a commit has applied.
pub const RETENTION: &str = "retention";
/// Its number is the time at which a changed retention first removed history, or 0 once that is undone.
pub const RETENTION_CHANGED: &str = "retention-changed";
/// Its number identifies a retention. What all others have removed is back.
pub const UNDONE_RETENTION: &str = "undone-retention";
/// Its number is the version of the delete that the commit undoes.
pub const UNDONE_DELETE: &str = "undone-delete";
/// The commit gives some periods their blocks from before a removal. Its number is the version of that delete, or 0.
pub const REVERTED: &str = "reverted";
/// The commit adds what the table lacked of a backup or of removed blocks.
pub const REFILLED: &str = "refilled";
const READS_IN_FLIGHT: usize = 16;

pub struct PastCommit {
    pub version: u64,
    pub lines: Vec<ActionLine>,
}

impl PastCommit {
    pub fn time_ms(&self) -> Option<i64> {
        self.lines.iter().find_map(|line| line.commit_info.as_ref()?.get("timestamp")?.as_i64())
    }

    pub fn transaction(&self, app: &str) -> Option<u64> {
        let mut all = self.lines.iter().filter_map(|line| line.txn.as_ref());
        all.find(|txn| txn.app_id == app).map(|txn| txn.version.unsigned_abs())
    }

    pub fn adds(&self) -> impl Iterator<Item = &Add> {
        self.lines.iter().filter_map(|line| line.add.as_ref())
    }

    pub fn removes(&self) -> impl Iterator<Item = &Remove> {
        self.lines.iter().filter_map(|line| line.remove.as_ref())
    }

    /// The delete that this commit has registered.
    pub fn delete(&self) -> Result<Option<Delete>, String> {
        let delete = self.adds().find(|add| Delete::is_added_by(add)).map(Delete::from_action).transpose()?;
        Ok(delete.filter(|delete| delete.version == self.version))
    }

    pub fn cause(&self) -> &'static str {
        let app = self.lines.iter().find_map(|line| line.txn.as_ref()).map_or("", |txn| &txn.app_id);
        let has_files = self.adds().next().is_some() || self.removes().next().is_some();
        match app.split('-').next().unwrap_or_default() {
            _ if ForeignCommit::of(self.version, &self.lines).is_some() => "another tool",
            "restore" => "restore",
            _ if self.transaction(REFILLED).is_some() => "restore",
            "loss" => "accepted loss",
            _ if !has_files => "bookkeeping",
            "shard" => "flush",
            "history" => "late samples",
            "import" => "import",
            "delete" => "delete",
            _ if self.transaction(RETENTION).is_some() => "retention",
            _ if self.transaction(FINISHED_APP_ID).is_some() => "end of a delete",
            _ if self.removes().any(|remove| remove.data_change) => "removal of samples",
            _ => "compaction",
        }
    }
}

/// The commits from `newest` back to the first. One that the log lacks is `None`.
pub fn backwards<'a>(
    bucket: &'a Bucket,
    dir: &'a TableDir,
    newest: u64,
    pending: impl Fn(u64) -> Option<Bytes> + Send + 'a,
) -> BoxStream<'a, Result<Option<PastCommit>, Error>> {
    let read = move |version| {
        let content = pending(version);
        async move {
            let lines = match content {
                Some(content) => Some(log::parse(&layout::log_entry(dir, version), &content)?),
                None => log::read_version(bucket, dir, version).await?,
            };
            Ok(lines.map(|lines| PastCommit { version, lines }))
        }
    };
    stream::iter((0..=newest).rev()).map(read).buffered(READS_IN_FLIGHT).boxed()
}

/// The table at `version` without the commits that cannot be read, and their number. `header` has the protocol and
/// the metadata.
#[metrolith_macros::boxed]
pub async fn salvage(
    bucket: &Bucket,
    dir: &TableDir,
    version: u64,
    header: &[u8],
) -> Result<(TableSnapshot, u64), Error> {
    let mut table = ReplayBase::from_listing(bucket, dir, |base| base <= version).await?.snapshot;
    let (key, first) = (layout::checkpoint(dir, version), table.version().map_or(0, |base| base + 1));
    let listed: BTreeSet<u64> = foreign::versions(bucket, dir).await?.entries;
    let mut lost = version + 1 - first;
    let mut apply = |lines: Vec<ActionLine>| {
        lines.into_iter().try_for_each(|line| table.apply_line(line)).map_err(|e| Error::corrupt(&key, e))
    };
    for next in listed.range(first..version + 1) {
        match log::read_version(bucket, dir, *next).await {
            Ok(Some(lines)) => apply(lines).map(|()| lost -= 1)?,
            Err(e) if !e.is_damage() => return Err(e),
            Ok(None) | Err(_) => {}
        }
    }
    apply(log::parse(&key, header)?)?;
    table.finish_checkpoint_load(version);
    table.rebuild_blocks().map_err(|e| Error::corrupt(&key, e))?;
    Ok((table, lost))
}
