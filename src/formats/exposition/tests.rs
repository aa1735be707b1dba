//! Compares the parser with the recorded output of Prometheus' parsers, and checks its properties.

use base64::prelude::{BASE64_STANDARD, Engine};
use proptest::prelude::*;
use serde_json::Value;

use super::arbitrary::parse_arbitrary;
use super::*;
use metrolith_model::histogram::compacted;
use metrolith_model::{Histogram, Labels, METRIC_NAME, MetricType, ResetHint, Span};

/// Describes each entry in one line.
#[derive(Default)]
struct Lines {
    lines: Vec<String>,
    /// Prometheus' experimental `__type__` and `__unit__`, which follow from the metadata.
    adds_type_and_unit: bool,
    unit: String,
}

fn describe(mut pairs: Vec<(&str, &str)>, sample: &Sample<'_>) -> String {
    pairs.sort_unstable();
    format!("{:?}", (pairs, sample.value, sample.histogram, sample.timestamp, sample.start, sample.exemplars))
}

impl Visitor for Lines {
    fn sample(&mut self, sample: &Sample<'_>) -> Result<(), String> {
        let parsed: Pairs = sample.series.pairs()?;
        let mut pairs: Vec<_> = parsed.iter().map(|(name, value)| (&**name, &**value)).collect();
        let kind = Some(sample.series.kind).filter(|kind| *kind != MetricType::Unknown).map_or("", MetricType::as_str);
        for (name, value) in [("__type__", kind), ("__unit__", &self.unit)] {
            if self.adds_type_and_unit && !value.is_empty() {
                pairs.retain(|pair| pair.0 != name);
                pairs.push((name, value));
            }
        }
        self.lines.push(describe(pairs, sample));
        Ok(())
    }

    fn metadata(&mut self, Metadata { name, field, .. }: Metadata<'_>) -> Result<(), String> {
        self.lines.push(match field {
            Field::Type(kind) => format!("type {name} {}", kind.as_str()),
            Field::Help(help) => format!("help {name} {help}"),
            Field::Unit(unit) => {
                self.unit = unit.into();
                format!("unit {name} {unit}")
            }
        });
        Ok(())
    }
}

