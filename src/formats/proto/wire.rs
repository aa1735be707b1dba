//! A bounds-checked reader of protobuf's wire format over one borrowed buffer.
//!
//! *Invariants:* `pos <= end <= data.len()`; every read either advances inside the bounds or fails with its offset. No
//! recursion: the caller descends into nested messages, which are at most four levels deep.
//!
//! *Not here:* any schema (`ingest::decode`, `exposition`).
//!
//! Source: <https://protobuf.dev/programming-guides/encoding/>.

use std::fmt;

use metrolith_model::codec::{VarintError, take_varint, unzigzag};

/// Wire type of varints.
pub const VARINT: u32 = 0;
/// Wire type of eight little-endian bytes.
pub const FIXED64: u32 = 1;
/// Wire type of length-delimited bytes.
pub const LEN: u32 = 2;
const FIXED32: u32 = 5;

/// Combines a field number and a wire type into a tag.
pub const fn tag(field: u32, wire_type: u32) -> u32 {
    (field << 3) | wire_type
}

/// The kind of a wire format error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WireErrorKind {
    /// The buffer ends inside a value.
    Truncated,
    /// A varint longer than ten bytes or larger than 64 bits.
    Varint,
    /// A length that points past the end of the enclosing message.
    Length {
        declared: u64,
        /// Bytes remaining in the enclosing message.
        left: usize,
    },
    /// A field number of zero or a tag above 32 bits.
    Tag(u64),
    /// A wire type that the field does not have, or that does not exist.
    WireType(u32),
    /// A per-request limit was exceeded.
    TooMany {
        /// Name of the limited items, in the plural.
        what: &'static str,
        limit: usize,
    },
    /// Text that is not UTF-8.
    Utf8,
    /// A field that belongs to the other remote write version.
    OtherVersion {
        /// The version that the request declares.
        declared: &'static str,
        /// The version detected in the body.
        found: &'static str,
    },
}

impl fmt::Display for WireErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Truncated => f.write_str("the message ends inside a value"),
            Self::Varint => f.write_str("a varint does not fit 64 bits"),
            Self::Length { declared, left } => write!(f, "a length of {declared} exceeds the {left} bytes left"),
            Self::Tag(tag) => write!(f, "{tag} is not a field tag"),
            Self::WireType(w) => write!(f, "the field does not have wire type {w}"),
            Self::TooMany { what, limit } => write!(f, "more than {limit} {what} in one request"),
            Self::Utf8 => f.write_str("the text is not valid UTF-8"),
            Self::OtherVersion { declared, found } => {
                write!(f, "the body is remote write {found}, but Content-Type declares {declared}")
            }
        }
    }
}

/// A wire format error and its location.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WireError {
    /// The enclosing message type; `""` until it is known.
    pub message: &'static str,
    /// Number of the last field started in that message; 0 if none.
    pub field: u32,
    /// Byte offset in the decompressed request.
    pub offset: usize,
    pub fault: WireErrorKind,
}

impl fmt::Display for WireError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.message.is_empty() {
            write!(f, "{} ", self.message)?;
        }
        if self.field > 0 {
            write!(f, "field {} ", self.field)?;
        }
        write!(f, "at byte {}: {}", self.offset, self.fault)
    }
}

impl WireError {
    /// Names the message type, unless an inner message was named already.
    #[cold]
    pub fn inside(mut self, message: &'static str) -> Self {
        if self.message.is_empty() {
            self.message = message;
        }
        self
    }
}

pub type WireResult<T> = Result<T, WireError>;

/// A reader of one message inside the buffer `data`.
#[derive(Clone, Copy)]
pub struct ProtoReader<'a> {
    data: &'a [u8],
    pos: usize,
    end: usize,
    field: u32,
}

impl<'a> ProtoReader<'a> {
    /// A reader of the whole buffer as one message.
    pub fn new(data: &'a [u8]) -> Self {
        Self { data, pos: 0, end: data.len(), field: 0 }
    }

