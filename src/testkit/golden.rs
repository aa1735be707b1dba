//! Golden files: bytes written by released versions, whose logs, snapshots and messages must stay readable.
//!
//! *Invariants:* a test never changes an existing file. A changed format gets a new version and a new file beside the
//! old one.

use std::path::PathBuf;

/// Like [`golden`], for several records in one file, each prefixed with its 4-byte length.
pub(crate) fn golden_list(name: &str, current: &[impl AsRef<[u8]>]) -> Vec<bytes::Bytes> {
    let mut framed = Vec::new();
    for record in current.iter().map(AsRef::as_ref) {
        framed.extend_from_slice(&(record.len() as u32).to_le_bytes());
        framed.extend_from_slice(record);
    }
    let (mut stored, mut records) = (bytes::Bytes::from(golden(name, &framed)), Vec::new());
    while !stored.is_empty() {
        let len = stored.split_to(4).iter().rev().fold(0, |len, byte| len << 8 | usize::from(*byte));
        records.push(stored.split_to(len));
    }
    records
}

/// Returns the file `name` in `tests/golden` and asserts that it equals `current`, the output of the current code.
/// `METROLITH_GOLDEN=write` creates a missing file.
pub(crate) fn golden(name: &str, current: &[u8]) -> Vec<u8> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if !path.exists() && std::env::var("METROLITH_GOLDEN").as_deref() == Ok("write") {
        std::fs::write(&path, current).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    }
    let stored =
        std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}; METROLITH_GOLDEN=write creates it", path.display()));
    assert!(stored == current, "the encoding of {name} has changed: the previous release cannot read it");
    stored
}
