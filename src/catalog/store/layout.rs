//! The layout of keys in the bucket.
//!
//! *Invariants:*
//! - All keys of a tenant's table begin with its directory, and no key of another tenant does.
//! - A table stays in the directory where it was created.
//! - A data file's key encodes its resolution, kind, date and block.
//!
//! *Terms:*
//! - *transaction id*: Delta Lake's `txn.appId`, `app` in the code. It names a writer, such as one shard, which numbers
//!   its commits in sequence.
//! - *stored name*: a block's name followed by its version and the hash of its content, as it appears in keys.
//!
//! *Not here:* object contents (`catalog`, `block`).

use std::fmt;

use object_store::path::{Path, PathPart};
use xxhash_rust::xxh3::xxh3_64;

pub use metrolith_model::time::date_of;
use metrolith_model::{BlockName, Epoch, NodeId, ShardId, TenantId};
use metrolith_storage::block::{FileKind, StoredKind, StoredName};

/// The resolution of blocks that hold every sample.
pub const RAW: &str = "raw";
/// The resolution of rollups.
pub const HOURLY: &str = "1h";

/// Prefixes the `kind` of a rollup's file if raw blocks have that kind too. A rollup holds copies of raw samples, so
/// SQL that selects `kind = 'samples'` without a resolution would otherwise count them twice.
const ROLLUP_PREFIX: &str = "rollup_";

/// The value of the partition column `kind` for a file of a block.
pub fn kind_name(resolution: &str, kind: FileKind) -> String {
    stored_kind_name(resolution, kind.into())
}

/// The inverse of [`kind_name`].
pub fn parse_kind(name: &str) -> Option<FileKind> {
    parse_stored_kind(name)?.data()
}

/// Like [`kind_name`], for postings too.
pub fn stored_kind_name(resolution: &str, kind: StoredKind) -> String {
    let has_prefix = resolution == HOURLY && !matches!(kind.data(), Some(FileKind::Hours | FileKind::HourTimelines));
    format!("{}{kind}", if has_prefix { ROLLUP_PREFIX } else { "" })
}

/// The inverse of [`stored_kind_name`].
pub fn parse_stored_kind(name: &str) -> Option<StoredKind> {
    StoredKind::parse(name.strip_prefix(ROLLUP_PREFIX).unwrap_or(name))
}

/// Directory of all tables.
pub const TABLES: &str = "tables";
/// Directory of a table's log.
pub const LOG: &str = "_delta_log";
/// Directory that [`super::bucket::Bucket::probe`] writes to.
pub const PROBE: &str = "_metrolith/probe";
/// Directory of bucket-wide metadata.
pub const METADATA_DIR: &str = "_metrolith";
/// Key of the object that is written to read the bucket's clock.
pub const CLOCK: &str = "_metrolith/clock";
/// Key of the object that makes a new cluster a drill.
pub(crate) const DRILL: &str = "_metrolith/drill";
/// Precedes a cluster's id in the owner marker of its backup.
pub(crate) const BACKUP_OF: &str = "backup-of-";

/// Key of the object that tells which backup the bucket was restored from.
pub const GENERATION: &str = "_metrolith/generation";
/// Directory with an object for each cluster that has owned a restored bucket.
pub(crate) const GENERATION_OWNERS: &str = "_metrolith/owners";
/// Key of the object with the times of the latest backups.
pub const BACKUP_TIMES: &str = "_metrolith/backup-times";

/// Precedes a copy's id in the owner marker while a backup is being copied.
pub(crate) const RESTORING: &str = "restoring-";

/// Key of the object that holds the owning cluster's id.
pub const OWNER: &str = "_metrolith/cluster";

/// Directory of all tables.
pub fn tables() -> Path {
    Path::from(TABLES)
}

/// How a table's directory name encodes `*`, the only character of tenant names that is unsafe in a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum DirEncoding {
    /// `*` as `%2A`, as in the first release. Tools that treat paths as URLs cannot find such a directory.
    Percent,
    /// `*` as `@`, which cannot occur in tenant names.
    At,
}

impl DirEncoding {
    /// Returns the encoding that a table's Delta id records: a version 8 UUID means `At`, any other id means `Percent`.
    pub fn of_table(id: &str) -> Self {
        match uuid::Uuid::try_parse(id).map(|id| id.get_version_num()) {
            Ok(8) => Self::At,
            _ => Self::Percent,
        }
    }

