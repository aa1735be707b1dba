//! The symbol table of a snapshot, which spells each label pair once.
//!
//! *Invariants:* symbols are numbered in order of first use, so equal heads write equal bytes. A label set that is read
//! is never longer than the symbols defined so far.

use super::core::Head;
use super::fields::{SectionError, take_text};
use super::series::MemSeries;
use metrolith_model::chunk::bits::{push_varint, take_varint};
use metrolith_model::codec::put_str;
use metrolith_model::labels::push_canonical;

/// Stands in place of a number before the definition of the next symbol.
const NEW: u32 = 0;

pub(super) struct SymbolWriter {
    /// By tenant and pair id.
    numbers: Vec<Vec<u32>>,
    count: u32,
}

impl SymbolWriter {
    pub(super) fn new(head: &Head) -> Self {
        Self { numbers: head.tenants.iter().map(|tenant| vec![NEW; tenant.index.pair_ids()]).collect(), count: 0 }
    }

    pub(super) fn push_labels(&mut self, out: &mut Vec<u8>, head: &Head, series: &MemSeries) {
        let (index, numbers) = (&head.tenants[series.tenant as usize].index, &mut self.numbers[series.tenant as usize]);
        push_varint(out, series.label_count.into());
        for id in head.labels.get(series.labels_at, series.label_count) {
            push_varint(out, numbers[*id as usize].into());
            if numbers[*id as usize] == NEW {
                self.count += 1;
                numbers[*id as usize] = self.count;
                let (name, value) = index.texts_of(index.pair(*id));
                put_str(out, name);
                put_str(out, value);
            }
        }
    }
}

#[derive(Default)]
pub(super) struct SymbolReader {
    /// All pairs in canonical form.
    text: String,
    symbols: Vec<std::ops::Range<usize>>,
}

impl SymbolReader {
    /// Replaces `canonical` with the next label set.
    pub(super) fn take_labels(&mut self, data: &mut &[u8], canonical: &mut String) -> Result<(), SectionError> {
        canonical.clear();
        for _ in 0..take_varint(data)? {
            let mut number = take_varint(data)? as usize;
            if number == NEW as usize {
                let start = self.text.len();
                push_canonical(&mut self.text, take_text(data)?, take_text(data)?);
                self.symbols.push(start..self.text.len());
                number = self.symbols.len();
            }
            let symbol =
                self.symbols.get(number - 1).filter(|symbol| canonical.len() + symbol.len() <= self.text.len());
            canonical.push_str(
                &self.text[symbol.ok_or(SectionError::Malformed("a symbol is undefined or repeated"))?.clone()],
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undefined_and_repeated_symbols_are_errors() {
        let read = |mut data: &[u8]| SymbolReader::default().take_labels(&mut data, &mut String::new()).is_ok();
        assert!(read(b"\x01\0\x01a\x01b"));
        assert!(!read(b"\x01\x01") && !read(b"\x02\0\x01a\x01b\x01") && !read(b"\x02\0\x01a\x01b"));
    }
}
