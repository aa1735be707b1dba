//! The tables of a bucket that need an operator, as far as this node has noticed.
//!
//! *Not here:* checking them again and reporting them (`health::recovery`).

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use super::history::RETENTION_CHANGED;
use super::{TableSnapshot, Tables};
use crate::store::layout::{self, TableDir};
use crate::store::{Bucket, Error, Metrics};

#[derive(Debug, Default)]
pub(crate) struct TableTroubles {
    /// The error of each table whose log cannot be read.
    pub unreadable: Mutex<BTreeMap<TableDir, String>>,
    /// When a changed retention first removed history from a table.
    pub shortened: Mutex<BTreeMap<TableDir, i64>>,
    /// Whether flushes can wait no longer for unreadable tables, because all tenants' writes would soon be refused.
    pub is_flush_urgent: AtomicBool,
}

impl TableTroubles {
    pub(super) fn note_error(&self, dir: &TableDir, error: &Error) {
        if error.is_damage() {
            self.unreadable.lock().insert(dir.clone(), error.to_string());
        }
    }

    pub(super) fn note_table(&self, table: &TableSnapshot) {
        match table.transactions().get(RETENTION_CHANGED).filter(|ms| **ms > 0) {
            Some(ms) => self.shortened.lock().insert(table.dir().clone(), *ms as i64),
            None => self.shortened.lock().remove(table.dir()),
        };
    }
}

impl Bucket {
    /// Fails if the next version after `copied` would lie behind a gap.
    pub(crate) async fn check_version(&self, dir: &TableDir, copied: Option<u64>) -> Result<(), Error> {
        let Some(version) = copied else { return Ok(()) };
        if self.exists(&layout::log_entry(dir, version)).await?
            || self.exists(&layout::checkpoint(dir, version)).await?
        {
            return Ok(());
        }
        let error = Error::NoVersion { tenant: dir.tenant().clone(), version };
        self.troubles.note_error(dir, &error);
        Err(error)
    }

    /// Like [`Self::check_version`]. A table that was unreadable is read again as a whole.
    pub(crate) async fn check_readable(&self, dir: &TableDir, copied: Option<u64>) -> Result<(), Error> {
        self.check_version(dir, copied).await?;
        if let Some(version) = copied.filter(|_| self.troubles.unreadable.lock().contains_key(dir)) {
            Tables::without_fail_fast(self.clone(), Metrics::default()).read(dir, version, &|_| None).await?;
        }
        self.troubles.unreadable.lock().remove(dir);
        Ok(())
    }
}
