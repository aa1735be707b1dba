//! Rollups as JSON, one series per line. `format.md` describes the fields.
//!
//! *Invariants:* a line gives back every number with the same bits, except the payload of a NaN that is no stale marker.
//! The order of keys does not matter.
//!
//! *Not here:* choosing the hours (`query::lookups::export`), files (`cli`).

use std::collections::BTreeMap;
use std::io::BufRead;
use std::sync::Arc;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::block::RollupSeries;
use crate::model::hours::{Summary, whole_hours};
use crate::model::number::format_json;
use crate::model::{Columns, Histogram, Labels, ResetHint, Span, TimeRange, TimeRanges, is_stale, stale_nan};

/// How the name of a file of rollups ends, unless the user chose it.
pub(crate) const FILE_SUFFIX: &str = "rollups.jsonl.gz";
/// The fields that tell these lines from other JSON. VictoriaMetrics' lines have `metric` too.
const OWN_FIELDS: [&str; 3] = ["\"metrolith_rollup\"", "\"hours\"", "\"samples\""];
const VERSION: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RollupLine {
    metrolith_rollup: u32,
    metric: BTreeMap<String, String>,
    hours: Vec<Hour>,
    samples: Vec<Sample>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Hour {
    first_ts: i64,
    last_ts: i64,
    count: u32,
    first: Number,
    last: Number,
    min: Number,
    max: Number,
    sum: Number,
    lost: Number,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Sample {
    ts: i64,
    /// The sum, if the sample is a histogram.
    value: Number,
    #[serde(skip_serializing_if = "Option::is_none")]
    histogram: Option<Box<Buckets>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start_ts: Option<i64>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Buckets {
    integer: bool,
    schema: i32,
    reset_hint: u8,
    zero_threshold: Number,
    zero_count: Number,
    count: Number,
    positive_spans: Vec<(i32, u32)>,
    positive: Vec<Number>,
    negative_spans: Vec<(i32, u32)>,
    negative: Vec<Number>,
    custom_values: Vec<Number>,
}

/// A float as a string, because JSON has no NaN or infinity.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
struct Number(f64);

impl From<Number> for String {
    fn from(Number(v): Number) -> Self {
        if is_stale(v) { "stale".to_owned() } else { format_json(v) }
    }
}

impl TryFrom<String> for Number {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parsed = if text == "stale" { Ok(stale_nan()) } else { text.parse() };
        parsed.map(Self).map_err(|_| format!("{text:?} is not a number"))
    }
}

/// Whether a text that begins with `start` holds rollups.
pub(crate) fn is_rollups(start: &[u8]) -> bool {
    let Some(fields) = after(content(start), "{") else { return false };
    let fields = after_labels(fields).unwrap_or(fields);
    OWN_FIELDS.iter().any(|field| after(fields, field).is_some())
}

/// The fields that follow `metric`, if that is the first.
fn after_labels(fields: &[u8]) -> Option<&[u8]> {
    let labels = after(after(fields, "\"metric\"")?, ":")?;
    let mut values = serde_json::Deserializer::from_slice(labels).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    after(&labels[values.byte_offset()..], ",")
}

fn after<'a>(text: &'a [u8], token: &str) -> Option<&'a [u8]> {
    text.trim_ascii_start().strip_prefix(token.as_bytes())
}

/// Reads a line into the empty `line`, or all lines of an object that was indented, as by `jq`. False at the end.
pub(crate) fn read_line(mut input: impl BufRead, line: &mut Vec<u8>) -> std::io::Result<bool> {
    input.read_until(b'\n', line)?;
    let mut is_open = content(line) == b"{";
    while is_open {
        let start = line.len();
        is_open = input.read_until(b'\n', line)? > 0 && line[start] != b'}';
    }
    Ok(!line.is_empty())
}

/// Returns `None` for a blank line.
pub(crate) fn parse_line(line: &[u8]) -> Result<Option<RollupSeries>, String> {
    match content(line) {
        [] => Ok(None),
        json => serde_json::from_slice::<RollupLine>(json).map_err(|e| e.to_string())?.into_series().map(Some),
    }
}

fn content(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text).trim_ascii()
}

