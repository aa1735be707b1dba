//! The checksum of a log entry. Without it, an entry that lacks its last lines or has a changed digit is still valid JSON.
//!
//! *Invariants:* the checksum is a field of `commitInfo`, and covers the lines after it, whatever their line breaks.
//!
//! *Not here:* the checksum of a checkpoint (`checksum`).

use bytes::Bytes;
use serde_json::Value;
use xxhash_rust::xxh3::Xxh3;

/// The first table schema whose commits have the checksum.
const FIRST_SCHEMA: u32 = 4;
const FIELD: &str = "metrolith.checksum";

/// Adds the checksum to the rendered lines of a commit, if its schema has one.
pub(crate) fn seal(lines: Bytes, schema_version: u32) -> Bytes {
    let text = String::from_utf8_lossy(&lines);
    // `commitInfo` comes first, and JSON has no line break inside a string.
    match text.split_once("}}\n").filter(|_| schema_version >= FIRST_SCHEMA) {
        Some((info, rest)) => format!("{info},\"{FIELD}\":\"{}\"}}}}\n{rest}", compute(rest.lines())).into(),
        None => lines.clone(),
    }
}

/// Checks the lines that follow a `commitInfo`. One without a checksum passes.
pub(super) fn verify<'a>(commit_info: &Value, rest: impl Iterator<Item = &'a str>) -> Result<(), String> {
    if commit_info.get(FIELD).is_some_and(|stored| *stored != compute(rest)) {
        return Err("checksum mismatch: the entry was cut off or changed".to_owned());
    }
    Ok(())
}

fn compute<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    let mut hasher = Xxh3::new();
    lines.for_each(|line| hasher.update(line.trim().as_bytes()));
    format!("xxh3:{:016x}", hasher.digest())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::actions::{commit_lines, parse_lines};
    use crate::store::catalog::tests::files_of_flush;

    #[test]
    fn an_entry_that_is_cut_between_lines_or_changed_is_rejected() {
        let plain = commit_lines("shard-1-3", 7, 1000, &files_of_flush(7), &[]);
        assert_eq!(seal(plain.clone(), FIRST_SCHEMA - 1), plain);
        let sealed = String::from_utf8(seal(plain, FIRST_SCHEMA).to_vec()).unwrap();
        let is_valid = |text: &str| parse_lines(text.as_bytes()).is_ok();
        assert!(is_valid(&sealed) && is_valid(&sealed.replace('\n', "\r\n")));
        assert!(sealed.trim_end().match_indices('\n').all(|(end, _)| !is_valid(&sealed[..=end])));
        assert!(!is_valid(&sealed.replace("maxTs\":\"1", "maxTs\":\"0")));
    }
}
