//! VictoriaMetrics' native export. Fixed-size numbers are big-endian; signed ones are in zigzag form.
//!
//! ```text
//! stream = i64 min time, i64 max time, { u32 length, name, u32 length, block }
//! name   = metric name, { label name, label value }
//! block  = varint min time, varint max time, varint first value, uvarint rows, varint scale,
//!          u8 time encoding, u8 value encoding, u8 precision bits, uvarint length, times, uvarint length, values
//! ```
//!
//! Each string of a name ends with the byte 0x01. Inside a string, the bytes 0x00 to 0x02 are escaped as 0x00 followed
//! by the digit `0`, `1` or `2`. A sample's value is an integer *mantissa* times ten to the power of the block's scale.
//!
//! Blocks of older releases, such as 1.79, have neither max time nor precision bits. The stream has no version field,
//! so the decoder tries both layouts on the first block, and keeps the one that consumes exactly that block's bytes.
//!
//! *Invariants:* every length is checked before memory is reserved for it. The format has no checksum and no end
//! marker, so a stream that is cut exactly between two blocks looks complete.
//!
//! *Not here:* VictoriaMetrics' data directory.

use std::fmt::Display;
use std::io::{BufRead, Read};

use zstd::bulk::Decompressor;

use super::series::{Pairs, build_labels};
use super::sink::Sink;
use super::{Error, Options};
use metrolith_model::codec::{read_varint, unzigzag};
use metrolith_model::{METRIC_NAME, TimeRange, stale_nan};

const HEADER_BYTES: usize = 16;
const MAX_PART_BYTES: usize = 1 << 20;
const MAX_ROWS: u64 = 16_384;
const MAX_VARINT_BYTES: usize = 10;
const STALE_MANTISSA: i64 = i64::MAX - 1;

pub(super) fn decode(name: &str, input: &mut dyn BufRead, options: &Options, sink: &mut Sink) -> Result<(), Error> {
    let mut stream = Stream { name, input, offset: 0 };
    let (mut series, mut bytes) = (Vec::new(), Vec::new());
    let mut bound = || stream.array().map(|bytes| unzigzag(u64::from_be_bytes(bytes)));
    let range = TimeRange::new(bound()?, bound()?);
    let zstd = Decompressor::new().map_err(|error| Error::io("start the zstd decoder", error))?;
    let mut block = Block { layout: None, zstd, decompressed: Vec::new(), times: Vec::new(), mantissas: Vec::new() };
    let mut known = options.known_series("native");
    while !sink.is_stopped() && !stream.is_at_end()? {
        let offset = stream.part(&mut series)?;
        let pairs = parse_name(&series).map_err(|reason| broken(name, offset, reason))?;
        let offset = stream.part(&mut bytes)?;
        let scale = block.parse(&bytes).map_err(|reason| broken(name, offset, reason))?;
        // The report counts a block of this format as one line.
        sink.count_line();
        let samples = block.times.iter().zip(&block.mantissas).map(|(t, m)| (*t, scale.apply(*m)));
        match known.labels(&series, 0, || build_labels(&pairs, &options.extra_labels)) {
            Ok(labels) => sink.push(labels, samples.filter(|(t, _)| range.contains(*t))),
            // Skip only this block: the stream is not damaged, because VictoriaMetrics allows non-UTF-8 labels.
            Err(reason) => sink.skip("block", reason),
        }
    }
    Ok(())
}

/// Whether `start` is a header followed by a series name, or the header of an export without series.
pub(super) fn is_native(start: &[u8]) -> bool {
    let Some(rest) = start.get(HEADER_BYTES..) else { return false };
    let Some((length, rest)) = rest.split_first_chunk() else { return rest.is_empty() && start.starts_with(&[0, 0]) };
    let length = u32::from_be_bytes(*length) as usize;
    length <= MAX_PART_BYTES && rest.get(..length).is_none_or(|name| parse_name(name).is_ok())
}

fn broken(name: &str, offset: u64, reason: impl Display) -> Error {
    let advice = "export again from /api/v1/export/native, or use JSON lines";
    Error::invalid(format_args!("{name}, byte {offset}"), format_args!("{reason}; {advice}"))
}

