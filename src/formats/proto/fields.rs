//! Reads protobuf fields by number, because in OTLP a resource or scope may follow the metrics that need it.
//!
//! *Not here:* any schema (`ingest::decode::otlp`).

use super::wire::{LEN, ProtoReader, WireResult, tag};

impl ProtoReader<'_> {
    /// The next field's number and wire type.
    #[inline]
    pub fn next_field(&mut self) -> WireResult<Option<(u32, u32)>> {
        self.next_tag().map(|tag| (tag != 0).then_some((tag >> 3, tag & 7)))
    }

    /// Like [`Self::skip`], for the result of [`Self::next_field`].
    #[inline]
    pub fn skip_field(&mut self, (field, wire_type): (u32, u32), known: &[u32]) -> WireResult<()> {
        self.skip(tag(field, wire_type), known)
    }

    /// Moves to the next value of a length-delimited field, and returns whether there is one.
    #[inline(always)]
    pub fn seek_field(&mut self, field: u32) -> WireResult<bool> {
        loop {
            match self.next_tag()? {
                0 => return Ok(false),
                found if found == tag(field, LEN) => return Ok(true),
                other => self.skip(other, &[field])?,
            }
        }
    }

    /// The next value of a repeated field.
    #[inline(always)]
    pub fn next_message(&mut self, field: u32) -> WireResult<Option<Self>> {
        if self.seek_field(field)? { self.message().map(Some) } else { Ok(None) }
    }

    /// The value of a length-delimited field, wherever it is; empty if it is absent.
    pub fn last_message(mut self, field: u32) -> WireResult<Self> {
        let mut last = Self::new(&[]);
        while let Some(message) = self.next_message(field)? {
            last = message;
        }
        Ok(last)
    }

    #[inline]
    pub fn fixed64(&mut self) -> WireResult<u64> {
        self.double().map(f64::to_bits)
    }
}
