//! Encoding primitives of all formats: little-endian fixed-width numbers, LEB128 varints, length-prefixed strings.
//!
//! *Invariants:* a [`ByteReader`] never reads past its buffer, and checks a length against the remaining bytes before
//! it is used for an allocation.
//!
//! *Not here:* the formats themselves.

/// Appends a LEB128 varint.
#[inline]
pub fn put_varint(buf: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        buf.push(n as u8 | 0x80);
        n >>= 7;
    }
    buf.push(n as u8);
}

/// Appends a signed number as a zigzag varint.
#[inline]
pub fn put_zigzag(buf: &mut Vec<u8>, n: i64) {
    put_varint(buf, zigzag(n));
}

/// Maps numbers near zero to small unsigned ones.
#[inline]
pub fn zigzag(n: i64) -> u64 {
    ((n << 1) ^ (n >> 63)) as u64
}

#[inline]
pub fn unzigzag(n: u64) -> i64 {
    (n >> 1) as i64 ^ -((n & 1) as i64)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VarintError {
    Truncated,
    /// It has more than 64 bits.
    Overflow,
}

/// Decodes a LEB128 varint, and asks for no byte beyond it.
#[inline]
pub fn read_varint(mut next_byte: impl FnMut() -> Option<u8>) -> Result<u64, VarintError> {
    let (mut n, mut shift) = (0, 0);
    loop {
        let byte = next_byte().ok_or(VarintError::Truncated)?;
        if shift == 63 && byte > 1 {
            return Err(VarintError::Overflow);
        }
        n |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(n);
        }
        shift += 7;
    }
}

/// Consumes a varint from the front of `data`, or nothing if there is none.
#[inline]
pub fn take_varint(data: &mut &[u8]) -> Result<u64, VarintError> {
    let mut bytes = data.iter();
    read_varint(|| bytes.next().copied()).inspect(|_| *data = bytes.as_slice())
}

/// Appends the bits of a float.
#[inline]
pub fn put_f64(buf: &mut Vec<u8>, v: f64) {
    buf.extend_from_slice(&v.to_bits().to_le_bytes());
}

/// Appends a length-prefixed string.
#[inline]
pub fn put_str(buf: &mut Vec<u8>, text: &str) {
    put_bytes(buf, text.as_bytes());
}

#[inline]
pub fn put_bytes(buf: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(buf, bytes.len() as u64);
    buf.extend_from_slice(bytes);
}

/// The input is not valid in this format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed {what} at byte {at}")]
pub struct Malformed {
    /// Name of the field being read.
    pub what: &'static str,
    /// Byte offset of the error.
    pub at: usize,
}

/// Reads from the front of a slice.
#[derive(Debug, Clone)]
pub struct ByteReader<'a> {
    rest: &'a [u8],
    len: usize,
}

impl<'a> ByteReader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, len: bytes.len() }
    }

    /// Whether everything was read.
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The bytes not read yet.
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// An error for the field `what` at the current offset.
    pub fn malformed(&self, what: &'static str) -> Malformed {
        Malformed { what, at: self.len - self.rest.len() }
    }

    #[inline]
    pub fn byte(&mut self, what: &'static str) -> Result<u8, Malformed> {
        let (first, rest) = self.rest.split_first().ok_or(self.malformed(what))?;
        self.rest = rest;
        Ok(*first)
    }

    #[inline]
    pub fn varint(&mut self, what: &'static str) -> Result<u64, Malformed> {
        // Most are lengths, or differences between neighbours.
        if let [byte @ 0..0x80, rest @ ..] = self.rest {
            self.rest = rest;
            return Ok(u64::from(*byte));
        }
        take_varint(&mut self.rest).map_err(|_| self.malformed(what))
    }

    #[inline]
    pub fn zigzag(&mut self, what: &'static str) -> Result<i64, Malformed> {
        self.varint(what).map(unzigzag)
    }

    /// Reads a count of items of at least one byte each. The count is checked against the remaining bytes, so it is
    /// safe to use as an allocation size.
    #[inline]
    pub fn count(&mut self, what: &'static str) -> Result<usize, Malformed> {
        let n = self.varint(what)?;
        if n > self.rest.len() as u64 {
            return Err(self.malformed(what));
        }
        Ok(n as usize)
    }

    #[inline]
    pub fn take(&mut self, n: usize, what: &'static str) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.rest.split_at_checked(n).ok_or(self.malformed(what))?;
        self.rest = rest;
        Ok(taken)
    }

    /// Reads a length-prefixed byte range as a nested reader.
    #[inline]
    pub fn part(&mut self, what: &'static str) -> Result<ByteReader<'a>, Malformed> {
        let n = self.count(what)?;
        Ok(ByteReader::new(self.take(n, what)?))
    }

    /// Reads a length-prefixed string.
    #[inline]
    pub fn str(&mut self, what: &'static str) -> Result<&'a str, Malformed> {
        let n = self.count(what)?;
        std::str::from_utf8(self.take(n, what)?).map_err(|_| self.malformed(what))
    }

    /// Eight little-endian bytes.
    pub fn u64(&mut self, what: &'static str) -> Result<u64, Malformed> {
        let Some((bytes, rest)) = self.rest.split_first_chunk() else { return Err(self.malformed(what)) };
        self.rest = rest;
        Ok(u64::from_le_bytes(*bytes))
    }

    /// Reads a float from its bit pattern.
    #[inline]
    pub fn f64(&mut self, what: &'static str) -> Result<f64, Malformed> {
        Ok(f64::from_bits(self.u64(what)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_are_those_of_protobuf_at_every_length() {
        for n in (0..64).flat_map(|bits| [1 << bits, u64::MAX >> bits]).chain([0]) {
            let (mut bytes, mut expected) = (Vec::new(), Vec::new());
            put_zigzag(&mut bytes, unzigzag(n));
            prost::encoding::encode_varint(n, &mut expected);
            assert_eq!((&bytes, take_varint(&mut &bytes[..])), (&expected, Ok(n)));
            assert_eq!(take_varint(&mut &bytes[..bytes.len() - 1]), Err(VarintError::Truncated));
        }
    }

    #[test]
    fn a_65th_bit_is_an_error_at_the_start_of_its_number() {
        let bytes = [[0xff; 9].as_slice(), &[2]].concat();
        assert_eq!(ByteReader::new(&bytes).varint("n"), Err(Malformed { what: "n", at: 0 }));
    }
}
