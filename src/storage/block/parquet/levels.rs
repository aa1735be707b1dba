//! Decodes the repetition and definition levels of a Parquet list page into rows.
//!
//! *Invariants:* a row is a null list or a non-empty list. A cursor allocates only one range per run of null elements,
//! so the page size bounds memory use.
//!
//! *Not here:* the values (`delta`, `pages`).
//!
//! Spec: parquet-format, Encodings.md, "Run Length Encoding / Bit-Packing Hybrid".

use std::ops::Range;

use metrolith_model::codec::{read_varint, take_varint};

/// The definition levels of a null list, a null element and a value; `None` where the column's type rules that case
/// out. Empty lists have no level here, because they are never written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ListShape {
    /// Bit width of a level.
    width: usize,
    null_list: Option<u8>,
    null_element: Option<u8>,
    value: u8,
}

impl ListShape {
    /// Optional lists of optional elements.
    pub(super) const OPTIONAL: Self = Self { width: 2, null_list: Some(0), null_element: Some(2), value: 3 };
    /// Required lists of required elements.
    pub(super) const REQUIRED: Self = Self { width: 1, null_list: None, null_element: None, value: 1 };
}

/// Reads a sequence of levels as runs of equal values.
struct LevelRuns<'a> {
    bytes: &'a [u8],
    width: usize,
    level: u8,
    /// Remaining repetitions of `level`.
    left: usize,
    /// The current bit-packed run, of which `packed_left` levels remain.
    packed: &'a [u8],
    packed_at: usize,
    packed_left: usize,
}

impl<'a> LevelRuns<'a> {
    fn new(bytes: &'a [u8], width: usize) -> Self {
        Self { bytes, width, level: 0, left: 0, packed: &[], packed_at: 0, packed_left: 0 }
    }

    /// Returns the next level and a lower bound on the length of its run.
    #[inline(always)]
    fn peek(&mut self) -> Result<(u8, usize), String> {
        if self.left == 0 {
            match self.bytes {
                // A short run. Each list of a histogram has two.
                [header @ 2..128, level, rest @ ..] if header & 1 == 0 && self.packed_left == 0 => {
                    (self.level, self.left, self.bytes) = (*level, usize::from(header >> 1), rest);
                }
                _ => self.advance()?,
            }
        }
        Ok((self.level, self.left))
    }

    /// In a nested leaf, takes the next lists if each is one repetition level 1 and the same short run of 2, as the
    /// buckets of a series mostly are. Returns their number and their length, which multiply to at most `limit`.
    fn take_equal_lists(&mut self, limit: usize) -> (u32, u32) {
        let lists = self.bytes.as_chunks::<4>().0;
        let Some(first @ [2, 1, header @ 2..128, 2]) = lists.first().filter(|_| self.packed_left == 0) else {
            return (0, 0);
        };
        let len = 1 + usize::from(header >> 1);
        let count = lists.iter().take(limit / len).take_while(|list| *list == first && header & 1 == 0).count();
        self.bytes = &self.bytes[4 * count..];
        (count as u32, len as u32)
    }

    fn advance(&mut self) -> Result<(), String> {
        while self.left == 0 {
            if self.packed_left == 0 {
                self.begin_run()?;
                continue;
            }
            // Each row begins with a packed group, so take all equal levels of a byte at once.
            let bit = self.packed_at * self.width;
            let rest = self.packed[bit / 8] >> (bit % 8);
            self.level = rest & ((1 << self.width) - 1);
            let repeated = self.level * if self.width == 1 { 0b1111_1111 } else { 0b0101_0101 };
            self.left = ((rest ^ repeated).trailing_zeros() as usize).min(8 - bit % 8) >> (self.width - 1);
            self.packed_at += self.left;
            self.packed_left -= self.left;
        }
        Ok(())
    }

    fn begin_run(&mut self) -> Result<(), String> {
        let header = read_varint(|| self.byte().ok()).ok().filter(|header| header >> 35 == 0);
        let header = header.ok_or("level run header is truncated or too long")?;
        let count = (header >> 1) as usize;
        if header & 1 == 0 {
            (self.level, self.left) = (self.byte()?, count);
            return Ok(());
        }
        // Groups of eight levels; widths of 1 and 2 never straddle bytes.
        let packed = self.bytes.split_at_checked(count * self.width).ok_or("truncated levels")?;
        (self.packed, self.bytes) = packed;
        (self.packed_at, self.packed_left) = (0, 8 * count);
        Ok(())
    }

    fn byte(&mut self) -> Result<u8, String> {
        let (byte, rest) = self.bytes.split_first().ok_or("truncated levels")?;
        self.bytes = rest;
        Ok(*byte)
    }
}

/// A row of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListRow {
    Null,
    List {
        /// Number of elements, including nulls.
        len: usize,
        /// Number of non-null elements.
        values: usize,
    },
}

