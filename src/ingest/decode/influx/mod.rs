//! Turns Influx line protocol into series, named as VictoriaMetrics names them: `measurement_field{tags}`.
//!
//! *Invariants:* a line is stored whole or counted as invalid. Only its text fields are skipped, and they are counted.
//!
//! *Not here:* the syntax (`lines`), statuses (`api::http::write::influx`).

mod lines;

use std::borrow::Cow;

use hashbrown::{HashMap, HashSet};

use self::lines::{LineError, Lines, Point, Tags};
use super::DecodeLimits;
use crate::limits::admit::describe;
use metrolith_formats::known::{KnownSeries, TenantCache};
use metrolith_model::labels::push_canonical;
use metrolith_model::{Batch, BatchBuilder, Labels, METRIC_NAME, SampleRow};

/// How many invalid lines a report describes.
const MAX_EXAMPLES: usize = 3;

#[derive(Default)]
pub struct Options {
    /// Nanoseconds per unit of the timestamps. If `None`, the size of each timestamp tells its unit.
    pub unit_ns: Option<i64>,
    /// The time of lines without one.
    pub now_ms: i64,
    /// Labels for the database or bucket that the lines are sent to. They replace no tag.
    pub destination: Vec<(String, String)>,
    /// Whether such a label gets the prefix `influx_` while a tag of its name has another value, or is left out.
    pub tells_senders_apart: bool,
    /// These replace tags of the same names.
    pub extra_labels: Labels,
    /// Whether the field `value` is named after its measurement alone.
    pub has_bare_value: bool,
    pub limits: DecodeLimits,
    /// Knows the tags of earlier lines, and learns those of this body.
    pub cache: TenantCache,
}

impl Options {
    /// Names every option that [`tag_labels`] reads.
    fn known_series(&self) -> KnownSeries {
        let format = if self.tells_senders_apart { "Influx, with senders apart" } else { "Influx" };
        let destination = self.destination.iter().flat_map(|(name, value)| [name.as_str(), value]);
        self.cache.begin([format, self.extra_labels.canonical()].into_iter().chain(destination))
    }
}

/// What was left out of the batch.
#[derive(Debug, Default)]
pub struct Report {
    pub text_fields: u64,
    pub invalid_lines: u64,
    /// The numbers and faults of the first invalid lines.
    pub examples: Vec<String>,
    /// Points that differ from another only by a part of a millisecond, and the series of one.
    pub collapsed: u64,
    pub first_collapsed: Option<String>,
}

/// The unit that the parameter `precision` names.
pub fn unit_ns(precision: &str) -> Option<i64> {
    match precision {
        "ns" | "n" => Some(1),
        "us" | "u" | "µ" => Some(1000),
        "ms" => Some(1_000_000),
        "s" => Some(1_000_000_000),
        "m" => Some(60_000_000_000),
        "h" => Some(3_600_000_000_000),
        _ => None,
    }
}

/// Adds the valid lines of `body` to `builder`. Fails only if the batch grows beyond the limits.
pub fn decode(body: &[u8], options: &Options, builder: &mut BatchBuilder) -> Result<Report, String> {
    let (mut lines, mut point) = (Lines::new(body), Point::default());
    let (mut known, mut tags) = (options.known_series(), Tags::new());
    let (mut report, DecodeLimits { series, text_bytes, .. }) = (Report::default(), &options.limits);
    let (mut fractions, mut name) = (Vec::new(), String::new());
    while let Some(line) = lines.seek() {
        let text = lines.series_text(known.expected_length(line));
        let line_tags = known.labels(text, 0, || tag_labels(text, &mut tags, options));
        let valid = lines.read(&mut point, line_tags.is_ok().then_some(text.len())).and_then(|()| {
            if point.fields.iter().all(|(_, value)| value.is_none()) {
                report.text_fields += point.fields.len() as u64;
                return Err(LineError("only numbers and booleans are stored, and the line has none", line));
            }
            let tags = line_tags.map_err(|fault| LineError(fault, line))?;
            let time = time_ms(point.time, options).map_err(|fault| LineError(fault, line))?;
            Ok((LineTags::of(tags), time))
        });
        let Ok((line_tags, (t, fraction_ns))) =
            valid.inspect_err(|error| report.add_invalid(&body[..body.len() - line.len()], lines.read_of(line), error))
        else {
            continue;
        };
        for (field, value) in &point.fields {
            let Some(v) = *value else {
                report.text_fields += 1;
                continue;
            };
            fractions.push(fraction_ns);
            builder.float(SampleRow { t, v, start: 0 });
            line_tags.end_series(metric_name(&point.measurement, field, options, &mut name), builder);
            // Every field repeats the tags, so a small body can make a huge batch.
            if builder.batch.series.len() > *series || builder.batch.labels.len() > *text_bytes {
                return Err(format!(
                    "more than {series} fields or {text_bytes} bytes of labels: send fewer lines, or raise write.max_body_bytes"
                ));
            }
        }
    }
    if fractions.is_empty() && body.starts_with(b"#") && !body.contains(&b'\n') {
        report.add_invalid(&[], body, &LineError("the body is one comment: use curl --data-binary, not -d", body));
    }
    if fractions.iter().any(|fraction| *fraction != fractions[0]) {
        report.count_collapsed(&builder.batch, &fractions);
    }
    Ok(report)
}

