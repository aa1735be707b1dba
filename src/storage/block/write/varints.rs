//! A quick packing of the lists of integers that wait in the writer: zigzag varints of the changes of their deltas, in
//! which a 0 is followed by the number of further zeros.
//!
//! *Invariants:* two lists are equal exactly if their bytes are. The bytes never outlive the writer.
//!
//! *Not here:* the encodings of files (`encoding`, `delta`).

use std::ops::Range;

use parquet::errors::{ParquetError, Result};

use metrolith_model::chunk::bits::{push_varint, push_zigzag, take_varint, take_zigzag};

/// One packed list per row.
#[derive(Default)]
pub(in crate::block) struct PackedLists {
    bytes: Vec<u8>,
    /// The place of each row in `bytes`.
    pub(in crate::block) ranges: Vec<Range<usize>>,
}

impl PackedLists {
    pub(in crate::block) fn push(&mut self, list: &[i64]) {
        let start = self.bytes.len();
        pack(list, &mut self.bytes);
        self.ranges.push(start..self.bytes.len());
    }

    pub(in crate::block) fn append_to(&self, row: usize, out: &mut Vec<i64>) -> Result<()> {
        unpack(&self.bytes[self.ranges[row].clone()], out)
    }

    pub(in crate::block) fn bytes(&self) -> usize {
        self.bytes.len()
    }
}

/// Appends a packed list to `out`.
pub(in crate::block) fn pack(list: &[i64], out: &mut Vec<u8>) {
    let (mut last, mut delta, mut at) = (0i64, 0i64, 0);
    while at < list.len() {
        let change = list[at].wrapping_sub(last).wrapping_sub(delta);
        delta = delta.wrapping_add(change);
        push_zigzag(out, change);
        if change == 0 {
            let start = at;
            while at + 1 < list.len() && list[at + 1].wrapping_sub(list[at]) == delta {
                at += 1;
            }
            push_varint(out, (at - start) as u64);
        }
        last = list[at];
        at += 1;
    }
}

/// Appends the integers of one packed list to `out`.
pub(in crate::block) fn unpack(mut bytes: &[u8], out: &mut Vec<i64>) -> Result<()> {
    let broken = |e: metrolith_model::chunk::Error| ParquetError::General(format!("BUG: a packed list is broken: {e}"));
    let (mut last, mut delta) = (0i64, 0i64);
    while !bytes.is_empty() {
        let change = take_zigzag(&mut bytes).map_err(broken)?;
        delta = delta.wrapping_add(change);
        last = last.wrapping_add(delta);
        out.push(last);
        if change == 0 {
            for _ in 0..take_varint(&mut bytes).map_err(broken)? {
                last = last.wrapping_add(delta);
                out.push(last);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{pack, unpack};

    proptest! {
        #[test]
        fn lists_round_trip(list in prop::collection::vec(prop_oneof![4 => 0i64..3, 1 => any::<i64>()], 0..40)) {
            let (mut bytes, mut found) = (Vec::new(), Vec::new());
            pack(&list, &mut bytes);
            unpack(&bytes, &mut found).unwrap();
            prop_assert_eq!(found, list);
        }
    }
}