/// A cursor over the rows of a page.
pub(super) struct ListRows<'a> {
    shape: ListShape,
    rep: LevelRuns<'a>,
    def: LevelRuns<'a>,
    /// Number of unread levels.
    left: usize,
    /// Ascending ranges of the null elements in the last row read.
    pub(super) nulls: Vec<Range<usize>>,
}

impl<'a> ListRows<'a> {
    /// Splits `page` into a cursor over its `levels` levels and the value bytes that follow them.
    pub(super) fn new(page: &'a [u8], levels: usize, shape: ListShape) -> Result<(Self, &'a [u8]), String> {
        let (rep, page) = length_prefixed(page)?;
        let (def, values) = length_prefixed(page)?;
        let (rep, def) = (LevelRuns::new(rep, 1), LevelRuns::new(def, shape.width));
        Ok((Self { shape, rep, def, left: levels, nulls: Vec::new() }, values))
    }

    pub(super) fn next(&mut self) -> Result<ListRow, String> {
        self.nulls.clear();
        if self.left == 0 {
            return Err("a page has fewer rows than the offset index declares".into());
        }
        if self.rep.peek()?.0 != 0 {
            return Err("a page begins within a row".into());
        }
        let mut run = 1;
        let (mut len, mut values) = (0, 0);
        if Some(self.def.peek()?.0) == self.shape.null_list {
            self.rep.left -= 1;
            self.def.left -= 1;
            self.left -= 1;
            return match self.left == 0 || self.rep.peek()?.0 == 0 {
                true => Ok(ListRow::Null),
                false => Err("a null list has elements".into()),
            };
        }
        loop {
            self.rep.left -= run;
            self.left -= run;
            while run > 0 {
                let (level, n) = self.def.peek()?;
                let n = n.min(run);
                if level == self.shape.value {
                    values += n;
                } else if Some(level) == self.shape.null_element {
                    self.push_nulls(len..len + n);
                } else {
                    return Err(format!("invalid definition level {level} within a list"));
                }
                self.def.left -= n;
                len += n;
                run -= n;
            }
            // The last packed group may be padded.
            if self.left == 0 {
                break;
            }
            match self.rep.peek()? {
                (0, _) => break,
                (1, n) => run = n.min(self.left),
                (other, _) => return Err(format!("invalid repetition level {other}")),
            }
        }
        Ok(ListRow::List { len, values })
    }

    fn push_nulls(&mut self, found: Range<usize>) {
        match self.nulls.last_mut() {
            Some(last) if last.end == found.start => last.end = found.end,
            _ => self.nulls.push(found),
        }
    }
}

/// Where the rows and the lists of a page begin, in a leaf of a column of lists of structs (`leaf_writer`).
#[derive(Default)]
pub(super) struct StructLevels {
    /// The first struct of each row, and then the number of structs.
    pub(super) row_starts: Vec<u32>,
    /// In a nested leaf, the first value of each struct, and then the number of values.
    pub(super) list_starts: Vec<u32>,
}

impl StructLevels {
    /// Reads the `levels` of a page, which must have this many `rows`. Returns the number of values, and their bytes.
    pub(super) fn read<'a>(
        &mut self,
        page: &'a [u8],
        mut levels: usize,
        is_nested: bool,
        rows: usize,
    ) -> Result<(usize, &'a [u8]), String> {
        // The highest level of both kinds, and also their width in bits.
        let depth = 1 + u8::from(is_nested);
        let (rep, page) = length_prefixed(page)?;
        let (def, encoded) = length_prefixed(page)?;
        let [mut rep, mut def] = [rep, def].map(|bytes| LevelRuns::new(bytes, usize::from(depth)));
        let (mut structs, mut values) = (0u32, 0u32);
        self.row_starts.clear();
        self.list_starts.clear();
        while levels > 0 {
            let (repetition, repeated) = rep.peek()?;
            let (definition, defined) = def.peek()?;
            let run = repeated.min(defined).min(levels);
            let is_value = definition == depth;
            if repetition > definition || !(1..=depth).contains(&definition) {
                return Err(format!("invalid levels {repetition} and {definition}"));
            }
            if repetition == 0 {
                self.row_starts.extend((structs..).take(run.min(rows + 1)));
            }
            if self.row_starts.is_empty() || self.row_starts.len() > rows {
                return Err("a page begins within a row, or has more rows than the offset index declares".into());
            }
            if repetition < 2 {
                structs += run as u32;
                let lists = if is_nested { run as u32 } else { 0 };
                self.list_starts.extend((0..lists).map(|list| values + list * u32::from(is_value)));
            }
            values += if is_value { run as u32 } else { 0 };
            rep.left -= run;
            def.left -= run;
            levels -= run;
            if is_nested && is_value && repetition == 2 && rep.left == 0 {
                let (lists, len) = rep.take_equal_lists(def.left.min(levels));
                self.list_starts.extend((0..lists).map(|list| values + list * len));
                structs += lists;
                values += lists * len;
                def.left -= (lists * len) as usize;
                levels -= (lists * len) as usize;
            }
        }
        if self.row_starts.len() < rows {
            return Err("a page has fewer rows than the offset index declares".into());
        }
        self.row_starts.push(structs);
        self.list_starts.push(values);
        Ok((values as usize, encoded))
    }
}

