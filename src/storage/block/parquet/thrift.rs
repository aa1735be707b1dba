//! Validates sizes in Thrift's compact encoding before the `parquet` crate uses them.
//!
//! *Invariants:* input that passes [`check`] or [`check_footer`] declares no list or string longer than the input
//! itself, and nests no deeper than [`MAX_DEPTH`]. The checks never allocate.
//!
//! *Not here:* interpreting fields, except those of a page header.
//!
//! The `parquet` crate allocates the declared size of an offset index or of page statistics before reading them. A few
//! forged bytes can request many GiB, and a failed allocation aborts the process.

use std::ops::Range;

use metrolith_model::codec::{take_varint, unzigzag};

/// Deepest nesting of structs and lists.
const MAX_DEPTH: u32 = 16;

/// Maximum number of schema elements with children; the `parquet` crate builds the schema tree recursively.
const MAX_SCHEMA_GROUPS: usize = 64;

/// Field types, which are the types of list elements too.
mod kind {
    pub(super) const TRUE: u8 = 1;
    pub(super) const FALSE: u8 = 2;
    pub(super) const BYTE: u8 = 3;
    pub(super) const I16: u8 = 4;
    pub(super) const I32: u8 = 5;
    pub(super) const I64: u8 = 6;
    pub(super) const DOUBLE: u8 = 7;
    pub(super) const BINARY: u8 = 8;
    pub(super) const LIST: u8 = 9;
    pub(super) const STRUCT: u8 = 12;
}

/// The sizes declared in a page header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct PageHeader {
    /// Length of the header in bytes.
    pub(crate) len: usize,
    /// Bytes of the page, uncompressed.
    pub(crate) uncompressed: u64,
    /// Bytes of the page in the file.
    pub(crate) compressed: u64,
    /// Number of values, including nulls.
    pub(crate) values: u64,
    /// Whether this is a dictionary page, in which case `values` counts dictionary entries.
    pub(crate) is_dictionary: bool,
    /// For a version 1 data page, the encodings of its values, definition levels and repetition levels.
    pub(crate) encodings: Option<[u64; 3]>,
}

impl PageHeader {
    /// Parses the header at the start of `bytes`; returns `None` if it is invalid.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut out = Self::default();
        let mut has_negative_size = false;
        let mut walker = ThriftWalker {
            rest: bytes,
            on_integer: |parent, field, n: i64| {
                // Field ids from `parquet.thrift`: 2 and 3 are the page's sizes; 5, 7 and 8 are the headers of a data
                // page, a dictionary page and a version 2 data page, whose field 1 is the number of values.
                let size = u64::try_from(n);
                has_negative_size |= size.is_err() && matches!((parent, field), (0, 2 | 3) | (5 | 7 | 8, 1));
                let size = size.unwrap_or(0);
                match (parent, field) {
                    (0, 2) => out.uncompressed = size,
                    (0, 3) => out.compressed = size,
                    (5 | 8, 1) => out.values = size,
                    (5, 2..=4) => out.encodings.get_or_insert_default()[field as usize - 2] = size,
                    (7, 1) => (out.values, out.is_dictionary) = (size, true),
                    _ => {}
                }
            },
        };
        walker.fields(0, MAX_DEPTH)?;
        out.len = bytes.len() - walker.rest.len();
        (!has_negative_size).then_some(out)
    }
}

/// Whether `bytes` starts with a struct whose declared sizes fit the input.
pub(crate) fn check(bytes: &[u8]) -> bool {
    ThriftWalker { rest: bytes, on_integer: |_, _, _| {} }.fields(0, MAX_DEPTH).is_some()
}

/// Whether `bytes` starts with file metadata whose declared sizes fit the input and whose schema is not too deep.
pub(crate) fn check_footer(bytes: &[u8]) -> bool {
    // Counts the `num_children` fields (5) in the schema list (2).
    let mut groups = 0;
    let on_integer = |parent, field, _| groups += usize::from((parent, field) == (2, 5));
    ThriftWalker { rest: bytes, on_integer }.fields(0, MAX_DEPTH).is_some() && groups <= MAX_SCHEMA_GROUPS
}

/// Finds the list of row groups in file metadata. Returns where the list's header begins, and the place of each group.
pub(crate) fn row_groups(footer: &[u8]) -> Option<(usize, Vec<Range<usize>>)> {
    const ROW_GROUPS: i16 = 4;
    let mut walker = ThriftWalker { rest: footer, on_integer: |_, _, _| {} };
    let mut header = walker.field_header(0)?;
    while header != (ROW_GROUPS, kind::LIST) {
        walker.value(0, header.0, header.1, MAX_DEPTH)?;
        header = walker.field_header(header.0)?;
    }
    let (list_start, mut groups) = (footer.len() - walker.rest.len(), Vec::new());
    for _ in 0..walker.list_header()?.0 {
        let start = footer.len() - walker.rest.len();
        walker.fields(ROW_GROUPS, MAX_DEPTH)?;
        groups.push(start..footer.len() - walker.rest.len());
    }
    Some((list_start, groups))
}

/// Traverses a struct and calls `on_integer(parent, field, value)` for each integer field. `parent` is 0 in the
/// outermost struct, the id of the enclosing field one level down, and `i16::MIN` at deeper levels.
struct ThriftWalker<'a, F> {
    rest: &'a [u8],
    on_integer: F,
}

