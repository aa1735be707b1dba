//! Rebuilds a cluster's table state from the bucket alone.
//!
//! *Invariants:*
//! - The new epoch exceeds every epoch that ever flushed to the bucket, so meta cannot mistake a new shard's flush for
//!   a retry of an old one.
//! - It also exceeds the epoch of every delete request still recorded in a table, so these requests hide no sample that
//!   the new cluster receives.
//! - Rebuilding fails if another Delta tool has changed a table, because the data in the files that the tool replaced
//!   would be missing.
//!
//! *Not here:* samples that were only in the lost cluster's logs.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};

use super::command::RestoredTable;
use crate::model::Epoch;
use crate::store::Error;
use crate::store::catalog::{TableSnapshot, Tables};
use crate::store::layout::{self, DirEncoding, TableDir};

/// Tables read at a time.
const TABLES_IN_FLIGHT: usize = 8;

/// The state found in a bucket, for [`super::Init`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RestoredBucket {
    /// The first epoch free to use: 1 for an empty bucket.
    pub epoch: Epoch,
    /// Every table, by tenant.
    pub tables: Vec<RestoredTable>,
}

/// Reads the newest version of every table in the bucket. A node calls this before it bootstraps a cluster.
pub(crate) async fn restore(tables: &Tables) -> Result<RestoredBucket, Error> {
    let found = tables.all().await?;
    if let Some(pair) = found.windows(2).find(|pair| pair[0].tenant() == pair[1].tenant()) {
        let reason = format!("it belongs to the same tenant as {}; move one of them out of the bucket", pair[0]);
        return Err(Error::corrupt(&pair[1], reason));
    }
    let read = |dir: TableDir| async move { tables.latest(&dir).await };
    let snapshots: Vec<Arc<TableSnapshot>> =
        stream::iter(found).map(read).buffered(TABLES_IN_FLIGHT).try_collect().await?;
    for snapshot in &snapshots {
        let (dir, tenant) = (snapshot.dir(), snapshot.tenant());
        let original_dir = TableDir::new(tenant, DirEncoding::of_table(snapshot.table_id()));
        if *dir != original_dir {
            return Err(Error::corrupt(dir, format!("the table was created in {original_dir}; move it back there")));
        }
        if let Some(commit) = snapshot.foreign() {
            let (tenant, bucket) = (snapshot.tenant().clone(), tables.bucket().url().to_owned());
            return Err(Error::Foreign { tenant, bucket, commit: commit.clone() });
        }
    }
    let tables: Vec<RestoredTable> = snapshots.iter().filter_map(|snapshot| restored_table(snapshot)).collect();
    let apps = tables.iter().flat_map(|table| &table.transactions);
    let flushed = apps.filter_map(|(app, _)| layout::parse_flush_app_id(app)).map(|(epoch, _)| epoch.0);
    let deleted = snapshots.iter().flat_map(|snapshot| snapshot.deletes()).map(|delete| delete.epoch.0);
    let newest = flushed.chain(deleted).max();
    Ok(RestoredBucket { epoch: Epoch(newest.map_or(1, |epoch| epoch + 1)), tables })
}

fn restored_table(snapshot: &TableSnapshot) -> Option<RestoredTable> {
    Some(RestoredTable {
        tenant: snapshot.tenant().clone(),
        table_id: snapshot.table_id().to_owned(),
        version: snapshot.version()?,
        schema_version: snapshot.schema_version(),
        transactions: snapshot.transactions().iter().map(|(app, sequence)| (app.clone(), *sequence)).collect(),
    })
}
