//! Persists the horizons of all tables in one local file, for use after a restart. See `format.md` for the format.
//!
//! *Invariants:*
//! - Each line is self-contained and used only if intact. Lost or corrupt lines do not invalidate the others, and
//!   missing horizons are read from the bucket.
//! - A file that belongs to another cluster or bucket is ignored.
//! - Changes are appended. The file is rewritten only when most of it is outdated, and by the first save after a start
//!   or a write error.
//!
//! *Not here:* computing horizons (`horizon`).

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::horizon::Horizon;
use metrolith_env::{Disk, DiskFile, StateFile};
use metrolith_model::TenantId;

/// The start of the file, including the format version.
const HEADER: &str = "metrolith horizons 1";
/// Maximum file size to read; enough for a million tenants.
const MAX_BYTES: u64 = 1 << 30;
/// The file is rewritten when it would have more than `2 * tables + OUTDATED_ALLOWANCE` lines.
const OUTDATED_ALLOWANCE: usize = 10_000;

pub struct HorizonFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    /// The cluster id and bucket URL, as written in the header.
    owner: String,
    /// `None` initially and after a write error, so that the next save rewrites the file.
    file: Option<Arc<dyn DiskFile>>,
    bytes: u64,
    lines: usize,
}

impl HorizonFile {
    /// Opens the horizon file in `dir` and returns the horizons saved for `cluster` and the bucket at `url`. The file
    /// need not exist.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, cluster: &str, url: &str) -> (Self, HashMap<TenantId, Horizon>) {
        let (path, owner) = (dir.join("horizons"), format!("{cluster} {url}"));
        let saved = match read(&*disk, &path) {
            Ok(text) => decode(&text, &owner),
            Err(e) if e.kind() == io::ErrorKind::NotFound => HashMap::new(),
            Err(e) => {
                tracing::warn!(path = %path.display(), error = %e, "cannot read saved horizons, using the bucket");
                HashMap::new()
            }
        };
        // The first save rewrites the file, which drops corrupt and outdated lines.
        (Self { disk, path, owner, file: None, bytes: 0, lines: 0 }, saved)
    }

    /// Appends `changed`. Rewrites the file from `all` instead if it is not open or has too many outdated lines.
    pub fn save(
        &mut self,
        changed: &BTreeMap<TenantId, Horizon>,
        all: impl FnOnce() -> BTreeMap<TenantId, Horizon>,
    ) -> io::Result<()> {
        let Some(file) = self.file.take() else { return self.rewrite(&all()) };
        if self.lines + changed.len() > OUTDATED_ALLOWANCE {
            let all = all();
            if self.lines + changed.len() > OUTDATED_ALLOWANCE + 2 * all.len() {
                return self.rewrite(&all);
            }
        }
        let lines = encode(changed);
        file.write_at(self.bytes, lines.as_bytes())?;
        // No fsync: it would compete with the write-ahead log, and horizons lost in a power failure are read from the
        // bucket.
        (self.bytes, self.lines, self.file) = (self.bytes + lines.len() as u64, self.lines + changed.len(), Some(file));
        Ok(())
    }

    /// Atomically replaces the file with a new one that has one line per table.
    fn rewrite(&mut self, all: &BTreeMap<TenantId, Horizon>) -> io::Result<()> {
        let text = format!("{HEADER} {}\n{}", self.owner, encode(all)).into_bytes();
        StateFile::bytes(self.path.clone()).on(&self.disk).write(&text)?;
        let file = self.disk.open(&self.path)?;
        (self.bytes, self.lines, self.file) = (text.len() as u64, all.len(), Some(file));
        Ok(())
    }
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<String> {
    let file = disk.open(path)?;
    let bytes = file.len()?;
    if bytes > MAX_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("file is too large: {bytes} bytes")));
    }
    let mut all = vec![0; bytes as usize];
    file.read_exact_at(0, &mut all)?;
    // The per-line checksums detect corruption.
    Ok(String::from_utf8_lossy(&all).into_owned())
}

/// Writes one line per table: checksum, table version, `history`, newest timestamp and tenant. `history` is the last
/// version that added or deleted samples other than by a flush.
fn encode(horizons: &BTreeMap<TenantId, Horizon>) -> String {
    let mut out = String::with_capacity(horizons.len() * 64);
    for (tenant, Horizon { version, history, newest_ms }) in horizons {
        let history = history.map_or_else(|| "-".to_owned(), |version| version.to_string());
        let line = format!("{version} {history} {newest_ms} {tenant}");
        // Writing to a `String` cannot fail.
        let _ = writeln!(out, "{:08x} {line}", crc32fast::hash(line.as_bytes()));
    }
    out
}

fn decode(text: &str, owner: &str) -> HashMap<TenantId, Horizon> {
    let mut lines = text.split_inclusive('\n');
    let header = lines.next().and_then(|line| line.strip_prefix(HEADER));
    if header.is_none_or(|rest| rest.trim() != owner) {
        return HashMap::new();
    }
    // The last line for a table is the newest and overrides earlier ones.
    lines.filter_map(|line| decode_line(line.strip_suffix('\n')?)).collect()
}

