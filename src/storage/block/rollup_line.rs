//! The rollups of one series as JSON, which a node exports and the command line imports. The fields are described in
//! `transfer/format.md`.
//!
//! *Invariants:* a line gives back every number with the same bits, except the payload of a NaN that is no stale marker.
//!
//! *Not here:* finding the lines of a file (`transfer::rollups`), choosing the hours (`query::lookups::export`).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::RollupSeries;
use metrolith_model::hours::{Summary, whole_hours};
use metrolith_model::number::format_json;
use metrolith_model::spread::{STEPS, Spread};
use metrolith_model::{Columns, Histogram, Labels, ResetHint, Span, TimeRange, TimeRanges, is_stale, stale_nan};

const VERSION: u32 = 1;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RollupLine {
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
    #[serde(skip_serializing_if = "Option::is_none")]
    spread: Option<[u16; STEPS]>,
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

impl RollupLine {
    pub fn of(RollupSeries { labels, tails, hours }: &RollupSeries) -> Self {
        let hour = |s: &Summary| {
            let [first, last, min, max, sum, lost] = [s.first, s.last, s.min, s.max, s.sum, s.lost].map(Number);
            let spread = s.spread.is_known().then_some(s.spread.0);
            Hour { first_ts: s.first_t, last_ts: s.last_t, count: s.count, first, last, min, max, sum, lost, spread }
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

    pub fn labels(&self) -> Labels {
        Labels::from_pairs(&self.metric)
    }

    pub fn hour_count(&self) -> usize {
        self.hours.len()
    }

    pub fn into_series(self) -> Result<RollupSeries, String> {
        let summary = |h: &Hour| {
            let [first, last, min, max, sum, lost] = [h.first, h.last, h.min, h.max, h.sum, h.lost].map(|n| n.0);
            let (first_t, last_t, spread) = (h.first_ts, h.last_ts, Spread(h.spread.unwrap_or_default()));
            Summary { first_t, last_t, count: h.count, first, last, min, max, sum, lost, spread }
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
pub fn with_hours(series: &RollupSeries, mut keep: impl FnMut(&Summary) -> bool) -> RollupSeries {
    let (hours, mut tails) = (Vec::from_iter(series.hours.iter().copied().filter(|h| keep(h))), Columns::default());
    let times: TimeRanges = hours.iter().map(|hour| whole_hours(hour.span())).collect();
    tails.append_where(&series.tails, |t| times.contains(t));
    RollupSeries { labels: series.labels.clone(), tails, hours }
}