struct Stream<'a> {
    name: &'a str,
    input: &'a mut dyn BufRead,
    offset: u64,
}

impl Stream<'_> {
    fn is_at_end(&mut self) -> Result<bool, Error> {
        loop {
            match self.input.fill_buf().map(<[u8]>::is_empty) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                result => return result.map_err(|error| self.io_error(error)),
            }
        }
    }

    /// Reads a length and that many bytes. Returns the offset of those bytes.
    fn part(&mut self, out: &mut Vec<u8>) -> Result<u64, Error> {
        let length = u32::from_be_bytes(self.array()?) as usize;
        let offset = self.offset;
        if length > MAX_PART_BYTES {
            return Err(broken(self.name, offset - 4, format_args!("the length {length} is above 1 MiB")));
        }
        self.read(length, out).map(|()| offset)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let mut bytes = Vec::with_capacity(N);
        self.read(N, &mut bytes).map(|()| std::array::from_fn(|i| bytes[i]))
    }

    fn read(&mut self, length: usize, out: &mut Vec<u8>) -> Result<(), Error> {
        out.clear();
        let result = Read::take(&mut *self.input, length as u64).read_to_end(out);
        self.offset += out.len() as u64;
        if result.map_err(|error| self.io_error(error))? < length {
            return Err(broken(self.name, self.offset, "the export is truncated"));
        }
        Ok(())
    }

    fn io_error(&self, error: std::io::Error) -> Error {
        Error::io(format_args!("read {}, byte {}", self.name, self.offset), error)
    }
}

fn parse_name(name: &[u8]) -> Result<Pairs<'static>, &'static str> {
    let mut parts = name.strip_suffix(&[1]).ok_or("the series name has no terminator")?.split(|b| *b == 1);
    let mut pairs = Pairs::new();
    pairs.push((METRIC_NAME.as_bytes().into(), unescape(parts.next().unwrap_or_default())?.into()));
    while let Some(label) = parts.next() {
        pairs.push((unescape(label)?.into(), unescape(parts.next().ok_or("a label has no value")?)?.into()));
    }
    Ok(pairs)
}

fn unescape(part: &[u8]) -> Result<Vec<u8>, &'static str> {
    let (mut out, mut bytes) = (Vec::with_capacity(part.len()), part.iter());
    while let Some(&byte) = bytes.next() {
        out.push(match byte {
            0 => bytes.next().filter(|b| matches!(b, b'0'..=b'2')).ok_or("a label has an invalid escape")? - b'0',
            _ => byte,
        });
    }
    Ok(out)
}

#[derive(Clone, Copy, PartialEq)]
enum Layout {
    Current,
    Old,
}

/// The columns of the current block.
struct Block {
    /// Known after the first block.
    layout: Option<Layout>,
    zstd: Decompressor<'static>,
    decompressed: Vec<u8>,
    times: Vec<i64>,
    mantissas: Vec<i64>,
}

impl Block {
    fn parse(&mut self, bytes: &[u8]) -> Result<Scale, String> {
        match self.layout {
            Some(layout) => self.parse_as(layout, bytes),
            None => self
                .parse_as(Layout::Current, bytes)
                .or_else(|reason| self.parse_as(Layout::Old, bytes).or(Err(reason))),
        }
    }

