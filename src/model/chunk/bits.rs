//! Bit-level writer and reader, most significant bit first.
//!
//! *Invariants:* the unused low bits of the last byte are zero. Reading past the end yields zeros and is detected by
//! [`BitReader::check_overrun`], so that hot loops check once per sample instead of once per field.
//!
//! *Not here:* sample encodings (`float`, `histogram`).

use super::Error;
use crate::codec::{self, VarintError, unzigzag};
pub use crate::codec::{put_varint as push_varint, put_zigzag as push_zigzag};

/// The number of unused bits in the last byte of a buffer, and a copy of that byte. With the copy, appending only
/// writes to the buffer, and so does not wait if the buffer is not in the CPU's cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FreeBits(pub u8, u8);

/// Appends the low `n` bits of `value` (the others must be zero), highest first; `n` is 1..=64.
#[inline]
pub fn push_bits(buf: &mut Vec<u8>, free: &mut FreeBits, value: u64, n: u32) {
    #[cfg(any(test, feature = "testkit"))]
    assert!((1..=64).contains(&n) && (n == 64 || value >> n == 0), "BUG: {n} bits cannot hold {value:#x}");
    let mut remaining = n;
    let available = u32::from(free.0);
    if available > 0 {
        let take = available.min(remaining);
        remaining -= take;
        free.1 |= ((value >> remaining) << (available - take)) as u8;
        if let Some(last) = buf.last_mut() {
            *last = free.1;
        }
        free.0 = (available - take) as u8;
        if remaining == 0 {
            return;
        }
    }
    let bytes = remaining.div_ceil(8) as usize;
    if buf.capacity() - buf.len() < bytes {
        grow(buf, bytes);
    }
    let aligned = (value << (64 - remaining)).to_be_bytes();
    // A copy of fixed size is a single store.
    if buf.capacity() - buf.len() >= aligned.len() {
        let len = buf.len() + bytes;
        buf.extend_from_slice(&aligned);
        buf.truncate(len);
    } else {
        buf.extend_from_slice(&aligned[..bytes]);
    }
    *free = FreeBits((bytes as u32 * 8 - remaining) as u8, aligned[bytes - 1]);
}

/// Copies the first `bits` bits of `stream` to the end of `buf`, so that [`push_bits`] can continue them.
pub(super) fn copy_bits(buf: &mut Vec<u8>, stream: &[u8], bits: usize) -> FreeBits {
    let (stream, free) = (&stream[..bits.div_ceil(8)], (bits.wrapping_neg() % 8) as u8);
    if buf.capacity() - buf.len() < stream.len() {
        grow(buf, stream.len());
    }
    buf.extend_from_slice(stream);
    let Some(last) = buf.last_mut().filter(|_| free > 0) else { return FreeBits::default() };
    *last &= u8::MAX << free;
    FreeBits(free, *last)
}

/// Reserves `additional` bytes, rounded up to the allocator's next size class. This wastes at most a quarter of a large
/// buffer, whereas doubling wastes up to half.
#[cold]
fn grow(buf: &mut Vec<u8>, additional: usize) {
    let required = buf.len() + additional;
    let step = if required <= 128 { 16 } else { 1 << (usize::BITS - 3 - (required - 1).leading_zeros()) };
    let capacity = required.div_ceil(step) * step;
    buf.reserve_exact(capacity - buf.len());
}

#[derive(Debug, Clone)]
pub struct BitReader<'a> {
    data: &'a [u8],
    position: usize,
}

impl<'a> BitReader<'a> {
    pub fn new(data: &'a [u8]) -> Self {
        Self { data, position: 0 }
    }

    /// Returns the next bits, left-aligned. At least 57 are valid, and bits past the end are zero.
    #[inline(always)]
    pub fn peek(&self) -> u64 {
        let byte = self.position >> 3;
        let word = match self.data.get(byte..byte + 8).and_then(<[u8]>::first_chunk) {
            Some(eight) => u64::from_be_bytes(*eight),
            None => tail(self.data, byte),
        };
        word << (self.position & 7)
    }

    /// Advances by `n` bits.
    #[inline]
    pub fn skip(&mut self, n: u32) {
        self.position += n as usize;
    }

    /// Reads `n` bits, 1..=64.
    #[inline(always)]
    pub fn read(&mut self, n: u32) -> u64 {
        let (mut value, mut n) = (0, n);
        if n > 56 {
            (value, n) = (self.peek() >> 32 << (n - 32), n - 32);
            self.skip(32);
        }
        value |= self.peek() >> (64 - n);
        self.skip(n);
        value
    }

