//! The checksum of a checkpoint file, stored in the key-value metadata of its Parquet footer.
//!
//! *Invariants:* the checksum covers every byte of the file, with its own digits read as zeros. It is seeded with
//! the table version, so a checkpoint stored under another version's name fails verification.
//!
//! *Not here:* the content of a checkpoint (`checkpoint`).

use memchr::memmem;
use parquet::file::metadata::{FileMetaData, KeyValue};
use xxhash_rust::xxh3::Xxh3;

const KEY: &str = "metrolith.checksum";
/// Stands in for the checksum while the file is written or hashed.
const PLACEHOLDER: &str = "xxh3:0000000000000000";

/// The footer entry that [`fill`] completes.
pub(super) fn placeholder() -> KeyValue {
    KeyValue::new(KEY.to_owned(), PLACEHOLDER.to_owned())
}

/// Replaces the placeholder in a finished file with the file's checksum.
pub(super) fn fill(file: &mut [u8], version: u64) -> Result<(), String> {
    let start = memmem::rfind(file, PLACEHOLDER.as_bytes()).ok_or("the footer has no checksum placeholder")?;
    let end = start + PLACEHOLDER.len();
    let checksum = compute(version, &file[..start], &file[end..]);
    file[start..end].copy_from_slice(checksum.as_bytes());
    Ok(())
}

/// Verifies a file against the checksum in its footer. Returns `false` if there is none, as in the files of other
/// tools and earlier releases.
pub(super) fn verify(file: &[u8], footer: &FileMetaData, version: u64) -> Result<bool, String> {
    let Some(entry) = footer.key_value_metadata().into_iter().flatten().find(|entry| entry.key == KEY) else {
        return Ok(false);
    };
    let stored = entry.value.as_deref().unwrap_or_default();
    let computed = memmem::rfind(file, stored.as_bytes())
        .map(|start| compute(version, &file[..start], &file[start + stored.len()..]));
    if computed.as_deref() == Some(stored) { Ok(true) } else { Err("checksum mismatch".to_owned()) }
}

fn compute(version: u64, before: &[u8], after: &[u8]) -> String {
    let mut hasher = Xxh3::with_seed(version);
    for part in [before, PLACEHOLDER.as_bytes(), after] {
        hasher.update(part);
    }
    format!("xxh3:{:016x}", hasher.digest())
}