    /// Builds a Delta table id from `bytes`. Its UUID version records this encoding.
    pub fn table_id(self, bytes: [u8; 16]) -> String {
        let id = match self {
            Self::Percent => uuid::Builder::from_random_bytes(bytes),
            Self::At => uuid::Builder::from_custom_bytes(bytes),
        };
        id.into_uuid().to_string()
    }
}

/// The directory of a tenant's table.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TableDir {
    tenant: TenantId,
    encoding: DirEncoding,
}

impl TableDir {
    /// The encoding matters only if the tenant name contains `*`; otherwise it is normalised to `At`.
    pub fn new(tenant: &TenantId, encoding: DirEncoding) -> Self {
        let encoding = if needs_encoding(tenant) { encoding } else { DirEncoding::At };
        Self { tenant: tenant.clone(), encoding }
    }

    /// Parses an immediate subdirectory of [`tables`]. Returns `None` if it is not a tenant's table.
    pub fn parse(directory: &Path) -> Option<Self> {
        let name = directory.filename()?;
        let (name, encoding) = match name.contains('@') {
            true => (name.replace('@', "*").into(), DirEncoding::At),
            false => (percent_encoding::percent_decode_str(name).decode_utf8().ok()?, DirEncoding::Percent),
        };
        let dir = Self::new(&TenantId::new(&name).ok()?, encoding);
        (table(&dir) == *directory).then_some(dir)
    }

    pub fn tenant(&self) -> &TenantId {
        &self.tenant
    }

    pub fn encoding(&self) -> DirEncoding {
        self.encoding
    }
}

impl fmt::Display for TableDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        table(self).fmt(f)
    }
}

/// Whether the directory name of `tenant`'s table depends on the [`DirEncoding`].
pub fn needs_encoding(tenant: &TenantId) -> bool {
    tenant.as_str().contains('*')
}

/// Directory of a table.
pub fn table(dir: &TableDir) -> Path {
    let name = dir.tenant.as_str();
    let name = if dir.encoding == DirEncoding::At { name.replace('*', "@") } else { name.to_owned() };
    // `PathPart` escapes separators, so a name cannot lead into another tenant's table.
    Path::from_iter([PathPart::from(TABLES), PathPart::from(name)])
}

/// Directory of the register of tables.
pub(crate) fn register() -> Path {
    Path::from_iter([METADATA_DIR, TABLES])
}

/// Key of the object that registers a table.
pub fn register_entry(dir: &TableDir) -> Path {
    std::iter::once(PathPart::from(METADATA_DIR)).chain(table(dir).parts()).collect()
}

/// The inverse of [`register_entry`].
pub(crate) fn parse_register_entry(key: &Path) -> Option<TableDir> {
    TableDir::parse(&key.parts().skip(1).collect::<Path>())
}

/// Directory of a table's log.
pub fn log(dir: &TableDir) -> Path {
    table(dir).join(LOG)
}

/// Directory of the unflushed samples that deletes have removed. Delta tools skip a name with a leading underscore.
pub(crate) fn trash(dir: &TableDir) -> Path {
    table(dir).join("_deleted")
}

/// Directory of the bags of the delete with this version.
pub fn bags(dir: &TableDir, delete: u64) -> Path {
    trash(dir).join(format!("{delete:08}"))
}

/// Key of a bag from the shard with this Raft group.
pub fn bag(dir: &TableDir, delete: u64, group: u64, content: &[u8]) -> Path {
    bags(dir, delete).join(format!("{group}-{:016x}", xxh3_64(content)))
}

/// The Raft group in the key of a bag.
pub fn group_of_bag(key: &Path) -> Option<u64> {
    key.filename()?.split_once('-')?.0.parse().ok()
}

pub fn is_key_of_bag(key: &Path, content: &[u8]) -> bool {
    key.filename().is_some_and(|name| name.ends_with(&format!("-{:016x}", xxh3_64(content))))
}

/// Key of the log entry for `version`.
pub fn log_entry(dir: &TableDir, version: u64) -> Path {
    log(dir).join(format!("{version:020}.json"))
}

/// Key of the checkpoint for `version`.
pub fn checkpoint(dir: &TableDir, version: u64) -> Path {
    log(dir).join(format!("{version:020}.checkpoint.parquet"))
}

/// Key of the hint that points to the newest checkpoint.
pub fn last_checkpoint(dir: &TableDir) -> Path {
    log(dir).join("_last_checkpoint")
}

/// A file of a table's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFile {
    /// The entry of this version.
    Entry(u64),
    /// The checkpoint of this version.
    Checkpoint(u64),
}