    #[inline]
    pub fn read_bit(&mut self) -> bool {
        self.read(1) == 1
    }

    /// The number of bits read so far.
    #[inline]
    pub(crate) fn position(&self) -> usize {
        self.position
    }

    /// The number of unread bits; 0 past the end.
    pub fn remaining(&self) -> usize {
        (self.data.len() * 8).saturating_sub(self.position)
    }

    /// Fails if the reader has advanced past the end of the data.
    #[inline]
    pub fn check_overrun(&self, part: &'static str) -> Result<(), Error> {
        if self.position > self.data.len() * 8 {
            return Err(Error::Truncated { len: self.data.len(), part });
        }
        Ok(())
    }
}

/// The last bytes of `data` from `byte` on, left-aligned. As a method, it would keep the reader out of registers.
#[cold]
#[inline]
fn tail(data: &[u8], byte: usize) -> u64 {
    let rest = data.get(byte..).unwrap_or_default();
    if let Some(last) = data.last_chunk() {
        return u64::from_be_bytes(*last).unbounded_shl(64 - 8 * rest.len() as u32);
    }
    rest.iter().zip((0..64).step_by(8).rev()).fold(0, |word, (byte, shift)| word | u64::from(*byte) << shift)
}

/// The bit widths that [`push_signed`] chooses from. A number's *class* is the index of its width.
const CLASSES: [u32; 5] = [0, 6, 12, 24, 64];

/// Appends a signed number: a unary class (`0`, `10`, `110`, `1110`, `1111`), then 0, 6, 12, 24 or 64 bits.
pub fn push_signed(buf: &mut Vec<u8>, free: &mut FreeBits, n: i64) {
    match CLASSES[..4].iter().position(|bits| fits(n, *bits)) {
        Some(0) => push_bits(buf, free, 0, 1),
        Some(class) => {
            let bits = CLASSES[class];
            push_bits(buf, free, (1 << (class + 1)) - 2, class as u32 + 1);
            push_bits(buf, free, n as u64 & ((1 << bits) - 1), bits);
        }
        None => {
            push_bits(buf, free, 0b1111, 4);
            push_bits(buf, free, n as u64, 64);
        }
    }
}

/// Reads a number written by [`push_signed`].
#[inline(always)]
pub fn read_signed(r: &mut BitReader<'_>) -> i64 {
    let class = r.peek().leading_ones().min(4);
    if class == 0 {
        r.skip(1);
        return 0;
    }
    r.skip((class + 1).min(4));
    let bits = CLASSES[class as usize];
    sign_extend(r.read(bits), bits)
}

/// Calls `apply` with each of `targets` and the next result of [`read_signed`]. It does not branch on the three shortest
/// classes, between which the buckets of a histogram change at random.
#[inline(always)]
pub(super) fn read_each_signed<T>(reader: &mut BitReader<'_>, targets: &mut [T], apply: impl Fn(&mut T, i64)) {
    // By the first three bits of a code: its length, and that of its prefix.
    const LENGTHS: u64 = u64::from_le_bytes([1, 1, 1, 1, 8, 8, 15, 0]);
    const PREFIXES: u64 = u64::from_le_bytes([0, 0, 0, 0, 2, 2, 3, 0]);
    const CODES_PER_WORD: usize = 3;
    let mut r = reader.clone();
    for group in targets.chunks_mut(CODES_PER_WORD) {
        let mut word = r.peek();
        for target in group {
            let [length, prefix] = [LENGTHS, PREFIXES].map(|table| u32::from((table >> (word >> 61 << 3)) as u8));
            if length == 0 {
                apply(target, read_signed(&mut r));
                word = r.peek();
            } else {
                // The code of 0 is its own value.
                apply(target, (word << prefix) as i64 >> (64 + prefix - length));
                word <<= length;
                r.skip(length);
            }
        }
    }
    *reader = r;
}

/// Appends a timestamp delta-of-delta: a unary class (`0`, `10`, `110`, `1110`, `1111`), then 0, 5, 9, 16 or 33 bits.
#[inline]
pub fn push_dod(buf: &mut Vec<u8>, free: &mut FreeBits, dod: i64) {
    let (prefix, prefix_len, bits) = match dod {
        0 => return push_bits(buf, free, 0, 1),
        -16..=15 => (0b10, 2, 5),
        -256..=255 => (0b110, 3, 9),
        -32768..=32767 => (0b1110, 4, 16),
        _ => (0b1111, 4, 33),
    };
    let low = dod as u64 & ((1 << bits) - 1);
    push_bits(buf, free, (prefix << bits) | low, prefix_len + bits);
}

