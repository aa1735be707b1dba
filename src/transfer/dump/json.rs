//! VictoriaMetrics' JSON lines: `{"metric":{"__name__":"up"},"values":[1],"timestamps":[1700000000000]}`.
//!
//! The scanner is our own because `serde_json` may round the last digit of a float, and refuses the bare `NaN` and
//! `Infinity` that Python writes and VictoriaMetrics reads.
//!
//! *Invariants:* the scanner is not recursive, so deep nesting cannot overflow the stack.
//! The values of unknown keys are skipped, not checked.
//!
//! *Not here:* line endings and encodings (`lines`).

use std::borrow::Cow;

use super::lines::{Lines, TEXT_LIMIT, excerpt, parse_ms, parse_value};
use super::series::{Pairs, build_labels};
use super::sink::Sink;
use super::{Error, Options};
use metrolith_formats::exposition::syntax::{expected, split_string};
use metrolith_formats::known::KnownSeries;
use metrolith_model::{Labels, stale_nan};

pub(super) fn decode(mut lines: Lines, options: &Options, sink: &mut Sink) -> Result<(), Error> {
    let (mut known, mut samples) = (options.known_series("JSON"), Samples::default());
    while let Some(line) = lines.next(sink)? {
        let metric = samples.read(line, &known);
        match metric.and_then(|text| known.labels(text, 0, || parse_metric(text, &options.extra_labels))) {
            Ok(labels) => sink.push(labels, samples.times.iter().copied().zip(samples.values.iter().copied())),
            Err(reason) => sink.skip("line", reason),
        }
    }
    Ok(())
}

#[derive(Default)]
struct Samples {
    times: Vec<i64>,
    values: Vec<f64>,
}

impl Samples {
    /// Reads the samples of a line, and returns the text of its series.
    fn read<'a>(&mut self, line: &'a [u8], known: &KnownSeries) -> Result<&'a [u8], String> {
        self.times.clear();
        self.values.clear();
        let mut metric = None;
        let mut json = Scanner(line);
        let object = json.list(b'{', b'}', |json| match json.key()? {
            b"metric" => json.series(known).map(|text| metric = Some(text)),
            b"values" => json.array(&mut self.values, sample_value),
            b"timestamps" => json.array(&mut self.times, parse_ms),
            _ => json.value().map(drop),
        });
        object.map_err(|fault| match json.0 {
            [] => "the line ends within its object: write each object on one line, as `jq -c` does".to_owned(),
            _ => fault,
        })?;
        if !json.0.is_empty() {
            return Err(expected("one object per line", json.0));
        }
        let metric = metric.ok_or("the key \"metric\" is missing")?;
        let (values, times) = (self.values.len(), self.times.len());
        if values != times || values == 0 {
            let rule = r#"the keys "values" and "timestamps" need equally many entries, at least one"#;
            return Err(format!("{rule}; found {values} and {times}"));
        }
        Ok(metric)
    }
}

/// The only NaN that VictoriaMetrics stores is the stale marker. It exports that as `null`, and vmctl sends it as `NaN`.
fn sample_value(text: &[u8]) -> Result<f64, String> {
    let value = match text {
        b"null" => f64::NAN,
        [b'"', word @ .., b'"'] => {
            let special = parse_value(word).ok().filter(|v| !v.is_finite());
            special.ok_or_else(|| expected("a number without quotes", word))?
        }
        _ => parse_value(text)?,
    };
    Ok(if value.is_nan() { stale_nan() } else { value })
}

fn parse_metric(text: &[u8], extra: &Labels) -> Result<Labels, String> {
    if text.len() > TEXT_LIMIT.bytes {
        return Err(format!("the labels are longer than {} MiB", TEXT_LIMIT.bytes >> 20));
    }
    let mut pairs = Pairs::new();
    Scanner(text).list(b'{', b'}', |json| {
        let name = json.key()?;
        match json.value()? {
            [b'"', value @ .., b'"'] => pairs.push((unescape(name)?, unescape(value)?)),
            b"null" => {}
            // VictoriaMetrics drops such a label, which merges different series.
            other => return Err(expected(&format!("a string as the value of the label {}", excerpt(name)), other)),
        }
        Ok(())
    })?;
    build_labels(&pairs, extra)
}

pub(super) fn unescape(text: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    if memchr::memchr(b'\\', text).is_none() {
        return Ok(text.into());
    }
    let string = serde_json::from_slice::<String>(&[b"\"", text, b"\""].concat());
    string.map(|string| string.into_bytes().into()).map_err(|_| format!("{} is not a valid JSON string", excerpt(text)))
}

/// The unread part of a line.
struct Scanner<'a>(&'a [u8]);

impl<'a> Scanner<'a> {
    fn accept(&mut self, byte: u8) -> bool {
        self.0 = self.0.trim_ascii_start();
        self.0.strip_prefix(&[byte]).map(|rest| self.0 = rest).is_some()
    }

    fn require(&mut self, byte: u8) -> Result<(), String> {
        if self.accept(byte) { Ok(()) } else { Err(expected(&format!("`{}`", char::from(byte)), self.0)) }
    }

    /// Calls `item` for each member of an object or array.
    fn list(
        &mut self,
        open: u8,
        close: u8,
        mut item: impl FnMut(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        self.require(open)?;
        if self.accept(close) {
            return Ok(());
        }
        loop {
            item(self)?;
            if !self.accept(b',') {
                return self.require(close);
            }
        }
    }

    fn array<T>(&mut self, out: &mut Vec<T>, parse: impl Fn(&[u8]) -> Result<T, String>) -> Result<(), String> {
        out.clear();
        self.list(b'[', b']', |json| parse(json.value()?).map(|item| out.push(item)))
    }

    /// Reads `"key":` and returns the key, still escaped.
    fn key(&mut self) -> Result<&'a [u8], String> {
        let key;
        (key, self.0) = split_string(self.0.trim_ascii_start())?;
        self.require(b':').map(|()| key)
    }

    /// Like [`Self::value`], but skips a text that is expected.
    fn series(&mut self, known: &KnownSeries) -> Result<&'a [u8], String> {
        let start = self.0.trim_ascii_start();
        match known.expected_length(start).map(|length| start.split_at(length)) {
            Some((text, rest @ [b',' | b'}', ..])) => {
                self.0 = rest;
                Ok(text)
            }
            _ => self.value(),
        }
    }

    /// Returns the text of the next value, whatever its type.
    fn value(&mut self) -> Result<&'a [u8], String> {
        let start = self.0.trim_ascii_start();
        let (mut rest, mut depth) = (start, 0usize);
        while let [byte, after @ ..] = rest {
            match byte {
                b'"' => {
                    rest = split_string(rest)?.1;
                    continue;
                }
                b',' | b'}' | b']' | b' ' | b'\t' if depth == 0 => break,
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth -= 1,
                _ => {}
            }
            rest = after;
        }
        self.0 = rest;
        match &start[..start.len() - rest.len()] {
            [] => Err(expected("a JSON value", start)),
            text => Ok(text),
        }
    }
}
