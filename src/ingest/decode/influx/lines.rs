//! The syntax of Influx line protocol: `measurement[,tag=value…] field=value[,field=value…] [time]`.
//!
//! *Invariants:* after an invalid line, reading goes on with the next. Only names with escapes allocate.
//!
//! *Not here:* series names and the unit of times (`influx`).

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use metrolith_formats::exposition::syntax::plain_integer;

/// Bounds the memory of one line.
const MAX_PAIRS: usize = 65_536;
/// How much of the input an error quotes.
const MAX_QUOTED_BYTES: usize = 100;

/// The bytes that may end a name or begin an escape.
static ENDS_PLAIN_TEXT: [bool; 256] = {
    let (mut table, mut byte) = ([false; 256], 0);
    while byte < table.len() {
        table[byte] = matches!(byte as u8, b'\\' | b',' | b' ' | b'=' | b'\n');
        byte += 1;
    }
    table
};

pub(super) type Tags<'a> = Vec<(Cow<'a, str>, Cow<'a, str>)>;

/// One line without its tags. Its vector is reused for the next.
#[derive(Default)]
pub(super) struct Point<'a> {
    pub(super) measurement: Cow<'a, str>,
    /// `None` stands for a string that is not a number.
    pub(super) fields: Vec<(Cow<'a, str>, Option<f64>)>,
    pub(super) time: Option<i64>,
}

/// What is wrong with a line, and the input from there on.
#[derive(Debug, Clone, Copy)]
pub(super) struct LineError<'a>(pub(super) &'static str, pub(super) &'a [u8]);

impl fmt::Display for LineError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy(&self.1[..self.1.len().min(MAX_QUOTED_BYTES)]);
        write!(f, "{}, at {:?}", self.0, text.lines().next().unwrap_or_default())
    }
}

pub(super) struct Lines<'a> {
    rest: &'a [u8],
}

impl<'a> Lines<'a> {
    pub(super) fn new(body: &'a [u8]) -> Self {
        Self { rest: body }
    }

