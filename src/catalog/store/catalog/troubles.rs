//! The tables of a bucket that need an operator, as far as this node has noticed.
//!
//! *Not here:* checking them again (`health::recovery`).

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;

use super::history::RETENTION_CHANGED;
use super::{TableSnapshot, Tables};
use crate::store::layout::{self, TableDir};
use crate::store::{Bucket, Error, Metrics};
use metrolith_env::problems::Problem;
use metrolith_env::problems::kinds::TABLE_UNREADABLE;

#[derive(Debug, Default)]
pub struct TableTroubles {
    /// When a changed retention first removed history from a table.
    pub shortened: Mutex<BTreeMap<TableDir, i64>>,
    /// Whether flushes can wait no longer for unreadable tables, because all tenants' writes would soon be refused.
    pub is_flush_urgent: AtomicBool,
}

impl TableTroubles {
    pub(super) fn note_table(&self, table: &TableSnapshot) {
        match table.transactions().get(RETENTION_CHANGED).filter(|ms| **ms > 0) {
            Some(ms) => self.shortened.lock().insert(table.dir().clone(), *ms as i64),
            None => self.shortened.lock().remove(table.dir()),
        };
    }
}

impl Bucket {
    pub(super) fn note_error(&self, dir: &TableDir, error: &Error) {
        let tenant = dir.tenant();
        if error.is_damage() {
            let text = format!("The table of {tenant} cannot be read, so its queries fail and flushes wait: {error}.");
            self.problems.report(Problem::new(&TABLE_UNREADABLE, text).of(tenant).about(tenant), Duration::MAX);
        }
    }

    /// Fails if the next version after `copied` would lie behind a gap.
    pub(crate) async fn check_version(&self, dir: &TableDir, copied: Option<u64>) -> Result<(), Error> {
        let Some(version) = copied else { return Ok(()) };
        if self.exists(&layout::log_entry(dir, version)).await?
            || self.exists(&layout::checkpoint(dir, version)).await?
        {
            return Ok(());
        }
        let error = Error::NoVersion { tenant: dir.tenant().clone(), version };
        self.note_error(dir, &error);
        Err(error)
    }

    /// Like [`Self::check_version`]. A table that was unreadable is read again as a whole.
    pub async fn check_readable(&self, dir: &TableDir, copied: Option<u64>) -> Result<(), Error> {
        self.check_version(dir, copied).await?;
        let was_unreadable = self.problems.tenants_with(&TABLE_UNREADABLE).contains(dir.tenant());
        if let Some(version) = copied.filter(|_| was_unreadable) {
            Tables::without_fail_fast(self.clone(), Metrics::default()).read(dir, version, &|_| None).await?;
        }
        self.problems.end(&TABLE_UNREADABLE, |tenant| tenant == dir.tenant().as_str());
        Ok(())
    }
}
