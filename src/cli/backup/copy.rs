//! Copies tables at the versions of a manifest, for a backup or a restore.
//!
//! *Invariants:* a block counts as copied once its files, read back from the target, have the hash in its name. A
//! table's checkpoint is written after its files. Only damage is skipped: any other error ends the run.
//!
//! *Not here:* manifests and settings (`backup`, `restore`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use parking_lot::Mutex;
use reqwest::Method;
use tokio::runtime::Runtime;

use super::location::{Backup, Manifest};
use crate::cli::progress::Progress;
use crate::cli::server::{Refusal, RetryingClient};
use crate::cli::{chain, columns::printable, units};
use metrolith_catalog::store::catalog::{Block, TableSnapshot, checkpoint};
use metrolith_catalog::store::layout::{self, TableDir};
use metrolith_catalog::store::{self, Bucket, Tables};
use metrolith_env::rng;
use metrolith_env::work::WaitFor;
use metrolith_model::error::{HasKind, Kind};
use metrolith_storage::block;

const THREADS: usize = 8;
const PART_BYTES: u64 = 16 << 20;

pub(super) enum Origin<'a> {
    Node(&'a RetryingClient<'a>),
    Backup(&'a Backup),
}

pub(super) struct Copier<'a> {
    runtime: &'a Runtime,
    origin: Origin<'a>,
    pub target: &'a Bucket,
    progress: Mutex<Progress>,
    copied_bytes: AtomicU64,
    total_bytes: u64,
    tables: usize,
    /// The tables whose blocks [`Self::copy_ahead`] has copied.
    copied_ahead: BTreeSet<TableDir>,
    pub problems: Vec<String>,
    /// Whether the blocks of the previous backup count as verified.
    pub trusts_previous: bool,
}

impl<'a> Copier<'a> {
    pub(super) fn new(runtime: &'a Runtime, origin: Origin<'a>, target: &'a Bucket) -> Self {
        let (copied_bytes, total_bytes, tables, problems) = Default::default();
        Self {
            runtime,
            origin,
            target,
            progress: Progress::new().into(),
            copied_bytes,
            total_bytes,
            tables,
            copied_ahead: BTreeSet::new(),
            problems,
            trusts_previous: false,
        }
    }

    /// A table that cannot be read keeps its version of `previous`.
    pub(super) fn copy_tables(&mut self, manifest: &mut Manifest, previous: &Manifest) -> anyhow::Result<()> {
        let tables = manifest.tables()?;
        for (at, (dir, version)) in tables.iter().enumerate() {
            let (key, label) = (dir.to_string(), format!("tenant {} ({} of {})", dir.tenant(), at + 1, tables.len()));
            let earlier = previous.tables.get(&key).copied();
            match self.read_table(dir, *version) {
                Ok(table) => {
                    self.copy_table(&table, earlier.filter(|_| self.trusts_previous), &label).context(label)?
                }
                Err(e) if is_damage(&e) => {
                    self.problems.push(format!("tenant {}: {}", dir.tenant(), chain(&e)));
                    manifest.tables.remove(&key);
                    manifest.tables.extend(earlier.map(|version| (key, version)));
                }
                Err(e) => return Err(e.context(label)),
            }
        }
        self.progress.lock().clear();
        Ok(())
    }

    /// Copies the blocks of the tables that the target has already. They have no effect before [`Self::copy_tables`].
    pub(super) fn copy_ahead(&mut self, manifest: &Manifest) -> anyhow::Result<()> {
        for (dir, version) in manifest.tables()? {
            let present = self.runtime.wait_for(self.target.sizes(&layout::table(&dir)))?;
            // Data files without a log would be a damaged table.
            if present.contains_key(&layout::last_checkpoint(&dir))
                && let Some(table) = unless_damaged(self.read_table(&dir, version))?
            {
                let due = Vec::from_iter(table.blocks().iter().map(|block| &**block));
                let damage = self.copy_blocks(&dir, due, &present, &format!("tenant {}", dir.tenant()))?;
                self.problems.extend(damage);
                self.copied_ahead.insert(dir);
            }
        }
        Ok(())
    }