/// Parses a file name in a log directory. Returns `None` unless it is an entry or a single-file checkpoint.
pub fn parse_log_name(name: &str) -> Option<LogFile> {
    let (digits, rest) = name.split_at_checked(20)?;
    if !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let version = digits.parse().ok()?;
    match rest {
        ".json" => Some(LogFile::Entry(version)),
        ".checkpoint.parquet" => Some(LogFile::Checkpoint(version)),
        _ => None,
    }
}

/// A data file's location relative to its table: the `path` of a Delta `add` action.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DataFile {
    /// [`RAW`] or [`HOURLY`].
    pub resolution: String,
    /// See [`kind_name`].
    pub kind: String,
    /// UTC date of the block's window, `YYYY-MM-DD`.
    pub date: String,
    pub block: BlockName,
}

impl DataFile {
    /// `window_start` is the start of the block's window in Unix milliseconds, and determines the date.
    pub fn new(resolution: &str, kind: &str, window_start: i64, block: BlockName) -> Self {
        Self { resolution: resolution.into(), kind: kind.into(), date: date_of(window_start), block }
    }

    /// The path relative to the table.
    pub fn relative(&self) -> String {
        let Self { resolution, kind, date, block } = self;
        format!("resolution={resolution}/kind={kind}/date={date}/{block}.parquet")
    }

    /// The key in the bucket.
    pub fn key(&self, dir: &TableDir) -> Path {
        table_file(dir, &self.relative())
    }

    /// Parses a path relative to the table. Returns `None` if it does not follow this layout.
    pub fn parse(relative: &str) -> Option<Self> {
        let mut parts = relative.split('/');
        let mut value = |name: &str| parts.next()?.strip_prefix(name)?.strip_prefix('=').map(str::to_owned);
        let (resolution, kind, date) = (value("resolution")?, value("kind")?, value("date")?);
        let block = parts.next()?.strip_suffix(".parquet")?;
        if parts.next().is_some() || [&*resolution, &*kind, &*date, block].iter().any(|part| part.is_empty()) {
            return None;
        }
        Some(Self { resolution, kind, date, block: BlockName(block.into()) })
    }
}

/// Converts a path relative to the table into a bucket key.
pub fn table_file(dir: &TableDir, relative: &str) -> Path {
    relative.split('/').fold(table(dir), |path, part| path.join(part))
}

/// Converts a bucket key into a path relative to the table. Returns `None` for keys outside the table.
pub fn relative_to_table(dir: &TableDir, key: &Path) -> Option<String> {
    let parts: Vec<_> = key.prefix_match(&table(dir))?.collect();
    Some(parts.iter().map(AsRef::as_ref).collect::<Vec<&str>>().join("/"))
}

/// The flush that wrote a block, parsed from the block's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FlushId {
    /// Epoch of the shard map the shard belonged to.
    pub epoch: Epoch,
    pub shard: ShardId,
    /// Start of the window, in Unix milliseconds.
    pub window_start: i64,
    /// Sequence number of the flush within the shard.
    pub sequence: u64,
}

impl FlushId {
    /// Parses the stored name of a [`BlockName::of_flush`]; `None` for other blocks.
    pub fn parse(block: &BlockName) -> Option<Self> {
        let (epoch, rest) = without_hash(block)?.split_once('-')?;
        let (shard, rest) = rest.split_once('-')?;
        let (window, sequence) = rest.rsplit_once('-')?;
        Some(Self {
            epoch: Epoch(epoch.parse().ok()?),
            shard: ShardId(shard.parse().ok()?),
            window_start: window.parse().ok()?,
            sequence: sequence.parse().ok()?,
        })
    }

    /// The transaction id of the shard's flushes in the catalog.
    pub fn app(&self) -> String {
        flush_app_id(self.epoch, self.shard)
    }
}

/// Strips the version and the hash from a stored name.
fn without_hash(block: &BlockName) -> Option<&str> {
    Some(StoredName::parse(block)?.name)
}

/// The transaction id under which compactions of a tenant's table are committed.
pub fn compaction_app_id(tenant: &TenantId) -> String {
    format!("compact-{tenant}")
}

/// The transaction id under which deletes of a tenant are committed. The sequence number is the delete's version.
pub fn delete_app_id(tenant: &TenantId) -> String {
    format!("{DELETE_APP_PREFIX}{tenant}")
}

/// The transaction id of the commits that undo others. The sequence number is their version.
pub fn restore_app_id(tenant: &TenantId) -> String {
    format!("restore-{tenant}")
}