fn run(format: Format, body: &str, lenient: bool) -> Result<Vec<String>, String> {
    let mut lines = Lines::default();
    parse(format, body.as_bytes(), Options { lenient, ..Options::default() }, &mut lines).map(|()| lines.lines)
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn number(value: &Value) -> f64 {
    value.as_str().map_or(value.as_f64().unwrap_or(0.0), |text| text.parse().unwrap())
}

fn pair(value: &Value) -> (&str, &str) {
    (value[0].as_str().unwrap(), value[1].as_str().unwrap())
}

fn recorded_histogram(h: &Value) -> Histogram {
    let [(positive_spans, positive), (negative_spans, negative)] = ["positive", "negative"].map(|side| {
        let span = |span: &Value| Span { offset: number(&span[0]) as i32, length: number(&span[1]) as u32 };
        let mut counts: Vec<_> = list(&h[format!("{side}_counts")]).map(number).collect();
        for delta in list(&h[format!("{side}_deltas")]) {
            counts.push(counts.last().unwrap_or(&0.0) + number(delta));
        }
        (list(&h[format!("{side}_spans")]).map(span).collect(), counts)
    });
    compacted(Histogram {
        integer: h["kind"] == "integer",
        schema: number(&h["schema"]) as i32,
        reset_hint: if h["reset_hint"] == "gauge" { ResetHint::Gauge } else { ResetHint::Unknown },
        zero_threshold: number(&h["zero_threshold"]),
        zero_count: number(&h["zero_count"]),
        count: number(&h["count"]),
        sum: number(&h["sum"]),
        positive_spans,
        positive,
        negative_spans,
        negative,
        custom_values: list(&h["custom_values"]).map(number).collect(),
    })
}

/// `None` for a sample with a repeated label or an invalid name: Prometheus parses it, and then fails the scrape.
fn recorded_entry(entry: &Value) -> Option<String> {
    if let Some(field) = ["type", "help", "unit"].into_iter().find(|field| entry.get(field).is_some()) {
        let (name, text) = pair(&entry[field]);
        return Some(format!("{field} {name} {text}"));
    }
    let mut pairs: Vec<_> = list(&entry["labels"]).map(pair).collect();
    let (_, name) = pairs.iter_mut().find(|pair| pair.0 == METRIC_NAME).unwrap();
    // By mistake, Prometheus makes a line's indentation part of the metric name.
    *name = name.trim_start();
    if name.is_empty() || name.contains('\u{fffd}') || pairs.windows(2).any(|two| two[0].0 == two[1].0) {
        return None;
    }
    let exemplar = |exemplar: &Value| Exemplar {
        labels: Labels::from_pairs(list(&exemplar["labels"]).map(pair)),
        value: number(&exemplar["value"]),
        timestamp: exemplar["timestamp_ms"].as_i64(),
    };
    let histogram = entry.get("histogram").map(recorded_histogram);
    let sample = Sample {
        value: number(&entry["value"]),
        histogram: histogram.as_ref(),
        timestamp: entry["timestamp_ms"].as_i64(),
        start: entry["start_ms"].as_i64().unwrap_or(0),
        exemplars: &list(&entry["exemplars"]).map(exemplar).collect::<Vec<_>>(),
        ..Sample::default()
    };
    Some(describe(pairs, &sample))
}

fn check_case(case: &Value) -> Result<(), String> {
    let decoded = || BASE64_STANDARD.decode(case["input_base64"].as_str().unwrap_or_default()).unwrap();
    let body = case["input"].as_str().map_or_else(decoded, Vec::from);
    let is_on = |option: &str| case["options"][option] == true;
    let options = Options {
        ignore_native_histograms: is_on("ignore_native_histograms"),
        always_classic: is_on("always_classic"),
        convert_to_nhcb: is_on("convert_to_nhcb"),
        start_timestamps: is_on("start_timestamps"),
        lenient: false,
    };
    let format_of = |header: &Value| Format::of_content_type(header.as_str().unwrap_or_default());
    let format = format_of(&case["content_type"]).or_else(|_| format_of(&case["options"]["fallback"]));
    let mut got = Lines { adds_type_and_unit: is_on("type_and_unit_labels"), ..Lines::default() };
    let result = format.and_then(|format| parse(format, &body, options, &mut got));

    let entries: Vec<_> = list(&case["entries"]).filter(|entry| entry.get("comment").is_none()).collect();
    let mut want: Vec<_> = entries.iter().map_while(|entry| recorded_entry(entry)).collect();
    let must_fail = case.get("error").is_some() || want.len() < entries.len();
    if must_fail && case["name"] == "edge/trailing_space" {
        // Prometheus yields the sample before it fails on the space.
        want.pop();
    }
    match (0..=want.len()).map(|at| (got.lines.get(at), want.get(at))).find(|(got, want)| got != want) {
        None if result.is_err() == must_fail => Ok(()),
        difference => Err(format!("{}: {result:?}; got, wanted: {difference:?}", case["name"])),
    }
}

#[test]
fn agrees_with_prometheus_on_every_recorded_case() {
    let Some(shared) = metrolith_fixtures::shared() else { return };
    let (mut count, mut failures) = (0, Vec::new());
    for file in ["text", "openmetrics", "protobuf", "content_type"] {
        let cases = std::fs::read(shared.join(format!("ingest/testdata/exposition_{file}.json"))).unwrap();
        let cases: Value = serde_json::from_slice(&cases).unwrap();
        count += list(&cases).count();
        failures.extend(list(&cases).filter_map(|case| check_case(case).err()));
    }
    assert!(count >= 399 && failures.is_empty(), "{} of {count} failed:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn errors_name_the_line() {
    let error = run(Format::Text, "a{b=\"x\ny\"} 1\n\nc{d} 2\ne 3\n", false).unwrap_err();
    assert_eq!(error, "line 4: expected `=` after the label name, found \"} 2\"");
    assert!(run(Format::OpenMetrics, "a 1\n", false).unwrap_err().starts_with("line 2: `# EOF` is missing"));
    assert!(run(Format::Text, "a 1\na{b=\"\",b=\"\"} 1", true).unwrap_err().starts_with("line 2: the label \"b\""));
}

#[test]
fn lenient_parsing_reads_pasted_text_or_says_why_not() {
    let clean = run(Format::Text, "# HELP a b\n# TYPE a untyped\na{c=\"d\"} 1\n", false);
    let pasted = "\u{feff}# HELP a b\r\n\r\n# note\r\n # TYPE a  Unknown \r\n\ta{ c=\"d\" } 1 ";
    for format in [Format::Text, Format::OpenMetrics] {
        assert_eq!(run(format, pasted, true), clean);
        assert!(run(format, "# HELP a b\ra 1\r", true).unwrap_err().contains("CR alone"));
        assert!(run(format, "a 1\n\0b 2\n", true).is_err());
    }
}

#[test]
fn an_expected_name_does_not_match_a_longer_series() {
    for longer in ["ab 1", "a{b=\"c\"} 1", "a {b=\"c\"} 1", "a  {b=\"c\"} 1"] {
        parse_arbitrary(format!("\0{longer}\na 2\n").as_bytes());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn the_short_path_rounds_as_the_standard_library(text in r"[0-9]{1,12}(\.[0-9]{1,8})?(e[+-][0-2][0-9])?") {
        match syntax::plain_tail(format!(" {text}\nrest").as_bytes()) {
            Some(got) => prop_assert_eq!(got, (text.parse().unwrap(), &b"rest"[..])),
            None => prop_assert!(text.len() > 15 || text.contains('e')),
        }
    }

    #[test]
    fn damaged_bodies_keep_the_invariants(
        seed in prop::sample::select(&["text", "openmetrics", "protobuf"][..]),
        options: u8,
        edits in prop::collection::vec(any::<(usize, usize)>(), 0..4),
    ) {
        // A packaged crate has no corpus.
        let path = format!("{}/fuzz/corpus/exposition/{seed}", metrolith_fixtures::root().display());
        let mut data = std::fs::read(path).unwrap_or_else(|_| b"\0a{b=\"c\"} 1\n# EOF\n".to_vec());
        let length = data.len();
        edits.into_iter().for_each(|(to, from)| data[to % length] = data[from % length]);
        data[0] = options;
        parse_arbitrary(&data);
    }
}