fn decode_line(line: &str) -> Option<(TenantId, Horizon)> {
    let (checksum, line) = line.split_once(' ')?;
    if u32::from_str_radix(checksum, 16).ok()? != crc32fast::hash(line.as_bytes()) {
        return None;
    }
    let mut fields = line.splitn(4, ' ');
    let version = fields.next()?.parse().ok()?;
    let history = match fields.next()? {
        "-" => None,
        version => Some(version.parse().ok()?),
    };
    let newest_ms = fields.next()?.parse().ok()?;
    Some((TenantId::new(fields.next()?).ok()?, Horizon { version, history, newest_ms }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_env::SimDisk;
    use metrolith_fixtures::golden::golden;

    const DIR: &str = "/data";

    fn tenant(name: &str) -> TenantId {
        TenantId::new(name).unwrap()
    }

    fn horizons(version: u64) -> BTreeMap<TenantId, Horizon> {
        let horizon = |history, newest_ms| Horizon { version, history, newest_ms };
        BTreeMap::from([
            (tenant("anonymous"), horizon(None, 1_700_006_400_000)),
            (tenant("team-1"), horizon(Some(3), i64::MAX)),
            (tenant("(a)'*!"), horizon(Some(0), i64::MIN)),
        ])
    }

    fn open(disk: &Arc<SimDisk>, cluster: &str) -> (HorizonFile, BTreeMap<TenantId, Horizon>) {
        let (file, saved) = HorizonFile::open(Arc::clone(disk) as _, Path::new(DIR), cluster, "s3://metrics/a b");
        (file, saved.into_iter().collect())
    }

    fn disk() -> Arc<SimDisk> {
        let disk = Arc::new(SimDisk::new(1));
        disk.create_dir(Path::new(DIR)).unwrap();
        disk
    }

    fn bytes(disk: &SimDisk) -> Vec<u8> {
        read(disk, &Path::new(DIR).join("horizons")).unwrap().into_bytes()
    }

    #[test]
    fn reads_a_file_from_the_previous_release() {
        let disk = disk();
        open(&disk, "c1").0.save(&BTreeMap::new(), || horizons(7)).unwrap();
        let stored = golden("horizons_1.txt", &bytes(&disk));
        let stored = String::from_utf8(stored).unwrap();
        assert_eq!(decode(&stored, "c1 s3://metrics/a b").into_iter().collect::<BTreeMap<_, _>>(), horizons(7));
    }

    #[test]
    fn changes_are_appended_and_survive_a_restart() {
        let disk = disk();
        let (mut file, saved) = open(&disk, "c1");
        assert!(saved.is_empty());
        file.save(&BTreeMap::new(), || horizons(7)).unwrap();
        let before = bytes(&disk);
        let mut changed = horizons(8);
        changed.pop_first();
        file.save(&changed, || panic!("a change must not rewrite the file")).unwrap();
        assert!(bytes(&disk).starts_with(&before));
        let mut expected = horizons(7);
        expected.extend(changed);
        assert_eq!(open(&disk, "c1").1, expected);
        assert_eq!(open(&disk, "c2").1, BTreeMap::new(), "another cluster's file is ignored");
    }

    #[test]
    fn only_corrupt_lines_are_skipped() {
        let disk = disk();
        open(&disk, "c1").0.save(&BTreeMap::new(), || horizons(7)).unwrap();
        let intact = bytes(&disk);
        let header = intact.iter().position(|byte| *byte == b'\n').unwrap();
        for at in 0..intact.len() {
            let file = disk.open(&Path::new(DIR).join("horizons")).unwrap();
            file.write_at(at as u64, &[intact[at] ^ 0x15]).unwrap();
            let found = open(&disk, "c1").1;
            assert!(found.iter().all(|(tenant, horizon)| horizons(7).get(tenant) == Some(horizon)), "byte {at}");
            // A corrupt newline also invalidates the next line.
            let min_intact = if at <= header { 0 } else { 1 };
            assert!((min_intact..3).contains(&found.len()), "byte {at}: {found:?}");
            file.write_at(at as u64, &intact[at..=at]).unwrap();
        }
        // Truncate the file, as a power failure would.
        let file = disk.create(&Path::new(DIR).join("horizons")).unwrap();
        file.write_at(0, &intact[..intact.len() - 1]).unwrap();
        assert_eq!(open(&disk, "c1").1.len(), 2);
    }

    #[test]
    fn rewrites_limit_the_number_of_outdated_lines() {
        let disk = disk();
        let (mut file, _) = open(&disk, "c1");
        let mut max_lines = 0;
        for version in 0..2 * OUTDATED_ALLOWANCE as u64 {
            file.save(&horizons(version), || horizons(version)).unwrap();
            max_lines = max_lines.max(file.lines);
        }
        assert!(max_lines <= OUTDATED_ALLOWANCE + 6 && file.lines < max_lines, "{max_lines} {}", file.lines);
        assert_eq!(open(&disk, "c1").1, horizons(2 * OUTDATED_ALLOWANCE as u64 - 1));
    }
}
