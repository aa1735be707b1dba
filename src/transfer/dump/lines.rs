//! Splits text into lines of bounded length, strips byte order marks and trailing white space, and parses numbers.
//!
//! *Invariants:* only one line is in memory. Only the last line can lack a line break.
//!
//! *Not here:* whether that line is cut off (`truncation`).

use std::fmt::Display;
use std::io::{self, BufRead};

use super::sink::Sink;
use super::{Error, Options};
pub(super) use metrolith_formats::exposition::syntax::{UTF8_BOM, excerpt, parse_value, parse_whole_time};

/// The maximum length of a line, and the advice that the error gives for a longer one.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    pub(super) bytes: usize,
    advice: &'static str,
}

pub(super) const TEXT_LIMIT: Limit = Limit { bytes: 1 << 20, advice: "check that the file has the format given" };
pub(super) const JSON_LIMIT: Limit = Limit { bytes: 64 << 20, advice: "export again with max_rows_per_line=100000" };

pub(super) struct Lines<'a> {
    name: &'a str,
    input: &'a mut dyn BufRead,
    limit: Limit,
    line: Vec<u8>,
    number: u64,
}

impl<'a> Lines<'a> {
    pub(super) fn new(name: &'a str, input: &'a mut dyn BufRead, limit: Limit) -> Self {
        Self { name, input, limit, line: Vec::new(), number: 0 }
    }

    /// The next line that is not blank, without trailing white space. `None` at the end, or once `sink` has stopped.
    pub(super) fn next(&mut self, sink: &mut Sink) -> Result<Option<&[u8]>, Error> {
        while !sink.is_stopped() && self.read()? {
            sink.count_line();
            if !self.current().is_empty() {
                return Ok(Some(self.current()));
            }
        }
        Ok(None)
    }

    /// Like [`Self::next`], but keeps blank lines and white space.
    pub(super) fn next_untrimmed(&mut self, sink: &mut Sink) -> Result<Option<&[u8]>, Error> {
        if sink.is_stopped() || !self.read()? {
            return Ok(None);
        }
        sink.count_line();
        let line = self.line.strip_prefix(UTF8_BOM).unwrap_or(&self.line);
        let ([line @ .., b'\r', b'\n'] | [line @ .., b'\n'] | line) = line;
        Ok(Some(line))
    }

    /// Whether the line that was read last ends with a line break.
    pub(super) fn has_line_break(&self) -> bool {
        self.line.ends_with(b"\n")
    }

    /// The line that [`Self::next`] returned last.
    pub(super) fn current(&self) -> &[u8] {
        trim(&self.line)
    }

    /// The number of the line that was read last.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// An error at the line that was read last.
    pub(super) fn error(&self, reason: impl Display) -> Error {
        self.error_at(self.number.max(1), reason)
    }

    pub(super) fn error_at(&self, line: u64, reason: impl Display) -> Error {
        Error::invalid(format_args!("{}, line {line}", self.name), reason)
    }

    fn read(&mut self) -> Result<bool, Error> {
        let read = self.fill_line();
        read.map_err(|error| Error::io(format_args!("read {}, line {}", self.name, self.number + 1), error))?;
        if self.line.is_empty() {
            return Ok(false);
        }
        self.number += 1;
        let is_terminated = self.has_line_break();
        if self.number == 1 && is_utf16(&self.line) {
            return Err(self.error("the text is UTF-16; save it as UTF-8, or run `iconv -f UTF-16 -t UTF-8`"));
        }
        // A file with CR line endings reads as one line, which could parse as a comment or a row with extra columns.
        if self.number == 1 && !is_terminated && self.line.trim_ascii().contains(&b'\r') {
            return Err(self.error("lines end with CR alone; save the file with LF or CRLF line endings"));
        }
        if !is_terminated && self.line.len() > self.limit.bytes {
            let Limit { bytes, advice } = self.limit;
            return Err(self.error(format_args!("the line is longer than {} MiB; {advice}", bytes >> 20)));
        }
        Ok(true)
    }

    /// Reads up to a line break, or one byte beyond the limit. `read_until` would search without vector instructions.
    fn fill_line(&mut self) -> io::Result<()> {
        self.line.clear();
        loop {
            let available = match self.input.fill_buf() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result?,
            };
            let allowed = &available[..available.len().min(self.limit.bytes + 1 - self.line.len())];
            let length = memchr::memchr(b'\n', allowed).map_or(allowed.len(), |at| at + 1);
            self.line.extend_from_slice(&allowed[..length]);
            self.input.consume(length);
            if length == 0 || self.has_line_break() {
                return Ok(());
            }
        }
    }
}

/// Any line may have a byte order mark, because people concatenate files.
fn trim(line: &[u8]) -> &[u8] {
    line.strip_prefix(UTF8_BOM).unwrap_or(line).trim_ascii_end()
}

/// Whether text starts with a UTF-16 byte order mark, or with two ASCII characters in UTF-16.
pub(super) fn is_utf16(start: &[u8]) -> bool {
    matches!(start, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [1..128, 0, 1..128, 0, ..] | [0, 1..128, 0, 1..128, ..])
}

/// The whole milliseconds in the digits after the decimal mark of a second.
pub(super) fn fraction_ms(digits: &[u8]) -> i64 {
    digits.iter().chain(b"00").take(3).fold(0, |ms, digit| ms * 10 + i64::from(digit - b'0'))
}

/// Parses milliseconds. Refuses the seconds of the years 2001 to 2038, which would move samples to January 1970.
pub(super) fn parse_ms(text: &[u8]) -> Result<i64, String> {
    match parse_whole_time(text, "milliseconds")? {
        t @ 1_000_000_000..=0x7fff_ffff => Err(format!("expected milliseconds, but {t} looks like seconds")),
        t => Ok(t),
    }
}

pub(super) fn time_or_default(time_ms: Option<i64>, options: &Options) -> Result<i64, String> {
    time_ms.or(options.default_time_ms).ok_or_else(|| "the sample has no timestamp".into())
}
