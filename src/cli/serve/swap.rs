//! A node that takes the place of a Prometheus, and imports its data.
//!
//! *Terms:* the *record* is a file in the data directory that names Prometheus' directory.
//!
//! *Invariants:* only a new node that founds a cluster by itself gets a record, before it stores anything else. Each
//! start resumes the import until the record says that it is done, and repeats it if Prometheus has run since.
//! Prometheus' files are only read.
//!
//! *Not here:* the choice of the data directory (`defaults`), the import (`import::automatic`).

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

use crate::cli::import::automatic::AutomaticImport;
use crate::cli::server::OwnNode;
use crate::cli::units;
use crate::node::survivor::Survivor;
use crate::node::{OwnImport, is_data_dir};
use metrolith_alerting::ruler::awaited_history::ImportProgress;
use metrolith_catalog::store::directory_of;
use metrolith_config::{Config, LiveConfig};
use metrolith_env::disk::DiskSpace;
use metrolith_env::problems::Problem;
use metrolith_env::problems::kinds::{IMPORT_FAILED, IMPORT_INCOMPLETE};
use metrolith_env::{Clock, StateFile, SystemClock};
use metrolith_model::TenantId;
use metrolith_transfer::tsdb::is_block_name;

const RECORD: &str = "prometheus-import.json";
/// Compaction rewrites the imported blocks, whose files then stay for `store.gc_age`.
const COPIES: u64 = 2;

pub(super) fn has_prometheus_data(dir: &Path) -> bool {
    let has_block =
        || dir.read_dir().into_iter().flatten().flatten().any(|entry| entry.path().join("meta.json").exists());
    ["chunks_head", "queries.active", "wal/00000000"].iter().any(|name| dir.join(name).exists()) || has_block()
}

/// Whether the node has taken the place of a Prometheus, or is about to take that of the one in `tsdb`.
pub(super) fn is_swap(config: &Config, tsdb: Option<&Path>) -> bool {
    // The servers of an HA pair would each add their own samples to one cluster.
    config.data_dir.join(RECORD).exists()
        || (config.import_prometheus && is_new(config) && is_alone(config) && tsdb.is_some_and(has_prometheus_data))
}

pub(super) fn is_new(config: &Config) -> bool {
    !is_data_dir(&config.data_dir) && !Survivor::is_data_dir(&config.data_dir)
}

/// Whether a new node founds a cluster by itself.
pub(super) fn is_alone(config: &Config) -> bool {
    config.join.is_empty() && config.take_over_bucket.is_empty() && !config.read_only
}

/// Says what to do if a new node cannot write to its data directory.
pub(super) fn cannot_store(dir: &Path) -> String {
    let owner = dir.ancestors().find_map(|dir| dir.metadata().ok()).map(|found| found.uid()).filter(|uid| *uid != 0);
    let remedy = owner.map_or("make it writable".to_owned(), |uid| format!("run as user {uid}, who owns the volume"));
    format!("cannot store in {}: {remedy}, or mount another volume and name it with --data-dir", dir.display())
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    source: PathBuf,
    /// The node has its own samples from this time on.
    started_ms: i64,
    is_done: bool,
    /// The [`end_of_log`] at `started_ms`.
    end_of_log: Option<(u64, u64)>,
}

impl Record {
    /// Returns the import that is still to do. Fails if a new node has no place for it.
    pub(super) fn open(
        config: &Config,
        tsdb: Option<&Path>,
        warnings: &mut Vec<String>,
    ) -> anyhow::Result<Option<Self>> {
        let (dir, path) = (&config.data_dir, config.data_dir.join(RECORD));
        if let Some(tsdb) = tsdb.filter(|tsdb| is_new(config) && !has_prometheus_data(tsdb)) {
            warnings.push(format!("Prometheus has no data in {}, so nothing is imported", tsdb.display()));
        }
        if !config.import_prometheus || !is_swap(config, tsdb) {
            return Ok(None);
        }
        // After a first start that failed, Prometheus may have run again.
        let Some(source) = tsdb.filter(|_| !is_data_dir(dir)) else {
            let context = || format!("read {}", path.display());
            let record =
                Self::file(dir).read().with_context(context)?.context("the file is gone").with_context(context)?;
            if end_of_log(&record.source).is_some_and(|end| Some(end) != record.end_of_log) {
                match Self::begin(config, &record.source, record.started_ms) {
                    Ok(renewed) => return Ok(Some(renewed)),
                    Err(e) => warnings.push(format!("Prometheus has newer samples, which are not imported: {e:#}")),
                }
            }
            return Ok(Some(record).filter(|record| !record.is_done));
        };
        Self::begin(config, source, i64::MIN).map(Some)
    }