/// The transaction id of the commit that ends the undo of a delete. It tells of the undo without a read of the log.
pub fn undone_app_id(tenant: &TenantId, delete: u64) -> String {
    format!("{}/{delete}", restore_app_id(tenant))
}

/// The transaction id of the commits that give up lost files. The sequence number is their version.
pub fn loss_app_id(tenant: &TenantId) -> String {
    format!("{LOSS_APP_PREFIX}{tenant}")
}

pub(crate) const LOSS_APP_PREFIX: &str = "loss-";

/// Prefix of the transaction ids of deletes.
pub const DELETE_APP_PREFIX: &str = "delete-";

/// Prefix of the transaction ids of imports.
pub const IMPORT_APP_PREFIX: &str = "import-";

/// The transaction id under which the import `id` (one TSDB block or file) is committed to a tenant's table.
pub fn import_app_id(tenant: &TenantId, id: &str) -> String {
    format!("{IMPORT_APP_PREFIX}{id}-{tenant}")
}

/// The commit that adds a block to the table, parsed from the block's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockOrigin {
    /// The Delta transaction id (`txn.appId`).
    pub app: String,
    /// Sequence number of the commit under that id.
    pub sequence: u64,
    /// Epoch of the shard, for a flush.
    pub epoch: Option<Epoch>,
}

impl BlockOrigin {
    /// Parses a stored name; `None` if no constructor of [`BlockName`] made it.
    pub fn parse(tenant: &TenantId, block: &BlockName) -> Option<Self> {
        let name = without_hash(block)?;
        if let Some(compaction) = name.strip_prefix("compact-") {
            // Parse from the end, because times before 1970 have a minus sign.
            let mut parts = compaction.rsplit('-');
            let (part, sequence) = (parts.next()?, parts.next()?);
            part.parse::<u32>().ok()?;
            return Some(Self { app: compaction_app_id(tenant), sequence: sequence.parse().ok()?, epoch: None });
        }
        if let Some(version) = name.strip_prefix("delete-").and_then(|rest| rest.split('-').next()) {
            return Some(Self { app: delete_app_id(tenant), sequence: version.parse().ok()?, epoch: None });
        }
        if let Some(import) = name.strip_prefix("import-") {
            let mut parts = import.split('-');
            let (id, sequence) = (parts.next()?, parts.next()?);
            return Some(Self { app: import_app_id(tenant, id), sequence: sequence.parse().ok()?, epoch: None });
        }
        if let Some(history) = name.strip_prefix("history-") {
            let (node, (_, sequence)) = (history.split('-').next()?, history.rsplit_once('-')?);
            let app = history_app_id(NodeId(node.parse().ok()?));
            return Some(Self { app, sequence: sequence.parse().ok()?, epoch: None });
        }
        let flush = FlushId::parse(block)?;
        Some(Self { app: flush.app(), sequence: flush.sequence, epoch: Some(flush.epoch) })
    }
}

/// The transaction id under which a node commits history: `history-<node>`.
pub fn history_app_id(node: NodeId) -> String {
    format!("history-{node}")
}

/// The transaction id under which a shard commits its flushes: `shard-<epoch>-<n>`.
pub fn flush_app_id(epoch: Epoch, shard: ShardId) -> String {
    format!("shard-{epoch}-{shard}")
}

