//! The `tombstones` file of a TSDB block: `magic u32 | version u8 | { series reference, min, max } | CRC`.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::Path;

use super::file::{Fields, damaged, strip_crc};
use super::ranges::RangeSet;
use crate::Error;
use metrolith_model::TimeRange;

/// The magic number and version 1.
const HEADER: [u8; 5] = [0x01, 0x30, 0xba, 0x30, 1];

/// The deleted times, by series reference.
#[derive(Debug, Default)]
pub(super) struct Tombstones(HashMap<u64, RangeSet>);

impl Tombstones {
    /// A missing file means no tombstones. A damaged one is an error, or deleted samples would come back.
    pub(super) fn read(path: &Path) -> Result<Self, Error> {
        let bytes = match std::fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(Error::io(format!("read {}", path.display()), error)),
        };
        let invalid = |reason| damaged(path.display(), reason);
        let body = bytes.strip_prefix(&HEADER).ok_or_else(|| invalid("not a tombstone file of version 1"))?;
        let content = strip_crc(body).ok_or_else(|| invalid("the tombstones have a wrong CRC"))?;
        Self::parse(content).ok_or_else(|| invalid("a tombstone is malformed"))
    }

    /// Parses the bytes between header and CRC.
    pub(super) fn parse(content: &[u8]) -> Option<Self> {
        let (mut fields, mut deleted) = (Fields(content), HashMap::<u64, Vec<TimeRange>>::new());
        while !fields.0.is_empty() {
            let reference = fields.uvarint()?;
            deleted.entry(reference).or_default().push(TimeRange::new(fields.varint()?, fields.varint()?));
        }
        Some(Self(deleted.into_iter().map(|(reference, ranges)| (reference, RangeSet::new(ranges))).collect()))
    }

    pub(super) fn deleted(&self, reference: u32) -> &RangeSet {
        self.0.get(&u64::from(reference)).unwrap_or(RangeSet::EMPTY)
    }
}
