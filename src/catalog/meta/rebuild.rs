//! Rebuilds a cluster's table state from the bucket alone.
//!
//! *Invariants:*
//! - The new epoch exceeds every epoch that ever flushed to the bucket, so meta cannot mistake a new shard's flush for
//!   a retry of an old one.
//! - It also exceeds the epoch of every delete request still recorded in a table, so these requests hide no sample that
//!   the new cluster receives.
//! - A table that cannot be read is restored at its newest version all the same. Its tenant then gets errors instead of
//!   empty answers, the sweep leaves its files alone, and it works again once its log is back. Its epochs are known
//!   only from file names.
//! - Rebuilding fails if another Delta tool has changed a table, because the data in the files that the tool replaced
//!   would be missing.
//!
//! *Not here:* samples that were only in the lost cluster's logs.

use std::collections::BTreeMap;
use std::io;

use futures::{StreamExt, TryStreamExt, stream};
use xxhash_rust::xxh3::xxh3_128;

use super::command::RestoredTable;
use crate::store::catalog::{TableSnapshot, Tables, foreign};
use crate::store::layout::{self, BlockOrigin, DataFile, DirEncoding, TableDir};
use crate::store::{Bucket, Error};
use metrolith_model::Epoch;

/// Tables read at a time.
const TABLES_IN_FLIGHT: usize = 8;

/// The version given to a table that has data files but no log. It is above any real one, so that new commits cannot
/// mix with the entries of a log that is put back later.
const LOST_LOG_VERSION: u64 = 1_000_000_000;

/// The state found in a bucket, for [`super::Init`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredBucket {
    /// The first epoch free to use: 1 for an empty bucket.
    pub epoch: Epoch,
    /// Every table, by tenant.
    pub tables: Vec<RestoredTable>,
}

/// Reads the newest version of every table in the bucket. A node calls this before it bootstraps a cluster.
/// Unreadable tables are assumed to have `schema_version`, the newest, so that no upgrade writes to their logs.
#[metrolith_macros::boxed]
pub async fn restore(tables: &Tables, schema_version: u32) -> Result<RestoredBucket, Error> {
    let found = tables.all().await?;
    if let Some(pair) = found.windows(2).find(|pair| pair[0].tenant() == pair[1].tenant()) {
        let reason = format!("it belongs to the same tenant as {}; move one of them out of the bucket", pair[0]);
        return Err(Error::corrupt(&pair[1], reason));
    }
    let read = |dir: TableDir| async move { read_table(tables, &dir, schema_version).await };
    let found: Vec<_> = stream::iter(found).map(read).buffered(TABLES_IN_FLIGHT).try_collect().await?;
    let (tables, deleted): (Vec<RestoredTable>, Vec<Option<Epoch>>) = found.into_iter().flatten().unzip();
    let apps = tables.iter().flat_map(|table| &table.transactions);
    let flushed = apps.filter_map(|(app, _)| layout::parse_flush_app_id(app)).map(|(epoch, _)| epoch);
    let newest = flushed.chain(deleted.into_iter().flatten()).max();
    Ok(RestoredBucket { epoch: Epoch(newest.map_or(1, |epoch| epoch.0 + 1)), tables })
}

/// Returns a table and the newest epoch of its deletes; `None` if the directory has neither a log nor data files.
async fn read_table(
    tables: &Tables,
    dir: &TableDir,
    schema_version: u32,
) -> Result<Option<(RestoredTable, Option<Epoch>)>, Error> {
    let reason = match tables.latest(dir).await {
        Ok(snapshot) if snapshot.version().is_some() => {
            check_untouched(tables.bucket(), &snapshot)?;
            let deleted = snapshot.deletes().iter().map(|delete| delete.epoch).max();
            return Ok(restored_table(&snapshot).map(|table| (table, deleted)));
        }
        Ok(_) => "it has data files, but no log".to_owned(),
        Err(e) if e.is_damage() || is_denied(&e) => e.to_string(),
        Err(e) => return Err(e),
    };
    let Some(table) = from_file_names(tables.bucket(), dir, schema_version).await? else { return Ok(None) };
    let hint = "see \"A damaged table\" in docs/backup.md";
    tracing::error!(tenant = %dir.tenant(), reason, hint, "a table cannot be read, so its tenant gets errors");
    Ok(Some((table, None)))
}

/// Whether an object store or a file system denied access.
fn is_denied(e: &(dyn std::error::Error + 'static)) -> bool {
    matches!(e.downcast_ref(), Some(object_store::Error::PermissionDenied { .. }))
        || e.downcast_ref::<io::Error>().is_some_and(|e| e.kind() == io::ErrorKind::PermissionDenied)
        || e.source().is_some_and(is_denied)
}

/// Fails if the table was renamed, or if another tool changed it. Undoing either would invalidate meta's record of the
/// table, so it must happen first.
fn check_untouched(bucket: &Bucket, snapshot: &TableSnapshot) -> Result<(), Error> {
    let (dir, tenant) = (snapshot.dir(), snapshot.tenant());
    let original_dir = TableDir::new(tenant, DirEncoding::of_table(snapshot.table_id()));
    if *dir != original_dir {
        return Err(Error::corrupt(dir, format!("the table was created in {original_dir}; move it back there")));
    }
    if let Some(commit) = snapshot.foreign() {
        return Err(Error::Foreign { tenant: tenant.clone(), bucket: bucket.url().to_owned(), commit: commit.clone() });
    }
    Ok(())
}

/// Describes an unreadable table by the names of its files, which give its version and its writers' sequence numbers.
async fn from_file_names(bucket: &Bucket, dir: &TableDir, schema_version: u32) -> Result<Option<RestoredTable>, Error> {
    let (tenant, newest) = (dir.tenant(), foreign::versions(bucket, dir).await?.newest());
    let (mut listing, mut transactions) = (bucket.list(&layout::table(dir), None), BTreeMap::<String, u64>::new());
    while let Some(object) = listing.try_next().await? {
        let file = layout::relative_to_table(dir, &object.location).and_then(|path| DataFile::parse(&path));
        if let Some(origin) = file.and_then(|file| BlockOrigin::parse(tenant, &file.block)) {
            let last = transactions.entry(origin.app).or_default();
            *last = origin.sequence.max(*last);
        }
    }
    let Some(version) = newest.or((!transactions.is_empty()).then_some(LOST_LOG_VERSION)) else { return Ok(None) };
    // A file may never have been committed. Imports and deletes take their numbers from the table, so meta would
    // mistake their next commit for a repeat.
    transactions.retain(|app, _| !app.starts_with(layout::IMPORT_APP_PREFIX));
    transactions.entry(layout::delete_app_id(tenant)).and_modify(|last| *last = version.min(*last));
    Ok(Some(RestoredTable {
        tenant: tenant.clone(),
        table_id: dir.encoding().table_id(xxh3_128(tenant.as_str().as_bytes()).to_be_bytes()),
        version,
        schema_version,
        transactions: transactions.into_iter().collect(),
    }))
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