/// Parses the epoch and shard from a transaction id built by [`flush_app_id`].
pub fn parse_flush_app_id(app: &str) -> Option<(Epoch, ShardId)> {
    let (epoch, shard) = app.strip_prefix("shard-")?.split_once('-')?;
    Some((Epoch(epoch.parse().ok()?), ShardId(shard.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn dir() -> impl Strategy<Value = TableDir> {
        let tenant = "[A-Za-z0-9!_.*'()-]{1,12}".prop_filter_map("reserved", |name| TenantId::new(&name).ok());
        (tenant, prop_oneof![Just(DirEncoding::Percent), Just(DirEncoding::At)])
            .prop_map(|(t, encoding)| TableDir::new(&t, encoding))
    }

    proptest! {
        #[test]
        fn tables_never_share_a_prefix(a in dir(), b in dir(), version in any::<u64>()) {
            prop_assume!(a != b);
            prop_assert_eq!(TableDir::parse(&table(&a)), Some(a.clone()));
            for key in [log_entry(&b, version), checkpoint(&b, version), last_checkpoint(&b),
                        DataFile::new("raw", "samples", 0, BlockName("x".into())).key(&b)] {
                prop_assert!(!key.prefix_matches(&table(&a)), "{key} is inside {a}");
                let prefix = format!("{}/", table(&a));
                prop_assert!(!key.as_ref().starts_with(&prefix));
                prop_assert!(key.prefix_matches(&table(&b)));
            }
        }

        #[test]
        fn data_file_and_flush_names_round_trip(
            dir in dir(), epoch in any::<u64>(), shard in any::<u32>(), window in any::<i64>(), sequence in any::<u64>(),
        ) {
            let block = BlockName::of_flush(Epoch(epoch), ShardId(shard), window, sequence).stored(sequence);
            let file = DataFile::new("raw", "samples", window, block.clone());
            let relative = relative_to_table(&dir, &file.key(&dir)).unwrap();
            prop_assert_eq!(DataFile::parse(&relative), Some(file));
            let flush = FlushId::parse(&block).unwrap();
            prop_assert_eq!((flush.epoch, flush.shard, flush.window_start, flush.sequence), (Epoch(epoch), ShardId(shard), window, sequence));
            prop_assert_eq!(parse_flush_app_id(&flush.app()), Some((Epoch(epoch), ShardId(shard))));
        }

        #[test]
        fn block_origin_is_parsed_from_the_block_name(
            dir in dir(), node in any::<u64>(), start in any::<i64>(), sequence in any::<u64>(),
        ) {
            let origin = |block: BlockName| BlockOrigin::parse(dir.tenant(), &block.stored(7));
            let expected = |app: String| Some(BlockOrigin { app, sequence, epoch: None });
            prop_assert_eq!(origin(BlockName::of_history(NodeId(node), sequence, start)), expected(history_app_id(NodeId(node))));
            prop_assert_eq!(origin(BlockName::of_compaction(start, sequence, 3)), expected(compaction_app_id(dir.tenant())));
        }
    }

    #[test]
    fn names_of_version_2_are_pinned() {
        use metrolith_storage::block::Version;
        let name = BlockName::of_flush(Epoch(1), ShardId(7), -5, 12);
        let [old, new] = [Version::V1, Version::V2].map(|version| version.stored_name(&name, 0xabc));
        assert_eq!(new.to_string(), "1-007--5-00000012-v2-0000000000000abc");
        assert_eq!([&old, &new].map(Version::of_stored), [Version::V1, Version::V2]);
        assert_eq!(FlushId::parse(&new).unwrap(), FlushId::parse(&old).unwrap());
        for (resolution, kind) in [(RAW, "postings"), (HOURLY, "rollup_postings")] {
            assert_eq!(stored_kind_name(resolution, StoredKind::Postings), kind);
            assert_eq!((parse_stored_kind(kind), parse_kind(kind)), (Some(StoredKind::Postings), None));
        }
    }

    #[test]
    fn keys_are_pinned() {
        let dir = TableDir::new(&TenantId::new("team-1").unwrap(), DirEncoding::Percent);
        let block = BlockName::of_flush(Epoch(1), ShardId(7), 1_700_006_400_000, 12).stored(0xabc);
        let file = DataFile::new("raw", "samples", 1_700_006_400_000, block);
        assert_eq!(
            file.key(&dir).as_ref(),
            "tables/team-1/resolution=raw/kind=samples/date=2023-11-15/1-007-1700006400000-00000012-0000000000000abc.parquet"
        );
        assert_eq!(log_entry(&dir, 7).as_ref(), "tables/team-1/_delta_log/00000000000000000007.json");
        let star = TenantId::new("team*").unwrap();
        let encoded = |encoding| TableDir::new(&star, encoding).to_string();
        assert_eq!([encoded(DirEncoding::Percent), encoded(DirEncoding::At)], ["tables/team%2A", "tables/team@"]);
        for encoding in [DirEncoding::Percent, DirEncoding::At] {
            assert_eq!(DirEncoding::of_table(&encoding.table_id([0xff; 16])), encoding);
        }
        assert_eq!(parse_log_name("00000000000000000007.json"), Some(LogFile::Entry(7)));
        assert_eq!(parse_log_name("00000000000000000050.checkpoint.parquet"), Some(LogFile::Checkpoint(50)));
        for foreign in ["_last_checkpoint", "7.json", "0000000000000000000x.json", "00000000000000000007.crc", "ä"] {
            assert_eq!(parse_log_name(foreign), None, "{foreign}");
        }
    }
}
