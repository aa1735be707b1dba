//! Walks a body in the Prometheus text format or in OpenMetrics.
//!
//! *Invariants:* lines are counted only after an error. As in Prometheus, the order of lines is not checked, and the
//! last `# TYPE` applies to all that follows.
//!
//! *Not here:* the grammar of a sample (`syntax`), the conversion of histograms (`nhcb`).

use super::created::StartTimes;
use super::entry::{Exemplar, Field, Metadata, Options, Sample, Visitor};
use super::series::{Series, escaped_pairs, exemplar_labels};
use super::syntax::{
    Dialect, Point, UTF8_BOM, excerpt, expected, is_blank, name_length, parse_tail, plain_tail, scan_series,
    skip_blanks, split_line, split_string, unescape_utf8, utf8,
};
use metrolith_model::MetricType;

const MISSING_EOF: &str = "`# EOF` is missing, so the text may be truncated";

pub(super) fn parse(dialect: Dialect, body: &[u8], options: Options, visitor: &mut dyn Visitor) -> Result<(), String> {
    let mut parser = Parser {
        dialect,
        spacing: if options.lenient { Dialect::Prometheus } else { dialect },
        is_lenient: options.lenient,
        visitor,
        rest: body,
        kind: MetricType::Unknown,
        starts: (options.start_timestamps && dialect == Dialect::OpenMetrics).then(StartTimes::default),
    };
    parser.run().map_err(|stop| match stop {
        Stop::Refused(reason) if !options.lenient => reason,
        Stop::Refused(reason) | Stop::Malformed(reason) => {
            let line = memchr::memchr_iter(b'\n', &body[..body.len() - parser.rest.len()]).count() + 1;
            format!("line {line}: {reason}")
        }
    })
}

enum Stop {
    Malformed(String),
    /// By the visitor.
    Refused(String),
}

impl From<String> for Stop {
    fn from(reason: String) -> Self {
        Self::Malformed(reason)
    }
}

struct Parser<'a, 'v> {
    dialect: Dialect,
    /// The dialect whose rules for white space and comments apply.
    spacing: Dialect,
    is_lenient: bool,
    visitor: &'v mut dyn Visitor,
    /// The current line and all after it.
    rest: &'a [u8],
    kind: MetricType,
    starts: Option<StartTimes<'a>>,
}