    /// The whole buffer, of which this message is a part.
    pub fn data(&self) -> &'a [u8] {
        self.data
    }

    /// The bytes of this message not read yet.
    #[inline]
    pub fn rest(&self) -> &'a [u8] {
        &self.data[self.pos..self.end]
    }

    /// Offset of the next byte to read.
    pub fn pos(&self) -> usize {
        self.pos
    }

    /// Offset of the end of this message.
    pub fn end(&self) -> usize {
        self.end
    }

    /// Moves to `pos`, which must lie between the current offset and the end.
    #[inline]
    pub fn seek(&mut self, pos: usize) {
        #[cfg(any(test, feature = "testkit"))]
        assert!(self.pos <= pos && pos <= self.end);
        self.pos = pos.min(self.end);
    }

    /// Returns an error at the current offset.
    #[cold]
    pub fn fail<T>(&self, fault: WireErrorKind) -> WireResult<T> {
        Err(WireError { message: "", field: self.field, offset: self.pos, fault })
    }

    /// Whether everything was read.
    #[inline]
    pub fn at_end(&self) -> bool {
        self.pos >= self.end
    }

    /// The next field's tag, or 0 at the end of the message.
    #[inline]
    pub fn next_tag(&mut self) -> WireResult<u32> {
        if self.at_end() {
            return Ok(0);
        }
        let at = self.pos;
        let raw = self.varint()?;
        if raw < 8 || raw > u64::from(u32::MAX) {
            self.pos = at;
            return self.fail(WireErrorKind::Tag(raw));
        }
        self.field = (raw >> 3) as u32;
        Ok(raw as u32)
    }

    #[inline]
    pub fn varint(&mut self) -> WireResult<u64> {
        match self.data[..self.end].get(self.pos) {
            Some(&byte) if byte < 0x80 => {
                self.pos += 1;
                Ok(u64::from(byte))
            }
            _ => self.long_varint(),
        }
    }

    #[inline]
    fn long_varint(&mut self) -> WireResult<u64> {
        let mut rest = self.rest();
        let value = take_varint(&mut rest).or_else(|e| match e {
            VarintError::Truncated => self.fail(WireErrorKind::Truncated),
            VarintError::Overflow => self.fail(WireErrorKind::Varint),
        })?;
        self.pos = self.end - rest.len();
        Ok(value)
    }

    pub fn zigzag(&mut self) -> WireResult<i64> {
        self.varint().map(unzigzag)
    }

    /// A zigzag-encoded varint of a 32-bit field; higher bits are dropped, as every implementation does.
    pub fn zigzag32(&mut self) -> WireResult<i32> {
        let n = self.varint()? as u32;
        Ok((n >> 1) as i32 ^ -((n & 1) as i32))
    }

    #[inline]
    pub fn double(&mut self) -> WireResult<f64> {
        match self.rest().first_chunk::<8>() {
            Some(bytes) => {
                self.pos += 8;
                Ok(f64::from_le_bytes(*bytes))
            }
            None => self.fail(WireErrorKind::Truncated),
        }
    }

    /// Skips a length-delimited field and returns its byte range.
    #[inline]
    pub fn span(&mut self) -> WireResult<(usize, usize)> {
        let len = self.varint()?;
        let left = self.end - self.pos;
        if len > left as u64 {
            return self.fail(WireErrorKind::Length { declared: len, left });
        }
        let from = self.pos;
        self.pos += len as usize;
        Ok((from, self.pos))
    }

    /// A length-delimited field as a message of its own.
    #[inline]
    pub fn message(&mut self) -> WireResult<ProtoReader<'a>> {
        let (pos, end) = self.span()?;
        Ok(ProtoReader { data: self.data, pos, end, field: 0 })
    }

    /// A length-delimited field as bytes.
    #[inline]
    pub fn bytes(&mut self) -> WireResult<&'a [u8]> {
        let (from, to) = self.span()?;
        Ok(&self.data[from..to])
    }

    /// A length-delimited field as text.
    #[inline]
    pub fn text(&mut self) -> WireResult<&'a str> {
        let field_start = *self;
        std::str::from_utf8(self.bytes()?).or_else(|_| field_start.fail(WireErrorKind::Utf8))
    }

    /// Skips an unknown field whose tag was just read. Fails if its number is in `known`, because the caller passes a
    /// known field here only if it has the wrong wire type.
    pub fn skip(&mut self, tag: u32, known: &[u32]) -> WireResult<()> {
        let wire_type = tag & 7;
        if known.contains(&(tag >> 3)) {
            return self.fail(WireErrorKind::WireType(wire_type));
        }
        match wire_type {
            VARINT => self.varint().map(drop),
            LEN => self.span().map(drop),
            FIXED64 => self.advance(8),
            FIXED32 => self.advance(4),
            // Protobuf groups (wire types 3 and 4) were deprecated in 2008; no remote write sender uses them.
            other => self.fail(WireErrorKind::WireType(other)),
        }
    }

    fn advance(&mut self, n: usize) -> WireResult<()> {
        if self.end - self.pos < n {
            return self.fail(WireErrorKind::Truncated);
        }
        self.pos += n;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_varints_up_to_64_bits_and_no_further() {
        let max = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
        assert_eq!(ProtoReader::new(&max).varint(), Ok(u64::MAX));
        let mut over = max;
        over[9] = 2;
        assert_eq!(ProtoReader::new(&over).varint().unwrap_err().fault, WireErrorKind::Varint);
        assert_eq!(ProtoReader::new(&[0xff; 11]).varint().unwrap_err().fault, WireErrorKind::Varint);
        assert_eq!(ProtoReader::new(&[0x80]).varint().unwrap_err().fault, WireErrorKind::Truncated);
    }

    #[test]
    fn a_length_beyond_the_enclosing_message_is_rejected() {
        // A message of three bytes whose inner field claims five, in a buffer that has them.
        let data = [3, 0x0a, 5, b'x', b'y', b'z', b'w', b'v'];
        let mut inner = ProtoReader::new(&data).message().unwrap();
        assert_eq!(inner.next_tag(), Ok(tag(1, LEN)));
        let error = inner.bytes().unwrap_err();
        assert_eq!((error.field, error.offset, error.fault), (1, 3, WireErrorKind::Length { declared: 5, left: 1 }));
    }

    #[test]
    fn rejects_groups_and_known_fields_with_the_wrong_wire_type() {
        for (bytes, wire_type) in [(&[0x0b][..], 3), (&[0x0c], 4), (&[0x0f], 7), (&[0x08, 1], 0)] {
            let mut r = ProtoReader::new(bytes);
            let tag = r.next_tag().unwrap();
            assert_eq!(r.skip(tag, &[1]).unwrap_err().fault, WireErrorKind::WireType(wire_type));
        }
        assert_eq!(ProtoReader::new(&[0]).next_tag().unwrap_err().fault, WireErrorKind::Tag(0));
    }
}