    fn parse_as(&mut self, layout: Layout, bytes: &[u8]) -> Result<Scale, String> {
        let mut block = Cursor(bytes);
        let min_time = block.varint()?;
        let max_time = if layout == Layout::Old { i64::MAX } else { block.varint()? };
        let (first_value, rows) = (block.varint()?, block.uvarint()?);
        if !(1..=MAX_ROWS).contains(&rows) {
            return Err(format!("the block has {rows} rows, not 1 to {MAX_ROWS}"));
        }
        let exponent = i16::try_from(block.varint()?).map_err(|_| "the block's scale is out of range")?;
        let (time_encoding, value_encoding) = (block.byte()?, block.byte()?);
        let precision_bits = if layout == Layout::Old { 64 } else { block.byte()? };
        let (times, values) = (block.bytes()?, block.bytes()?);
        if !(1..=64).contains(&precision_bits) || min_time > max_time || !block.0.is_empty() {
            return Err("the block's header is invalid".into());
        }
        self.column(time_encoding, times, min_time, rows as usize)?;
        // `column` always decodes into `mantissas`, so move the times out before decoding the values.
        std::mem::swap(&mut self.times, &mut self.mantissas);
        self.column(value_encoding, values, first_value, rows as usize)?;
        if precision_bits < 64 {
            // With `-precisionBits`, times are lossy too. VictoriaMetrics repairs them like this when it reads them.
            let mut previous = min_time;
            for t in &mut self.times {
                previous = (*t).clamp(previous, max_time);
                *t = previous;
            }
            self.times[rows as usize - 1] = max_time;
        } else if layout == Layout::Current && !self.times.iter().chain([&max_time]).is_sorted() {
            return Err("the block's timestamps are out of order or outside its time range".into());
        }
        self.layout = Some(layout);
        Ok(Scale::new(exponent))
    }

    /// Decodes a column of `rows` times or values into `self.mantissas`.
    ///
    /// The encodings are: 1 and 5, deltas of deltas; 2, a constant delta; 3, a constant; 4 and 6, deltas. The data of
    /// encodings 1 and 4 is compressed with zstd.
    fn column(&mut self, encoding: u8, data: &[u8], first: i64, rows: usize) -> Result<(), String> {
        let mut data = Cursor(data);
        if matches!(encoding, 1 | 4) {
            let limit = rows * MAX_VARINT_BYTES;
            self.decompressed.resize(limit, 0);
            let length = self.zstd.decompress_to_buffer(data.0, self.decompressed.as_mut_slice());
            let length = length.map_err(|error| format!("cannot decompress into at most {limit} bytes: {error}"))?;
            data = Cursor(&self.decompressed[..length]);
        }
        let mut delta = match encoding {
            2 => data.varint()?,
            1 | 3..=6 => 0,
            _ => return Err(format!("the block has the unknown encoding {encoding}")),
        };
        let mut value = first;
        self.mantissas.clear();
        self.mantissas.push(value);
        for _ in 1..rows {
            match encoding {
                1 | 5 => delta = delta.wrapping_add(data.varint()?),
                4 | 6 => delta = data.varint()?,
                _ => {}
            }
            value = value.wrapping_add(delta);
            self.mantissas.push(value);
        }
        if data.0.is_empty() { Ok(()) } else { Err("the block has more data than rows".into()) }
    }
}

/// The power of ten that the values of a block share.
struct Scale {
    power: f64,
    is_negative: bool,
}

impl Scale {
    /// Multiplies two correctly rounded powers as Go's `math.Pow10` does, to get the same last digit.
    fn new(exponent: i16) -> Self {
        let power = |n: u16| format!("1e{n}").parse().unwrap_or(f64::INFINITY);
        let n = exponent.unsigned_abs();
        Self { power: power(n / 32 * 32) * power(n % 32), is_negative: exponent < 0 }
    }

    fn apply(&self, mantissa: i64) -> f64 {
        match mantissa {
            i64::MAX => f64::INFINITY,
            i64::MIN => f64::NEG_INFINITY,
            STALE_MANTISSA => stale_nan(),
            _ if self.is_negative => mantissa as f64 / self.power,
            _ => mantissa as f64 * self.power,
        }
    }
}

/// The unread part of a block.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    const TOO_SHORT: &'static str = "the block is shorter than its header says";

    fn byte(&mut self) -> Result<u8, &'static str> {
        self.0.split_off_first().copied().ok_or(Self::TOO_SHORT)
    }

    fn bytes(&mut self) -> Result<&'a [u8], &'static str> {
        let length = usize::try_from(self.uvarint()?).map_err(|_| Self::TOO_SHORT)?;
        self.0.split_off(..length).ok_or(Self::TOO_SHORT)
    }

    fn uvarint(&mut self) -> Result<u64, &'static str> {
        read_varint(|| self.byte().ok()).map_err(|_| "a number in the block is cut off, or has more than 64 bits")
    }

    fn varint(&mut self) -> Result<i64, &'static str> {
        self.uvarint().map(unzigzag)
    }
}