impl<'a> Parser<'a, '_> {
    fn run(&mut self) -> Result<(), Stop> {
        let is_strict = self.spacing == Dialect::OpenMetrics;
        loop {
            self.rest = match self.rest {
                [] if is_strict => return Err(MISSING_EOF.to_owned().into()),
                [] => return Ok(()),
                // Some exporters send the unused end of their buffer.
                [0, ..] if !is_strict && !self.is_lenient => return Ok(()),
                [b' ' | b'\t' | b'\n', rest @ ..] if !is_strict => rest,
                [b'\r', rest @ ..] if self.is_lenient => rest,
                rest if self.is_lenient && rest.starts_with(UTF8_BOM) => &rest[UTF8_BOM.len()..],
                [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => return Err("the text is UTF-16; send UTF-8".to_owned().into()),
                b"# EOF" | b"# EOF\n" => return Ok(()),
                [b'#', ..] => self.comment()?,
                _ => self.sample()?,
            };
        }
    }

    fn split_line(&self, text: &'a [u8]) -> Result<(&'a [u8], &'a [u8]), String> {
        let (mut line, rest) = split_line(text);
        if self.is_lenient {
            line = line.trim_ascii_end();
            // Otherwise one comment could swallow the whole text.
            if line.contains(&b'\r') {
                return Err("lines end with CR alone; end them with LF or CRLF".into());
            }
        } else if rest.is_none() && self.dialect == Dialect::OpenMetrics {
            return Err(MISSING_EOF.into());
        }
        Ok((line, rest.unwrap_or_default()))
    }

    /// Parses the current line, and returns the lines after it.
    #[inline]
    fn sample(&mut self) -> Result<&'a [u8], Stop> {
        let offered = self.visitor.expected_series();
        let (length, is_expected) = match self.rest.strip_prefix(offered) {
            // The value must follow at once: a bare name may also be the start of `name {a="b"}`.
            Some([b' ', next, ..]) if !offered.is_empty() && *next != b'{' && !is_blank(next) => (offered.len(), true),
            _ => {
                let length = scan_series(self.rest, self.spacing, &mut |_, _| {})?;
                (length, self.rest[..length] == *offered)
            }
        };
        let (text, tail) = self.rest.split_at(length);
        let sample = Sample { series: Series { text, kind: self.kind }, is_expected, ..Sample::default() };
        match plain_tail(tail) {
            Some((value, rest)) if self.starts.is_none() => {
                self.visitor.sample(&Sample { value, ..sample }).map_err(Stop::Refused)?;
                Ok(rest)
            }
            _ => self.full_sample(sample, tail),
        }
    }

    fn full_sample(&mut self, mut sample: Sample<'a>, tail: &'a [u8]) -> Result<&'a [u8], Stop> {
        let (tail, rest) = self.split_line(tail)?;
        let tail = parse_tail(tail, self.dialect)?;
        if let Some(starts) = &mut self.starts {
            let Some(start) = starts.start_of(sample.series, rest)? else { return Ok(rest) };
            sample.start = start;
        }
        let (Point { value, timestamp }, exemplar) = (tail.point, tail.exemplar.map(parse_exemplar).transpose()?);
        let sample = Sample { value, timestamp, exemplars: exemplar.as_slice(), ..sample };
        self.visitor.sample(&sample).map_err(Stop::Refused)?;
        Ok(rest)
    }

    /// Parses the current line, and returns the lines after it.
    fn comment(&mut self) -> Result<&'a [u8], Stop> {
        let (offered, kind) = self.visitor.expected_metadata();
        if let Some(rest) = self.rest.strip_prefix(offered).filter(|_| !offered.is_empty() && self.starts.is_none()) {
            self.kind = kind.unwrap_or(self.kind);
            self.visitor.skip_metadata();
            return Ok(rest);
        }
        let (line, rest) = self.split_line(&self.rest[1..])?;
        let whole = &self.rest[..self.rest.len() - rest.len()];
        self.metadata(line, if whole.ends_with(b"\n") { whole } else { &[] })?;
        Ok(rest)
    }

    /// `line` is the part of `whole` between the `#` and the line feed.
    fn metadata(&mut self, line: &[u8], whole: &[u8]) -> Result<(), Stop> {
        let (is_strict, is_open_metrics) = (self.spacing == Dialect::OpenMetrics, self.dialect == Dialect::OpenMetrics);
        let words = self.after_blank(line).and_then(|line| skip_blanks(line, self.spacing).split_at_checked(4));
        let (keyword, rest) = match words.and_then(|(keyword, rest)| Some((keyword, self.after_blank(rest)?))) {
            Some(words @ (b"HELP" | b"TYPE", _)) => words,
            Some(words @ (b"UNIT", _)) if is_open_metrics => words,
            _ if !is_strict => return Ok(()),
            _ if line.starts_with(b" EOF") => return Err("there is text after `# EOF`".to_owned().into()),
            _ => return Err(expected("one space and HELP, TYPE, UNIT or EOF after `#`", line).into()),
        };
        let rest = skip_blanks(rest, self.spacing);
        let (escaped_name, text) =
            if rest.starts_with(b"\"") { split_string(rest)? } else { rest.split_at(name_length(rest, true)) };
        let text = match self.after_blank(text) {
            _ if escaped_name.is_empty() => return Err(expected("a metric name", rest).into()),
            Some(text) => text,
            None if is_strict => return Err(expected("a space after the metric name", text).into()),
            // Prometheus takes any byte for the separator.
            None => text.get(1..).unwrap_or_default(),
        };
        let (name, text) = (unescape_utf8(escaped_name, true)?, unescape_utf8(text, is_open_metrics)?);
        let field = match keyword {
            b"HELP" => Field::Help(&text),
            b"TYPE" => {
                self.kind = self.parse_type(&text)?;
                if let Some(starts) = &mut self.starts {
                    starts.begin_family(escaped_name);
                }
                Field::Type(self.kind)
            }
            _ if is_strict && !text.is_empty() && !name.strip_suffix(&*text).is_some_and(|n| n.ends_with('_')) => {
                let (name, unit) = (excerpt(escaped_name), excerpt(text.as_bytes()));
                return Err(format!("the metric name {name} does not end with its unit {unit}").into());
            }
            _ => Field::Unit(&text),
        };
        self.visitor.metadata(Metadata { name: &name, field, line: whole }).map_err(Stop::Refused)
    }

    fn after_blank<'t>(&self, text: &'t [u8]) -> Option<&'t [u8]> {
        match text {
            [b' ', rest @ ..] => Some(rest),
            [b'\t', rest @ ..] if self.spacing == Dialect::Prometheus => Some(rest),
            _ => None,
        }
    }

    fn parse_type(&self, word: &str) -> Result<MetricType, String> {
        let allows = |dialect| self.is_lenient || self.dialect == dialect;
        let tidied = self.is_lenient.then(|| word.trim_start().to_ascii_lowercase());
        Ok(match tidied.as_deref().unwrap_or(word) {
            "counter" => MetricType::Counter,
            "gauge" => MetricType::Gauge,
            "histogram" => MetricType::Histogram,
            "summary" => MetricType::Summary,
            "untyped" if allows(Dialect::Prometheus) => MetricType::Unknown,
            "unknown" if allows(Dialect::OpenMetrics) => MetricType::Unknown,
            "gaugehistogram" if allows(Dialect::OpenMetrics) => MetricType::GaugeHistogram,
            "info" if allows(Dialect::OpenMetrics) => MetricType::Info,
            "stateset" if allows(Dialect::OpenMetrics) => MetricType::StateSet,
            _ => return Err(expected("a type of this format, such as counter or gauge", word.as_bytes())),
        })
    }
}

/// Prometheus does not unescape the labels of an exemplar.
fn parse_exemplar((labels, Point { value, timestamp }): (&[u8], Point)) -> Result<Exemplar, String> {
    let pairs = escaped_pairs(labels)?.into_iter().map(|(name, value)| Ok((utf8(name)?, utf8(value)?)));
    Ok(Exemplar { labels: exemplar_labels(pairs.collect::<Result<_, String>>()?), value, timestamp })
}