    /// Records an import. It needs room for the files that have changed after `since_ms`.
    fn begin(config: &Config, source: &Path, since_ms: i64) -> anyhow::Result<Self> {
        ensure!(
            !is_locked(source),
            "Prometheus still runs on {}: stop it first. To run beside it, choose another --storage.tsdb.path, and \
             copy its history with `metrolith import`",
            source.display()
        );
        let dir = &config.data_dir;
        let owner = source.metadata().with_context(|| format!("read {}", source.display()))?.uid();
        let bytes = stored_bytes(source, since_ms)
            .with_context(|| format!("read {}: run as its user {owner}", source.display()))?;
        let bucket = directory_of(&config.bucket);
        if let Some(space) = bucket.and_then(|bucket| bucket.ancestors().find_map(DiskSpace::of)) {
            check_room(bytes, space.free_bytes)?;
        }
        let record = Self {
            source: std::path::absolute(source)?,
            started_ms: SystemClock::new().now_ms(),
            is_done: false,
            end_of_log: end_of_log(source),
        };
        fs::create_dir_all(dir).and_then(|()| record.write(dir)).with_context(|| cannot_store(dir))?;
        Ok(record)
    }

    fn file(dir: &Path) -> StateFile<Self> {
        StateFile::pretty_json(dir.join(RECORD))
    }

    fn write(&self, dir: &Path) -> io::Result<()> {
        Self::file(dir).write(self)
    }

    /// Makes new rules wait. The import begins when the node sends its routes, and may end with the process at any point.
    pub(super) fn start(self, config: LiveConfig, runtime: Handle) -> anyhow::Result<OwnImport> {
        let tenant = match config.scrape_tenant.as_str() {
            "" => TenantId::anonymous(),
            name => TenantId::new(name).map_err(|reason| anyhow!("setting scrape_tenant: {reason}"))?,
        };
        let (progress, seen) = watch::channel(ImportProgress::new(tenant, self.started_ms));
        let (sender, started) = oneshot::channel();
        let link = OwnImport { progress: seen, started: sender };
        let work = move || {
            // Otherwise the node has failed to start, and says why.
            let Ok((routes, problems)) = started.blocking_recv() else { return };
            let dir = self.source.display().to_string();
            let import =
                AutomaticImport { dir: &dir, progress: &progress, problems: &problems, memory: config.memory() };
            let outcome = catch_unwind(AssertUnwindSafe(|| self.import(&config, &import, OwnNode { routes, runtime })));
            problems.end(&IMPORT_INCOMPLETE, |_| true);
            if let Err(e) = outcome.unwrap_or_else(|_| Err(anyhow!("BUG: the import panicked"))) {
                let text = "The import of Prometheus' data has failed, and rules run without the rest.";
                problems.report(
                    Problem::new(&IMPORT_FAILED, text).because(format!("{e:#}")).after(Duration::ZERO),
                    Duration::MAX,
                );
            }
            let ended_ms = Some(SystemClock::new().now_ms());
            progress.send_modify(|progress| (progress.missing_until_ms, progress.ended_ms) = (i64::MIN, ended_ms));
        };
        std::thread::Builder::new().name("import".into()).spawn(work).context("start the import")?;
        Ok(link)
    }

    fn import(mut self, config: &LiveConfig, import: &AutomaticImport<'_>, node: OwnNode) -> anyhow::Result<()> {
        let source = import.dir;
        ensure!(has_prometheus_data(&self.source), "it is no longer in {source}");
        tracing::info!(%source, "importing Prometheus' data, newest first: each rule starts once its range is there");
        let failed = import.run(node)?;
        ensure!(failed == 0, "{failed} of its parts failed");
        self.is_done = true;
        self.write(&config.data_dir).with_context(|| format!("write {RECORD}"))?;
        tracing::info!(%source, "Prometheus' data is imported");
        Ok(())
    }
}

/// Whether a Prometheus holds the directory. One that was killed leaves the file, but no lock.
fn is_locked(tsdb: &Path) -> bool {
    fs::File::open(tsdb.join("lock"))
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(fs::TryLockError::WouldBlock)))
}