    /// Skips blank lines and comments. Returns the input from the next point on, if there is one.
    pub(super) fn seek(&mut self) -> Option<&'a [u8]> {
        loop {
            self.rest = self.rest.trim_ascii_start();
            match self.rest {
                [] => return None,
                // A byte order mark.
                [0xef, 0xbb, 0xbf, rest @ ..] => self.rest = rest,
                [b'#', ..] => _ = self.take_until(|byte| matches!(byte, b'\n' | b'\r')),
                _ => return Some(self.rest),
            }
        }
    }

    /// What has been read since [`Self::seek`] returned `line`.
    pub(super) fn read_of(&self, line: &'a [u8]) -> &'a [u8] {
        &line[..line.len() - self.rest.len()]
    }

    /// The measurement and tags of the next line, if that is valid: the text before the first space without an escape.
    /// `expected_length` is that of an earlier such text, with which the line begins.
    pub(super) fn series_text(&self, expected_length: Option<usize>) -> &'a [u8] {
        if let Some((text, [b' ', ..])) = expected_length.map(|length| self.rest.split_at(length))
            && !text.ends_with(b"\\")
        {
            return text;
        }
        let mut end = 0;
        while let Some(found) = memchr::memchr3(b' ', b'\n', b'\\', &self.rest[end..]) {
            end += found;
            match self.rest[end..] {
                [b'\\', b' ' | b'\\', ..] => end += 2,
                [b'\\', ..] => end += 1,
                _ => return &self.rest[..end],
            }
        }
        self.rest
    }

    /// Reads the tags of a [`Self::series_text`].
    pub(super) fn tags(mut self, tags: &mut Tags<'a>) -> Result<(), LineError<'a>> {
        self.name(false)?;
        self.read_tags(tags)
    }

    /// Reads a line. If the caller has found its [`Self::series_text`] valid, it passes its length.
    pub(super) fn read(&mut self, point: &mut Point<'a>, series_length: Option<usize>) -> Result<(), LineError<'a>> {
        let series = self.read_series(point, series_length);
        let result = series.and_then(|()| self.read_fields(point)).and_then(|()| self.read_time(point));
        if result.is_err() {
            self.skip_line();
        }
        result
    }

    /// Line breaks within strings do not end the line, or their text would be read as points.
    fn skip_line(&mut self) {
        self.take_until(|byte| matches!(byte, b'\n' | b'='));
        while self.eat(b'=') {
            self.string();
            self.take_until(|byte| matches!(byte, b'\n' | b'='));
        }
    }

    fn read_series(&mut self, point: &mut Point<'a>, length: Option<usize>) -> Result<(), LineError<'a>> {
        let line = self.rest;
        point.measurement = self.name(false)?;
        match length {
            Some(length) => self.rest = &line[length..],
            None => self.read_tags(&mut Tags::new())?,
        }
        match self.take_until(|byte| !matches!(byte, b' ' | b'\t')) {
            [] => Err(LineError("expected a space and fields after the measurement and tags", line)),
            _ => Ok(()),
        }
    }

    fn read_tags(&mut self, tags: &mut Tags<'a>) -> Result<(), LineError<'a>> {
        tags.clear();
        while self.eat(b',') {
            let key = self.key("expected tag=value", tags.len())?;
            tags.push((key, self.name(false)?));
        }
        Ok(())
    }

    fn read_fields(&mut self, point: &mut Point<'a>) -> Result<(), LineError<'a>> {
        point.fields.clear();
        loop {
            let field = self.rest;
            let key = self.key("expected field=value", point.fields.len())?;
            let value = if self.rest.starts_with(b"\"") {
                finite(self.string().ok_or(LineError("the string has no closing quote", field))?)
            } else {
                let invalid = LineError("expected a finite number, a boolean or a quoted string", field);
                Some(unquoted_value(self.take_until(ends_value)).ok_or(invalid)?)
            };
            point.fields.push((key, value));
            if !self.eat(b',') {
                return Ok(());
            }
        }
    }

    fn read_time(&mut self, point: &mut Point<'a>) -> Result<(), LineError<'a>> {
        // Left unread after an error, so that `skip_line` sees any strings in it.
        let mut ahead = Self::new(self.rest);
        point.time = match ahead.take_until(|byte| matches!(byte, b'\n' | b'\r')).trim_ascii() {
            [] => None,
            text => Some(integer(text).ok_or(LineError("expected an integer timestamp or the line's end", text))?),
        };
        *self = ahead;
        Ok(())
    }

    /// Reads the key of a tag or field with its `=`. `count` is the number of pairs before it.
    fn key(&mut self, expected: &'static str, count: usize) -> Result<Cow<'a, str>, LineError<'a>> {
        let (pair, key) = (self.rest, self.name(true)?);
        if count >= MAX_PAIRS {
            return Err(LineError("too many tags or fields", pair));
        }
        if !key.is_empty() && self.eat(b'=') { Ok(key) } else { Err(LineError(expected, pair)) }
    }

    fn name(&mut self, is_key: bool) -> Result<Cow<'a, str>, LineError<'a>> {
        let (input, mut end, mut has_escapes) = (self.rest, 0, false);
        loop {
            end += input[end..].iter().take_while(|byte| !ENDS_PLAIN_TEXT[usize::from(**byte)]).count();
            match input[end..] {
                [b'\\', b',' | b' ' | b'=' | b'\\', ..] => (end, has_escapes) = (end + 2, true),
                [] | [b',' | b' ' | b'\n', ..] => break,
                [b'=', ..] if is_key => break,
                _ => end += 1,
            }
        }
        self.rest = &input[end..];
        let text = str::from_utf8(&input[..end]).map_err(|_| LineError("expected UTF-8", input))?;
        Ok(if has_escapes { unescape(text).into() } else { text.into() })
    }

    /// Reads a quoted string, which may span lines, and leaves its escapes. Reads nothing unless it ends properly.
    fn string(&mut self) -> Option<&'a [u8]> {
        let (inside, mut end) = (self.rest.strip_prefix(b"\"")?, 0);
        while *inside.get(end)? != b'"' {
            end += if inside[end] == b'\\' { 2 } else { 1 };
        }
        self.rest = Some(&inside[end + 1..]).filter(|after| after.first().copied().is_none_or(ends_value))?;
        Some(&inside[..end])
    }

    fn eat(&mut self, byte: u8) -> bool {
        let is_next = self.rest.first() == Some(&byte);
        self.rest = &self.rest[usize::from(is_next)..];
        is_next
    }

    fn take_until(&mut self, is_end: impl Fn(u8) -> bool) -> &'a [u8] {
        let (taken, rest) = self.rest.split_at(self.rest.iter().copied().position(is_end).unwrap_or(self.rest.len()));
        self.rest = rest;
        taken
    }
}

fn ends_value(byte: u8) -> bool {
    byte == b',' || byte.is_ascii_whitespace()
}

/// A backslash before any other character stays.
fn unescape(text: &str) -> String {
    let (mut chars, mut plain) = (text.chars().peekable(), String::with_capacity(text.len()));
    while let Some(c) = chars.next() {
        plain.push(chars.next_if(|next| c == '\\' && matches!(next, ',' | ' ' | '=' | '\\')).unwrap_or(c));
    }
    plain
}

fn unquoted_value(text: &[u8]) -> Option<f64> {
    match text {
        b"t" | b"T" | b"true" | b"True" | b"TRUE" => Some(1.0),
        b"f" | b"F" | b"false" | b"False" | b"FALSE" => Some(0.0),
        [digits @ .., b'i'] => integer(digits).map(|n| n as f64),
        [digits @ .., b'u'] => parse::<u64>(digits).map(|n| n as f64),
        _ => finite(text),
    }
}

fn finite(text: &[u8]) -> Option<f64> {
    plain_integer(text).map(|n| n as f64).or_else(|| parse::<f64>(text).filter(|v| v.is_finite()))
}

fn integer(text: &[u8]) -> Option<i64> {
    plain_integer(text).or_else(|| parse(text))
}

fn parse<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}