impl RollupLine {
    pub(crate) fn of(RollupSeries { labels, tails, hours }: &RollupSeries) -> Self {
        let hour = |s: &Summary| {
            let [first, last, min, max, sum, lost] = [s.first, s.last, s.min, s.max, s.sum, s.lost].map(Number);
            Hour { first_ts: s.first_t, last_ts: s.last_t, count: s.count, first, last, min, max, sum, lost }
        };
        let sample = |at: usize| Sample {
            ts: tails.timestamps[at],
            value: Number(tails.values[at]),
            histogram: tails.histogram(at).map(|h| Box::new(Buckets::of(h))),
            start_ts: Some(tails.start(at)).filter(|start| *start != 0),
        };
        Self {
            metrolith_rollup: VERSION,
            metric: labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            hours: hours.iter().map(hour).collect(),
            samples: (0..tails.len()).map(sample).collect(),
        }
    }

    pub(crate) fn labels(&self) -> Labels {
        Labels::from_pairs(&self.metric)
    }

    pub(crate) fn hour_count(&self) -> usize {
        self.hours.len()
    }

    fn into_series(self) -> Result<RollupSeries, String> {
        let summary = |h: &Hour| {
            let [first, last, min, max, sum, lost] = [h.first, h.last, h.min, h.max, h.sum, h.lost].map(|n| n.0);
            Summary { first_t: h.first_ts, last_t: h.last_ts, count: h.count, first, last, min, max, sum, lost }
        };
        let hours: Vec<Summary> = self.hours.iter().map(summary).collect();
        let end_of = |hour: &Summary| whole_hours(TimeRange::new(hour.first_t, hour.first_t)).end;
        let is_in_hour = |t: i64| {
            let hour = hours.get(hours.partition_point(|hour| end_of(hour) < t));
            hour.is_some_and(|hour| whole_hours(hour.span()).contains(t))
        };
        let checks = [
            (self.metrolith_rollup == VERSION, "this version of the format is not supported"),
            (!self.metric.contains_key("") && self.metric.values().any(|v| !v.is_empty()), "the labels are invalid"),
            (hours.iter().all(|h| (h.first_t..=end_of(h)).contains(&h.last_t)), "a summary is not within one hour"),
            (hours.is_sorted_by(|a, b| a.last_t < b.first_t), "the hours do not ascend"),
            (self.samples.is_sorted_by(|a, b| a.ts < b.ts), "the samples do not ascend"),
            (self.samples.iter().all(|sample| is_in_hour(sample.ts)), "a sample is in none of the hours"),
        ];
        if let Some((_, reason)) = checks.into_iter().find(|(holds, _)| !holds) {
            return Err(reason.into());
        }
        let (labels, mut tails) = (self.labels(), Columns::default());
        for Sample { ts, value, histogram, start_ts } in self.samples {
            match histogram {
                Some(buckets) => tails.push_histogram(ts, Arc::new(buckets.with_sum(value.0)?)),
                None => tails.push_float(ts, value.0),
            }
            tails.set_last_start(start_ts.unwrap_or(0));
        }
        Ok(RollupSeries { labels, tails, hours })
    }
}

impl Buckets {
    fn of(h: &Histogram) -> Self {
        let spans = |spans: &[Span]| spans.iter().map(|span| (span.offset, span.length)).collect();
        let numbers = |values: &[f64]| values.iter().copied().map(Number).collect();
        Self {
            integer: h.integer,
            schema: h.schema,
            reset_hint: h.reset_hint as u8,
            zero_threshold: Number(h.zero_threshold),
            zero_count: Number(h.zero_count),
            count: Number(h.count),
            positive_spans: spans(&h.positive_spans),
            positive: numbers(&h.positive),
            negative_spans: spans(&h.negative_spans),
            negative: numbers(&h.negative),
            custom_values: numbers(&h.custom_values),
        }
    }