    /// Whether the origin has a table of the backup `former` in the target. No two clusters create the same id.
    pub(super) fn shares_a_table(&self, current: &Manifest, former: &Manifest) -> anyhow::Result<bool> {
        for (dir, version) in former.tables()? {
            if let Some(own_version) = current.version_of(&dir)
                && let Some(own) = unless_damaged(self.read_table(&dir, own_version))?
                && let Some(saved) = unless_damaged(self.runtime.wait_for(former.table(self.target, &dir, version)))?
                && own.table_id() == saved.table_id()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Copies only the blocks that the target's tables list, and leaves their logs alone. A name identifies its bytes,
    /// so this suits any later owner of the bucket.
    pub(super) fn mend_tables(&mut self, manifest: &Manifest) -> anyhow::Result<()> {
        let tables = Tables::without_fail_fast(self.target.clone(), store::Metrics::default());
        for (dir, version) in manifest.tables()? {
            let (saved, current) = (self.read_table(&dir, version)?, self.runtime.wait_for(tables.latest(&dir))?);
            let is_listed = |block: &&Block| {
                block
                    .files
                    .iter()
                    .filter_map(|file| layout::relative_to_table(&dir, &file.key))
                    .all(|path| current.has_file(&path))
            };
            let due = Vec::from_iter(saved.blocks().iter().map(|block| &**block).filter(is_listed));
            self.total_bytes += due.iter().map(|block| block.bytes()).sum::<u64>();
            self.tables += usize::from(!due.is_empty());
            let present = self.runtime.wait_for(self.target.sizes(&layout::table(&dir)))?;
            let damage = self.copy_blocks(&dir, due, &present, &format!("tenant {}", dir.tenant()))?;
            self.problems.extend(damage);
        }
        self.progress.lock().clear();
        ensure!(self.tables > 0, "its tables have no block of this backup: choose an empty location, or use --tenant");
        Ok(())
    }

    pub(super) fn summary(&self) -> String {
        let verified = if self.problems.is_empty() { " and verified" } else { ", but not all: see the warnings" };
        let [total, copied] = [self.total_bytes, self.copied_bytes.load(Ordering::Relaxed)].map(units::bytes);
        format!("{} tables with {total}, of which {copied} were copied{verified}", self.tables)
    }

    /// Notes each table of the target that still lacks files, whether the backup knows the table or not.
    pub(super) fn check_missing(&mut self) -> anyhow::Result<()> {
        let tables = Tables::without_fail_fast(self.target.clone(), store::Metrics::default());
        let directories = self.runtime.wait_for(self.target.list_directories(&layout::tables()))?;
        let registered = self.runtime.wait_for(self.target.registered_tables())?;
        let mut all = registered.clone();
        all.extend(directories.iter().filter_map(TableDir::parse));
        for dir in all {
            let tenant = dir.tenant();
            let current = match self.runtime.wait_for(tables.latest(&dir)) {
                Ok(table) if table.version().is_some() || !registered.contains(&dir) => table,
                // The nodes report that, and read the table as it was.
                Err(store::Error::Foreign { .. }) => continue,
                Err(e) if !e.is_damage() => return Err(e.into()),
                _ => {
                    self.problems.push(format!(
                        "tenant {tenant} still lacks entries of its log that were written after the backup: run \
                         `metrolith table accept-loss`"
                    ));
                    continue;
                }
            };
            let present = self.runtime.wait_for(self.target.sizes(&layout::table(&dir)))?;
            let files = current.blocks().iter().flat_map(|block| &block.files);
            let lost = Vec::from_iter(files.filter(|file| present.get(&file.key) != Some(&file.size)));
            if let Some(first) = lost.first() {
                self.problems.push(format!(
                    "tenant {tenant} still lacks files that were written or rewritten after the backup ({} in all, such as \
                     {}): run `metrolith table accept-loss`, then `metrolith restore --tenant {tenant}`",
                    lost.len(),
                    first.key
                ));
            }
        }
        Ok(())
    }

    pub(super) fn check_complete(&self) -> anyhow::Result<()> {
        self.problems.iter().for_each(|problem| eprintln!("warning: {}", printable(problem)));
        ensure!(self.problems.is_empty(), "the copy is incomplete, see the warnings and docs/backup.md");
        Ok(())
    }

    fn read_table(&self, dir: &TableDir, version: u64) -> anyhow::Result<TableSnapshot> {
        Ok(match self.origin {
            Origin::Backup(backup) => self.runtime.wait_for(backup.table(dir, version))?,
            Origin::Node(client) => {
                let path = format!("admin/tables/{}/checkpoint?version={version}", dir.tenant());
                checkpoint::decode(dir, version, client.send(Method::GET, &path, Bytes::new())?)
                    .map_err(anyhow::Error::msg)?
                    .snapshot
            }
        })
    }

    fn copy_table(&mut self, table: &TableSnapshot, earlier: Option<u64>, label: &str) -> anyhow::Result<()> {
        let (dir, runtime, version) = (table.dir(), self.runtime, table.version().unwrap_or(0));
        let present = runtime.wait_for(self.target.sizes(&layout::table(dir)))?;
        // Without that checkpoint, all blocks are verified again.
        let verified = earlier.and_then(|version| runtime.wait_for(checkpoint::read(self.target, dir, version)).ok());
        let is_verified = |key: &Path| {
            verified
                .as_ref()
                .zip(layout::relative_to_table(dir, key))
                .is_some_and(|(then, path)| then.snapshot.has_file(&path))
        };
        let is_copied = |block: &Block| {
            self.copied_ahead.contains(dir)
                || block.files.iter().all(|file| present.get(&file.key) == Some(&file.size) && is_verified(&file.key))
        };
        let due = Vec::from_iter(table.blocks().iter().map(|block| &**block).filter(|block| !is_copied(block)));
        let damage = self.copy_blocks(dir, due, &present, label)?;
        self.problems.extend(damage);
        // Other Delta readers expect these files. Metrolith has all it needs in the checkpoint.
        let copy_if_there = |key: Path| match present.contains_key(&key) {
            true => Ok(()),
            false => unless_damaged(self.copy_file(dir, &key)).map(drop),
        };
        table.deletes().iter().map(|delete| delete.file.key(dir)).try_for_each(copy_if_there)?;
        runtime.wait_for(checkpoint::write(self.target, table))?;
        runtime.wait_for(checkpoint::read(self.target, dir, version))?;
        copy_if_there(layout::log_entry(dir, version))?;
        runtime.wait_for(self.target.register_table(dir))?;
        self.total_bytes += table.blocks().iter().map(|block| block.bytes()).sum::<u64>();
        self.tables += 1;
        Ok(())
    }

    /// Returns the blocks that are damaged at their origin.
    fn copy_blocks(
        &self,
        dir: &TableDir,
        due: Vec<&Block>,
        present: &BTreeMap<Path, u64>,
        label: &str,
    ) -> anyhow::Result<Vec<String>> {
        let (total, done) = (due.iter().map(|block| block.bytes()).sum::<u64>(), AtomicU64::new(0));
        let threads = if rng::is_seeded() { 1 } else { due.len().min(THREADS) };
        let (queue, damage) = (Mutex::new(due), Mutex::new(Vec::new()));
        let work = || {
            for block in std::iter::from_fn(|| queue.lock().pop()) {
                match self.copy_block(dir, block, present) {
                    Err(e) if is_damage(&e) => {
                        damage.lock().push(format!("tenant {}, block {}: {}", dir.tenant(), block.name, chain(&e)))
                    }
                    result => result.inspect_err(|_| queue.lock().clear())?,
                }
                let done = done.fetch_add(block.bytes(), Ordering::Relaxed) + block.bytes();
                self.progress
                    .lock()
                    .update(Some(done as f64 / total as f64), || format!("{label}: {}", units::bytes(done)));
            }
            anyhow::Ok(())
        };
        std::thread::scope(|scope| {
            let workers = Vec::from_iter((1..threads).map(|_| scope.spawn(work)));
            work()?;
            workers.into_iter().try_for_each(|worker| worker.join().map_err(|_| anyhow!("BUG: a copy panicked"))?)
        })?;
        Ok(damage.into_inner())
    }

    fn copy_block(&self, dir: &TableDir, block: &Block, present: &BTreeMap<Path, u64>) -> anyhow::Result<()> {
        let verify = |bucket: &Bucket| anyhow::Ok(self.runtime.wait_for(block.verify_hash(&**bucket.store()))?);
        let (there, missing): (Vec<_>, Vec<_>) =
            block.files.iter().partition(|file| present.get(&file.key) == Some(&file.size));
        missing.iter().try_for_each(|file| self.copy_file(dir, &file.key))?;
        self.copied_bytes.fetch_add(missing.iter().map(|file| file.size).sum(), Ordering::Relaxed);
        match verify(self.target) {
            Err(e) if is_damage(&e) && !there.is_empty() => {
                // A damaged backup must not replace files that may be intact.
                if let Origin::Backup(backup) = self.origin {
                    verify(&backup.bucket)?;
                }
                eprintln!("warning: block {} is damaged in {}: copying it again", block.name, self.target.url());
                there.iter().try_for_each(|file| self.copy_file(dir, &file.key))?;
                self.copied_bytes.fetch_add(there.iter().map(|file| file.size).sum(), Ordering::Relaxed);
                verify(self.target)
            }
            result => result,
        }
    }

    fn copy_file(&self, dir: &TableDir, key: &Path) -> anyhow::Result<()> {
        let (mut part, mut offset) = (self.read(dir, key, 0)?, 0);
        if (part.len() as u64) < PART_BYTES {
            return Ok(self.runtime.wait_for(self.target.put(key, part))?);
        }
        let mut upload = self.runtime.wait_for(self.target.store().put_multipart(key))?;
        while !part.is_empty() {
            offset += part.len() as u64;
            self.runtime.wait_for(async { upload.put_part(part.into()).await })?;
            part = self.read(dir, key, offset)?;
        }
        Ok(self.runtime.wait_for(upload.complete()).map(drop)?)
    }

    fn read(&self, dir: &TableDir, key: &Path, offset: u64) -> anyhow::Result<Bytes> {
        match self.origin {
            Origin::Backup(backup) if key.prefix_matches(&layout::log(dir)) => {
                let log = self.runtime.wait_for(backup.manifest.log_in(&backup.bucket, dir))?;
                Ok(self.runtime.wait_for(log.get_part(key, offset, PART_BYTES))?)
            }
            Origin::Backup(backup) => Ok(self.runtime.wait_for(backup.bucket.get_part(key, offset, PART_BYTES))?),
            Origin::Node(client) => {
                let path = layout::relative_to_table(dir, key).context("BUG: a file outside its table")?;
                let request =
                    format!("admin/tables/{}/file?offset={offset}&length={PART_BYTES}&path={path}", dir.tenant());
                client.send(Method::GET, &request, Bytes::new())
            }
        }
    }
}

pub(super) fn unless_damaged<T>(outcome: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    outcome.map(Some).or_else(|e| if is_damage(&e) { Ok(None) } else { Err(e) })
}

fn is_damage(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref().map(store::Error::kind).or(error.downcast_ref().map(block::Error::kind));
    matches!(kind, Some(Kind::Corrupt | Kind::NotFound))
        || error.downcast_ref::<Refusal>().is_some_and(|refusal| matches!(refusal.status.as_u16(), 404 | 500))
}