/// Reads a delta-of-delta written by [`push_dod`]. `word` must be the current result of `r.peek()`.
#[inline(always)]
pub fn read_dod(r: &mut BitReader<'_>, word: u64) -> i64 {
    let (prefix, bits) = match word.leading_ones() {
        0 => {
            r.skip(1);
            return 0;
        }
        1 => (2, 5),
        2 => (3, 9),
        3 => (4, 16),
        _ => (4, 33),
    };
    r.skip(prefix + bits);
    sign_extend(word << prefix >> (64 - bits), bits)
}

/// Whether `n` fits in `bits` bits of two's complement. Only 0 fits in zero bits.
#[inline]
pub fn fits(n: i64, bits: u32) -> bool {
    if bits == 0 { n == 0 } else { sign_extend(n as u64, bits) == n }
}

/// Sign-extends the low `bits` (1..=64) of `raw`.
#[inline]
pub fn sign_extend(raw: u64, bits: u32) -> i64 {
    ((raw << (64 - bits)) as i64) >> (64 - bits)
}

/// Consumes an unsigned LEB128 number from the front of `data`.
#[inline]
pub fn take_varint(data: &mut &[u8]) -> Result<u64, Error> {
    codec::take_varint(data).map_err(|e| match e {
        VarintError::Truncated => Error::Truncated { len: 0, part: "a varint" },
        VarintError::Overflow => Error::Malformed("a varint has more than 64 bits"),
    })
}

/// Consumes a zigzag varint from the front of `data`.
#[inline]
pub fn take_zigzag(data: &mut &[u8]) -> Result<i64, Error> {
    take_varint(data).map(unzigzag)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn bits_round_trip(fields in prop::collection::vec((any::<u64>(), 1u32..=64), 0..60)) {
            let (mut buf, mut free) = (Vec::new(), FreeBits::default());
            let masked = |v: u64, n: u32| v & (u64::MAX >> (64 - n));
            for (v, n) in &fields {
                push_bits(&mut buf, &mut free, masked(*v, *n), *n);
            }
            let mut r = BitReader::new(&buf);
            for (v, n) in &fields {
                prop_assert_eq!(r.read(*n), masked(*v, *n));
            }
            prop_assert!(r.check_overrun("test").is_ok() && r.remaining() < 8);
            r.skip(8);
            prop_assert!(r.check_overrun("test").is_err());
        }

        #[test]
        fn signed_numbers_and_varints_round_trip(numbers in prop::collection::vec((any::<i64>(), 0u32..64), 0..60)) {
            let (mut buf, mut free, mut bytes) = (Vec::new(), FreeBits::default(), Vec::new());
            let numbers: Vec<i64> = numbers.into_iter().map(|(n, shift)| n >> shift).collect();
            for n in &numbers {
                push_signed(&mut buf, &mut free, *n);
                push_zigzag(&mut bytes, *n);
            }
            let (mut r, mut rest) = (BitReader::new(&buf), &bytes[..]);
            for n in &numbers {
                prop_assert_eq!(read_signed(&mut r), *n);
                prop_assert_eq!(take_zigzag(&mut rest), Ok(*n));
            }
            prop_assert!(rest.is_empty());
        }
    }

    #[test]
    fn rejects_unterminated_varints() {
        assert!(take_varint(&mut &[0x80u8; 20][..]).is_err());
        assert!(take_varint(&mut &[0x80u8; 3][..]).is_err());
    }

    #[test]
    fn buffers_grow_by_a_quarter_at_most() {
        let (mut buf, mut free) = (Vec::new(), FreeBits::default());
        for _ in 0..2000 {
            push_bits(&mut buf, &mut free, 0xff, 8);
            assert!(buf.capacity() <= (buf.len() + 15).max(buf.len() * 5 / 4 + 1), "{} {}", buf.capacity(), buf.len());
        }
    }

    #[test]
    fn a_run_of_signed_numbers_round_trips_in_any_mix_of_classes() {
        let edges = [0, -32, 31, 32, -2048, 2047, -2049, 1 << 23, i64::MIN];
        let numbers = Vec::from_iter((0..729).flat_map(|n| [n % 9, n / 9 % 9, n / 81, n % 7]).map(|at| edges[at]));
        let (mut buf, mut free, mut found) = (Vec::new(), FreeBits::default(), vec![1; numbers.len()]);
        numbers.iter().for_each(|n| push_signed(&mut buf, &mut free, *n));
        let mut r = BitReader::new(&buf);
        read_each_signed(&mut r, &mut found, |target, n| *target = n);
        assert_eq!((found, r.remaining()), (numbers, usize::from(free.0)));
    }
}