    fn with_sum(&self, sum: f64) -> Result<Histogram, String> {
        let spans = |spans: &[(i32, u32)]| spans.iter().map(|&(offset, length)| Span { offset, length }).collect();
        let floats = |numbers: &[Number]| numbers.iter().map(|number| number.0).collect();
        let mut counts = self.positive.iter().chain(&self.negative).chain([&self.count, &self.zero_count]);
        if self.integer && counts.any(|count| count.0.fract() != 0.0 || count.0 > (1u64 << 53) as f64) {
            return Err("a count of an integer histogram is not an integer up to 2^53".into());
        }
        let h = Histogram {
            integer: self.integer,
            schema: self.schema,
            reset_hint: ResetHint::from_u8(self.reset_hint),
            zero_threshold: self.zero_threshold.0,
            zero_count: self.zero_count.0,
            count: self.count.0,
            sum,
            positive_spans: spans(&self.positive_spans),
            positive: floats(&self.positive),
            negative_spans: spans(&self.negative_spans),
            negative: floats(&self.negative),
            custom_values: floats(&self.custom_values),
        };
        h.validate().map(|()| h)
    }
}

/// The hours of `series` that pass `keep`, with their samples.
pub(crate) fn with_hours(series: &RollupSeries, mut keep: impl FnMut(&Summary) -> bool) -> RollupSeries {
    let (hours, mut tails) = (Vec::from_iter(series.hours.iter().copied().filter(|h| keep(h))), Columns::default());
    let times: TimeRanges = hours.iter().map(|hour| whole_hours(hour.span())).collect();
    tails.append_where(&series.tails, |t| times.contains(t));
    RollupSeries { labels: series.labels.clone(), tails, hours }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of `format.md`, which later releases must go on reading.
    fn example() -> &'static str {
        include_str!("format.md").lines().find(|line| is_rollups(line.as_bytes())).unwrap()
    }

    #[test]
    fn a_line_keeps_every_bit() {
        let mut series = parse_line(example().as_bytes()).unwrap().unwrap();
        assert_eq!(serde_json::to_string(&RollupLine::of(&series)).unwrap(), example());
        let (t, values) = (series.hours[0].last_t, [-0.0, 5e-324, f64::MAX, f64::NEG_INFINITY, 0.1 + 0.2, stale_nan()]);
        values.into_iter().zip(1..).for_each(|(v, n)| series.tails.push_float(t + n, v));
        let (positive_spans, positive) = (vec![Span { offset: 1, length: 1 }], vec![0.5]);
        let h = Histogram { schema: -53, count: 0.5, sum: 7.0, positive_spans, positive, ..Histogram::default() };
        series
            .tails
            .push_histogram(t + 9, Arc::new(Histogram { custom_values: vec![2.5], reset_hint: ResetHint::Reset, ..h }));
        series.tails.set_last_start(3);
        let back = parse_line(&serde_json::to_vec(&RollupLine::of(&series)).unwrap()).unwrap().unwrap();
        assert_eq!(format!("{back:?}"), format!("{series:?}"));
        assert!(is_stale(back.tails.values[6]));
    }

    #[test]
    fn the_order_of_keys_and_indentation_do_not_matter() {
        let clean = format!("{:?}", parse_line(example().as_bytes()));
        for first in ["hours", "metric", "metrolith_rollup", "samples"] {
            let mut json: serde_json::Value = serde_json::from_str(example()).unwrap();
            json.sort_all_objects();
            let mut fields = Vec::from_iter(json.as_object().unwrap().clone());
            fields.sort_by_key(|(name, _)| name != first);
            let json = serde_json::Value::Object(fields.into_iter().collect());
            for text in [format!("{json}\n{json}"), format!("{json:#}\n{json:#}\n")] {
                assert!(is_rollups(text.as_bytes()), "{text}");
                let (mut input, mut line, mut read) = (text.as_bytes(), Vec::new(), Vec::new());
                while read_line(&mut input, &mut line).unwrap() {
                    read.push(format!("{:?}", parse_line(&std::mem::take(&mut line))));
                }
                assert_eq!(read, [clean.as_str(); 2]);
            }
        }
        assert!(!is_rollups(br#"{"metric":{"hours":"1","samples":"2"},"values":[1],"timestamps":[1]}"#));
    }

    #[test]
    fn an_inconsistent_line_is_rejected() {
        for (from, to, reason) in [
            ("rollup\":1", "rollup\":2", "version"),
            ("\"last_ts\":17", "\"last_ts\":18", "one hour"),
            ("\"ts\":17", "\"ts\":16", "none of the hours"),
            ("\"21.5\"", "\"21,5\"", "not a number"),
            ("__name__", "", "labels"),
            ("]}", "", "EOF"),
        ] {
            let error = parse_line(example().replace(from, to).as_bytes()).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