impl Report {
    /// Heads take such points for repeats. They report those whose values differ.
    fn count_collapsed(&mut self, batch: &Batch, fractions: &[i64]) {
        let (mut first, mut seen) = (HashMap::with_capacity(fractions.len()), HashSet::new());
        for ((row, sample), fraction) in batch.series.iter().zip(&batch.samples).zip(fractions) {
            let (value, own) = *first.entry((row.hash, sample.t)).or_insert((sample.v, fraction));
            if own != fraction && value == sample.v && seen.insert((row.hash, sample.t, fraction)) {
                self.collapsed += 1;
                self.first_collapsed.get_or_insert_with(|| describe(batch.labels_of(row)));
            }
        }
    }

    /// `before` is the body up to the line.
    fn add_invalid(&mut self, before: &[u8], line: &[u8], error: &LineError<'_>) {
        self.invalid_lines += 1;
        if self.examples.len() < MAX_EXAMPLES {
            let breaks = |text| memchr::memchr_iter(b'\n', text).count();
            let first = breaks(before) + 1;
            self.examples.push(match breaks(line) {
                0 => format!("line {first}: {error}"),
                more => format!("lines {first} to {}, which a quoted string joins: {error}", first + more),
            });
        }
    }
}

/// Also returns the nanoseconds that are cut off.
fn time_ms(time: Option<i64>, options: &Options) -> Result<(i64, i64), &'static str> {
    let (time, unit_ns) = match (time, options.unit_ns) {
        (None, _) | (Some(0), None) => return Ok((options.now_ms, 0)),
        (Some(time), Some(unit_ns)) => (time, unit_ns),
        // Correct for any time from 1974 on.
        (Some(time), None) => match time.unsigned_abs().ilog10() {
            17.. => (time, 1),
            14.. => (time, 1000),
            11.. => (time, 1_000_000),
            _ => (time, 1_000_000_000),
        },
    };
    let time_ns = time.checked_mul(unit_ns).ok_or("the timestamp is out of range: check the parameter precision")?;
    Ok((time_ns.div_euclid(1_000_000), time_ns.rem_euclid(1_000_000)))
}

/// The labels that the fields of a line share. `tags` only lends its allocation.
fn tag_labels<'a>(series: &'a [u8], tags: &mut Tags<'a>, options: &'a Options) -> Result<Labels, &'static str> {
    Lines::new(series).tags(tags).map_err(|LineError(fault, _)| fault)?;
    tags.retain(|(_, value)| !value.is_empty());
    for (name, value) in options.destination.iter().filter(|(_, value)| !value.is_empty()) {
        let mut name = Cow::from(name);
        while options.tells_senders_apart && tags.iter().any(|(tag, own)| *tag == name && own != value) {
            name = format!("influx_{name}").into();
        }
        tags.insert(0, (name, value.into()));
    }
    tags.extend(options.extra_labels.iter().map(|(name, value)| (name.into(), value.into())));
    if tags.iter().any(|(name, _)| name == METRIC_NAME) {
        return Err("a tag must not be named __name__");
    }
    // The sort is stable, so the last tag of a name wins.
    tags.sort_by(|a, b| a.0.cmp(&b.0));
    // `Labels::from_sorted` would keep a buffer of the longest line's size in each thread.
    let mut canonical = String::with_capacity(series.len());
    for (name, value) in tags.chunk_by(|a, b| a.0 == b.0).filter_map(|equal| equal.last()) {
        push_canonical(&mut canonical, name, value);
    }
    Labels::from_canonical(&canonical).ok_or("an extra label has no name")
}

/// The labels that the fields of a line share, in canonical form.
struct LineTags<'a> {
    /// Those that sort before the metric name.
    before: &'a str,
    after: &'a str,
    count: usize,
}

impl<'a> LineTags<'a> {
    fn of(tags: &'a Labels) -> Self {
        let mut rest = tags.iter();
        while rest.clone().next().is_some_and(|(name, _)| name < METRIC_NAME) {
            rest.next();
        }
        let (before, after) = tags.canonical().split_at(tags.canonical().len() - rest.rest().len());
        Self { before, after, count: tags.len() }
    }

    fn end_series(&self, metric: &str, builder: &mut BatchBuilder) {
        let labels = &mut builder.batch.labels;
        let from = labels.len();
        labels.push_str(self.before);
        push_canonical(labels, METRIC_NAME, metric);
        labels.push_str(self.after);
        builder.end_written_series(from, None, self.count + 1);
    }
}

/// `buffer` only lends its allocation.
fn metric_name<'a>(measurement: &'a str, field: &'a str, options: &Options, buffer: &'a mut String) -> &'a str {
    match (measurement, field) {
        ("", _) => field,
        (_, "value") if options.has_bare_value => measurement,
        _ => {
            buffer.clear();
            buffer.extend([measurement, "_", field]);
            buffer
        }
    }
}

/// For fuzzing: panics unless `body` yields a valid batch.
#[cfg(any(test, feature = "testkit"))]
pub fn decode_arbitrary(body: &[u8]) {
    let options = Options { limits: DecodeLimits::for_body_size(64 << 10), ..Options::default() };
    let mut builder = BatchBuilder::new(&metrolith_model::TenantId::anonymous());
    let is_within_limits = decode(body, &options, &mut builder).is_ok();
    let (batch, bounds) = builder.finish();
    assert!(!is_within_limits || batch.labels.len() <= options.limits.text_bytes);
    assert!(batch.samples.iter().all(|sample| sample.v.is_finite()));
    for row in &batch.series {
        let labels = Labels::from_canonical(batch.labels_of(row));
        assert!(labels.is_some_and(|labels| labels.has(METRIC_NAME) && labels.len() <= bounds.max_labels));
    }
}

#[cfg(test)]
mod tests;