impl<F: FnMut(i16, i16, i64)> ThriftWalker<'_, F> {
    fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(*first)
    }

    fn varint(&mut self) -> Option<u64> {
        take_varint(&mut self.rest).ok()
    }

    fn zigzag(&mut self) -> Option<i64> {
        self.varint().map(unzigzag)
    }

    fn skip(&mut self, len: u64) -> Option<()> {
        self.rest = self.rest.get(usize::try_from(len).ok()?..)?;
        Some(())
    }

    /// Visits the fields of a struct; `parent` is the id of the enclosing field, or 0 for the outermost struct.
    fn fields(&mut self, parent: i16, depth: u32) -> Option<()> {
        let depth = depth.checked_sub(1)?;
        let mut field = 0i16;
        while self.rest.first() != Some(&0) {
            let (next, kind) = self.field_header(field)?;
            field = next;
            self.value(parent, field, kind, depth)?;
        }
        self.skip(1)
    }

    /// Reads the id and type of the field after `previous`.
    fn field_header(&mut self, previous: i16) -> Option<(i16, u8)> {
        let header = self.byte()?;
        let field = match header >> 4 {
            0 => i16::try_from(self.zigzag()?).ok()?,
            delta => previous.checked_add(i16::from(delta))?,
        };
        Some((field, header & 15))
    }

    /// Reads the length of a list and the type of its elements.
    fn list_header(&mut self) -> Option<(u64, u8)> {
        let header = self.byte()?;
        let len = match header >> 4 {
            15 => self.varint()?,
            len => u64::from(len),
        };
        // Every element takes at least one byte.
        (len <= self.rest.len() as u64).then_some((len, header & 15))
    }

    fn value(&mut self, parent: i16, field: i16, kind: u8, depth: u32) -> Option<()> {
        match kind {
            kind::TRUE | kind::FALSE => {}
            kind::BYTE => self.skip(1)?,
            kind::I16 | kind::I32 | kind::I64 => {
                let n = self.zigzag()?;
                (self.on_integer)(parent, field, n);
            }
            kind::DOUBLE => self.skip(8)?,
            kind::BINARY => {
                let len = self.varint()?;
                self.skip(len)?;
            }
            // No caller needs field ids below the second level.
            kind::LIST => self.list(if parent == 0 { field } else { i16::MIN }, depth)?,
            kind::STRUCT => self.fields(if parent == 0 { field } else { i16::MIN }, depth)?,
            // Sets and maps, which Parquet does not use.
            _ => return None,
        }
        Some(())
    }

    fn list(&mut self, parent: i16, depth: u32) -> Option<()> {
        let depth = depth.checked_sub(1)?;
        let (len, element) = self.list_header()?;
        for _ in 0..len {
            match element {
                kind::TRUE | kind::FALSE => self.skip(1)?,
                kind::STRUCT => self.fields(parent, depth)?,
                kind => self.value(i16::MIN, 0, kind, depth)?,
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The header of a data page with 5 values, compressed from 20 bytes to 10.
    const DATA_PAGE: [u8; 16] = [0x15, 0, 0x15, 40, 0x15, 20, 0x2c, 0x15, 10, 0x15, 0, 0x15, 6, 0x15, 6, 0];

    #[test]
    fn reads_the_sizes_of_a_page() {
        let mut bytes = DATA_PAGE.to_vec();
        bytes.extend([0, 9, 9]);
        let header = PageHeader { len: 17, uncompressed: 20, compressed: 10, values: 5, ..PageHeader::default() };
        let header = PageHeader { encodings: Some([0, 3, 3]), ..header };
        assert_eq!(PageHeader::parse(&bytes), Some(header));
        bytes[3] = 41;
        assert_eq!(PageHeader::parse(&bytes), None, "a negative size");
    }

    #[test]
    fn rejects_lists_and_strings_longer_than_the_input() {
        assert!(check(&[0x19, 0x2c, 0, 0, 0]));
        assert!(!check(&[0x19, 0xfc, 0xff, 0xff, 0xff, 0xff, 0x07, 0, 0]), "2^31 structs");
        assert!(check(&[0x18, 2, b'a', b'b', 0]));
        assert!(!check(&[0x18, 0x80, 0x80, 0x80, 0x80, 0x80, 0x20, b'a', b'b', 0]), "2^40 bytes");
        assert!(!check(&[0x1c; 100]), "too deep");
        assert!(!check(&[0x19, 0x19].repeat(50)), "too deep");
        assert!(!check(&[]));
    }

    #[test]
    fn refuses_a_schema_whose_tree_is_deep() {
        // Field 2: a list of structs, each with one child (field 5).
        let schema = |groups: u8| [&[0x29, 0xfc, groups][..], &[0x55, 2, 0].repeat(groups.into()), &[0]].concat();
        assert!(check_footer(&schema(60)));
        assert!(!check_footer(&schema(65)));
    }

    proptest! {
        #[test]
        fn survives_any_bytes(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            check(&bytes);
            if let Some(header) = PageHeader::parse(&bytes) {
                prop_assert!(header.len <= bytes.len());
            }
        }
    }
}