/// Splits off a field with a four-byte length prefix; returns the field and the remainder.
pub(super) fn length_prefixed(bytes: &[u8]) -> Result<(&[u8], &[u8]), String> {
    let (len, rest) = bytes.split_first_chunk().ok_or("truncated levels")?;
    rest.split_at_checked(u32::from_le_bytes(*len) as usize).ok_or_else(|| "truncated levels".into())
}

/// Appends `count` numbers of `width` bits, which are encoded like levels.
pub(super) fn append_runs(mut bytes: &[u8], width: u32, count: usize, out: &mut Vec<u32>) -> Result<(), String> {
    let mask = 1u64.checked_shl(width).filter(|_| width <= u32::BITS).ok_or("invalid bit width")? - 1;
    let (width, end) = (width as usize, out.len() + count);
    // The rest grows as the runs prove the count.
    out.reserve(count.min(1 << 16));
    while out.len() < end {
        let header = take_varint(&mut bytes).ok().filter(|header| header >> 35 == 0).ok_or("broken run header")?;
        let (len, is_packed, left) = ((header >> 1) as usize, header & 1 == 1, end - out.len());
        let rest = bytes.get(if is_packed { len * width } else { width.div_ceil(8) }..).ok_or("truncated run")?;
        let at_bit = |bit: usize| (word_of(&bytes[bit / 8..]) >> (bit % 8) & mask) as u32;
        match is_packed {
            true => out.extend((0..left.min(8 * len)).map(|i| at_bit(i * width))),
            false => out.resize(out.len() + left.min(len), at_bit(0)),
        }
        bytes = rest;
    }
    Ok(())
}

/// Up to eight bytes as a little-endian number.
#[inline]
fn word_of(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(word) => u64::from_le_bytes(*word),
        None => bytes.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn page(rep: &[u8], def: &[u8]) -> Vec<u8> {
        let length_prefixed = |b: &[u8]| [&(b.len() as u32).to_le_bytes()[..], b].concat();
        [length_prefixed(rep), length_prefixed(def), vec![7]].concat()
    }

    #[test]
    fn reads_lists_null_lists_and_null_elements() {
        // The repetition levels of three rows, as one packed group: 0 1 1 | 0 | 0 1.
        let rep = [0b11, 0b0010_0110];
        let def = [0b11, 0b0011_1011, 2 << 1, 3];
        // The definition levels are 3 2 3 | 0 | 3 3. The level count excludes their padding and the run after it.
        let bytes = page(&rep, &[0b11, 0b0011_1011, 0b1111, def[2], def[3]]);
        let (mut rows, values) = ListRows::new(&bytes, 6, ListShape::OPTIONAL).unwrap();
        assert_eq!(rows.next(), Ok(ListRow::List { len: 3, values: 2 }));
        assert_eq!(rows.nulls.first(), Some(&(1..2)));
        assert_eq!(rows.next(), Ok(ListRow::Null));
        assert_eq!(rows.next(), Ok(ListRow::List { len: 2, values: 2 }));
        assert!(rows.nulls.is_empty());
        assert!(rows.next().is_err());
        assert_eq!(values, [7]);
    }

    #[test]
    fn rejects_invalid_levels() {
        let first = |rep: &[u8], def: &[u8]| ListRows::new(&page(rep, def), 8, ListShape::OPTIONAL).unwrap().0.next();
        assert!(first(&[16, 1], &[16, 3]).is_err(), "a page that begins within a row");
        assert!(first(&[2, 0, 14, 1], &[16, 1]).is_err(), "an empty list");
        assert!(first(&[2, 0, 14, 1], &[2, 0, 14, 3]).is_err(), "a null list with elements");
        assert!(first(&[2, 0, 14, 1], &[2, 3]).is_err(), "too few levels");
        assert_eq!(first(&[2, 0, 14, 1], &[16, 3]), Ok(ListRow::List { len: 8, values: 8 }));
    }

    proptest! {
        #[test]
        fn survives_any_bytes(
            bytes in prop::collection::vec(any::<u8>(), 0..100),
            levels in 0usize..10_000,
            shape in prop::sample::select(vec![ListShape::OPTIONAL, ListShape::REQUIRED]),
        ) {
            if let Ok((mut rows, _)) = ListRows::new(&bytes, levels, shape) {
                while rows.next().is_ok() {}
            }
        }
    }
}