/// The number and length of the newest segment of the write-ahead log. They change whenever Prometheus runs.
fn end_of_log(tsdb: &Path) -> Option<(u64, u64)> {
    let files = tsdb.join("wal").read_dir().ok()?.flatten();
    files.filter_map(|file| Some((file.file_name().to_str()?.parse::<u64>().ok()?, file.metadata().ok()?.len()))).max()
}

/// The size of the blocks and head chunks. The write-ahead log mostly repeats the latter.
fn stored_bytes(tsdb: &Path, since_ms: i64) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in tsdb.read_dir()? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(|name| name == "chunks_head" || is_block_name(name))
            && entry.metadata()?.mtime() >= since_ms / 1000
        {
            bytes += bytes_below(&entry.path())?;
        }
    }
    Ok(bytes)
}

fn bytes_below(path: &Path) -> io::Result<u64> {
    let found = path.metadata()?;
    if found.is_dir() { path.read_dir()?.map(|entry| bytes_below(&entry?.path())).sum() } else { Ok(found.len()) }
}

fn check_room(stored_bytes: u64, free_bytes: u64) -> anyhow::Result<()> {
    let needed_bytes = stored_bytes.saturating_mul(COPIES);
    ensure!(
        needed_bytes <= free_bytes,
        "importing Prometheus' data needs {}, but {} are free: enlarge the volume, mount another and name it with \
         --data-dir, or start without the history with --import-prometheus=false",
        units::bytes(needed_bytes),
        units::bytes(free_bytes)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_single_node_imports_and_only_until_it_is_done() {
        let tsdb = tempfile::tempdir().unwrap();
        let config = Config { data_dir: tsdb.path().join("metrolith"), ..Config::default() };
        let open = |config: &Config| Record::open(config, Some(tsdb.path()), &mut Vec::new()).unwrap();
        assert!(open(&config).is_none(), "no data");
        fs::create_dir(tsdb.path().join("chunks_head")).unwrap();
        assert!(open(&Config { import_prometheus: false, ..config.clone() }).is_none());
        assert!(open(&Config { join: "a:1".into(), ..config.clone() }).is_none());
        let first = open(&config).unwrap();
        fs::write(config.data_dir.join("node.json"), "{}").unwrap();
        assert_eq!(open(&config).unwrap().started_ms, first.started_ms);
        Record { is_done: true, ..first }.write(&config.data_dir).unwrap();
        assert!(open(&config).is_none(), "done");
        fs::remove_file(config.data_dir.join(RECORD)).unwrap();
        assert!(open(&config).is_none(), "a node of an earlier release");
    }

    #[test]
    fn the_import_waits_for_prometheus_to_stop_and_is_repeated_if_it_has_run_again() {
        let tsdb = tempfile::tempdir().unwrap();
        let config = Config { data_dir: tsdb.path().join("metrolith"), ..Config::default() };
        let mut warnings: Vec<String> = Vec::new();
        let mut open = || Record::open(&config, Some(tsdb.path()), &mut warnings);
        let (wal, lock) = (tsdb.path().join("wal"), fs::File::create(tsdb.path().join("lock")).unwrap());
        fs::create_dir(&wal).unwrap();
        fs::write(wal.join("00000000"), "a").unwrap();
        lock.lock().unwrap();
        assert!(open().unwrap_err().to_string().contains("still runs"));
        lock.unlock().unwrap();
        Record { is_done: true, ..open().unwrap().unwrap() }.write(&config.data_dir).unwrap();
        fs::write(config.data_dir.join("node.json"), "{}").unwrap();
        assert!(open().unwrap().is_none(), "a restart");
        lock.lock().unwrap();
        fs::write(wal.join("00000001"), "b").unwrap();
        assert!(open().unwrap().is_none(), "beside Prometheus");
        lock.unlock().unwrap();
        Record { is_done: true, ..open().unwrap().unwrap() }.write(&config.data_dir).unwrap();
        fs::remove_dir_all(&wal).unwrap();
        assert!(open().unwrap().is_none(), "its files are deleted");
        assert_eq!(warnings.len(), 1);
    }

    #[test]
    fn the_blocks_must_fit_twice() {
        let tsdb = tempfile::tempdir().unwrap();
        for dir in ["01ARZ3NDEKTSV4RRFFQ69G5FAV/chunks", "snapshots"].map(|dir| tsdb.path().join(dir)) {
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("000001"), [0_u8; 100]).unwrap();
        }
        let bytes = stored_bytes(tsdb.path(), i64::MIN).unwrap();
        assert_eq!([199, 200].map(|free| check_room(bytes, free).is_ok()), [false, true]);
    }
}
