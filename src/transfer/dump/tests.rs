//! Tests of the dump decoders, against the recorded output of Prometheus and VictoriaMetrics where there is some.

mod cached;
mod tables;

use std::io::{self, BufReader, Read};

use base64::prelude::{BASE64_STANDARD, Engine};
use proptest::prelude::*;
use serde_json::Value;

use super::*;
use metrolith_model::number::format_g;
use metrolith_model::{is_stale, stale_nan};

const NOW: i64 = 1_800_000_000_000;
const OPEN_METRICS: &str = "# TYPE a counter\na_total{b=\"é\"} 1 1.5 # {c=\"d\"} 2 3\n{\"e.f\"} 2 2\n# EOF\n";
const TEXT: &str = "# TYPE a histogram\na_bucket{le=\"1\"} 1 1500\nb 2\n";
const JSON: &str = "{\"metric\":{\"a\":\"\\u00e9\"},\"values\":[1,null],\"timestamps\":[1,2],\"x\":[{}]}\n";
const CSV: &str = "time,value,city\n2023-11-14T22:13:20.5+01:00,1,\"a,\"\"b\"\n2023-11-14T22:13:21Z,2,é\n";
const CSV_SPEC: &str = "1:time:rfc3339,2:metric:m,3:label:city";

fn show(labels: &Labels, t: i64, v: f64) -> String {
    format!("{labels} {} {t}", if is_stale(v) { "stale".into() } else { format_g(v) })
}

fn run_with(format: &Format, input: &[u8], options: &Options) -> Result<(Vec<String>, Report), Error> {
    let mut out = Vec::new();
    let report = decode(format, "f", &mut BufReader::with_capacity(61, input), options, &mut |labels, samples| {
        out.extend(samples.iter().map(|(t, v)| show(labels, *t, *v)));
        ControlFlow::Continue(())
    })?;
    assert_eq!(report.samples, out.len() as u64);
    Ok((out, report))
}

fn run(format: &Format, input: impl AsRef<[u8]>) -> Result<(Vec<String>, Report), Error> {
    run_with(format, input.as_ref(), &Options { default_time_ms: Some(NOW), ..Options::default() })
}

fn samples(format: &Format, input: impl AsRef<[u8]>) -> Vec<String> {
    let (samples, report) = run(format, input).unwrap();
    assert_eq!(report.examples, [""; 0]);
    samples
}

#[track_caller]
fn assert_fails(format: &Format, input: impl AsRef<[u8]>, start: &str) {
    let error = run(format, input).unwrap_err().to_string();
    assert!(error.starts_with(start), "{error}");
}

fn csv(spec: &str) -> Format {
    Format::Csv(CsvFormat::parse(spec).unwrap())
}

fn text_files() -> [(Format, &'static str); 4] {
    [
        (Format::OpenMetrics, OPEN_METRICS),
        (Format::PrometheusText, TEXT),
        (Format::JsonLines, JSON),
        (csv(CSV_SPEC), CSV),
    ]
}

fn recorded(file: &str) -> Option<Value> {
    let path = metrolith_fixtures::shared()?.join("ingest/testdata").join(file);
    Some(serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap())
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn string(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn recorded_sample(labels: &Value, time: &Value, value: &Value) -> String {
    let labels = match labels {
        Value::Object(map) => Labels::from_pairs(map.iter().map(|(name, value)| (name, string(value)))),
        pairs => Labels::from_pairs(list(pairs).iter().map(|pair| (string(&pair[0]), string(&pair[1])))),
    };
    // By mistake, Prometheus makes a line's indentation part of the metric name.
    let labels = labels.to_builder().set("__name__", labels.metric().trim_start()).build();
    show(&labels, time.as_i64().unwrap_or(NOW), string(value).parse().unwrap())
}

fn recorded_samples(entries: &Value) -> Vec<String> {
    let samples = list(entries).iter().filter(|entry| entry.get("labels").is_some());
    samples.map(|s| recorded_sample(&s["labels"], &s["timestamp_ms"], &s["value"])).collect()
}

#[test]
fn json_lines_and_csv_agree_with_victoria_metrics() {
    let (Some(json), Some(tables)) = (recorded("vm_import_json.json"), recorded("vm_import_csv.json")) else { return };
    assert!(!list(&json).is_empty() && !list(&tables).is_empty());
    for case in list(&json).iter().chain(list(&tables)) {
        let format =
            case["csv_format"].as_str().map_or(Ok(Format::JsonLines), |s| CsvFormat::parse(s).map(Format::Csv));
        assert_eq!(format.is_err(), case.get("error").is_some(), "{case}");
        if case["csv_format"] == "1:metric:m" && case["input"] == "1,2,3\n" {
            // VictoriaMetrics drops the surplus fields, and so reads `1,2` as 1.
            assert_eq!(run(&format.unwrap(), string(&case["input"])).unwrap().1.skipped_lines, 1);
        } else if case["name"] == "numeric_label_value_is_empty" {
            assert_eq!(run(&format.unwrap(), string(&case["input"])).unwrap().1.skipped_lines, 1);
        } else if let Ok(format) = format {
            // The recording prints every NaN alike. In JSON lines it is a stale marker.
            let nan = if matches!(format, Format::JsonLines) { " stale " } else { " NaN " };
            let expected: Vec<_> = recorded_samples(&case["samples"]).iter().map(|s| s.replace(" NaN ", nan)).collect();
            assert_eq!(run(&format, string(&case["input"])).unwrap().0, expected, "{case}");
        }
    }
}

#[test]
fn native_export_agrees_with_victoria_metrics() {
    let Some(case) = recorded("vm_import_native.json") else { return };
    let stream = BASE64_STANDARD.decode(string(&case["stream_base64"])).unwrap();
    let mut want = Vec::new();
    for series in list(&case["series"]) {
        let samples = list(&series["timestamps_ms"]).iter().zip(list(&series["values"]));
        want.extend(samples.map(|(t, v)| recorded_sample(&series["labels"], t, v)));
    }
    let mut got = samples(&Format::Native, &stream);
    got.sort();
    want.sort();
    assert_eq!(got, want);
    assert!(matches!(Format::detect("f", &stream, false), Some(Format::Native)));
}

/// Whether Prometheus' parser yields a sample that is refused here: one with a repeated label, an empty name, invalid
/// UTF-8 or an overflowed time, all of which Prometheus fails on later, or one with a raw line feed in a value.
fn has_refused_sample(case: &Value, input: &[u8]) -> bool {
    list(&case["entries"]).iter().any(|entry| {
        let labels: Vec<_> = list(&entry["labels"]).iter().map(|pair| (string(&pair[0]), string(&pair[1]))).collect();
        let is_raw = |value: &str| value.contains('\n') && memchr::memmem::find(input, value.as_bytes()).is_some();
        labels.windows(2).any(|pair| pair[0].0 == pair[1].0)
            || labels.iter().any(|label| *label == ("__name__", "") || label.1.contains('\u{fffd}') || is_raw(label.1))
            || entry["timestamp_ms"] == i64::MIN
    })
}

/// Whether Prometheus may have refused the input for what is tolerated here: a byte order mark, white space around a
/// line, a blank line, or a comment or metadata line that it rejects.
fn is_tolerated(input: &[u8], entries: usize) -> bool {
    // Each line before the one that Prometheus stopped at gave one entry.
    let text = String::from_utf8_lossy(input);
    let line = text.split('\n').nth(entries).unwrap_or("x");
    line.is_empty() || line != line.trim() || line.starts_with(['#', '\u{feff}'])
}

#[test]
fn text_formats_agree_with_prometheus() {
    for (format, file) in [(Format::PrometheusText, "text"), (Format::OpenMetrics, "openmetrics")] {
        let Some(cases) = recorded(&format!("exposition_{file}.json")) else { return };
        let (mut accepted, mut refused) = (0, 0);
        // Options are features of scraping.
        for case in list(&cases).iter().filter(|case| case.get("options").is_none()) {
            let encoded = || BASE64_STANDARD.decode(string(&case["input_base64"])).unwrap();
            let mut input = case["input"].as_str().map_or_else(encoded, Vec::from);
            let is_error = case.get("error").is_some();
            if is_error && is_tolerated(&input, list(&case["entries"]).len()) {
                continue;
            }
            // A bad sample must fail by itself, not for want of `# EOF`.
            if is_error && memchr::memmem::find(&input, b"# EOF").is_none() {
                if case["error"].to_string().contains("EOF") {
                    assert!(run(&format, &input).is_err(), "{case}");
                    continue;
                }
                input.extend(b"\n# EOF\n");
            }
            let got = run(&format, &input).ok().filter(|(_, report)| report.skipped_lines == 0).map(|(got, _)| got);
            // Prometheus silently stops at a line that starts with NUL.
            if is_error || has_refused_sample(case, &input) || input.windows(2).any(|pair| pair == b"\n\0") {
                assert_eq!(got, None, "{case}");
                refused += 1;
            } else {
                // Prometheus leaves this bound alone, because its metric has no `# TYPE` line.
                let normalised = |sample: &String| sample.replace(r#"h_bucket{le="1"}"#, r#"h_bucket{le="1.0"}"#);
                assert_eq!(got, Some(recorded_samples(&case["entries"]).iter().map(normalised).collect()), "{case}");
                accepted += 1;
            }
        }
        assert!(accepted > 40 && refused > 40, "{file}: {accepted} accepted, {refused} refused");
    }
}

#[test]
fn saved_files_give_the_same_samples_or_a_clear_error() {
    for (format, clean) in text_files() {
        let want = samples(&format, clean);
        assert_eq!(want.len(), 2);
        let endings = ["\r\n", "\n\n", " \t\n", " \r\n \r\n"].map(|ending| clean.replace('\n', ending));
        for saved in endings.into_iter().chain([format!("\u{feff}{clean}"), format!("\n{clean}"), clean.trim().into()])
        {
            assert_eq!(samples(&format, &saved), want, "{saved:?}");
        }
        for mark in ["\u{feff}", ""] {
            for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                let utf16: Vec<u8> = format!("{mark}{clean}").encode_utf16().flat_map(to_bytes).collect();
                assert_fails(&format, &utf16, "f, line 1: the text is UTF-16");
                assert!(Format::detect("f", &utf16, false).is_some());
            }
        }
        assert_fails(&format, clean.repeat(2).replace('\n', "\r"), "f, line 1: lines end with CR alone");
    }
}

#[test]
fn open_metrics_errors_name_the_line() {
    assert_fails(&Format::OpenMetrics, "a 1 1\n\nb x 1\n# EOF\n", "f, line 3: expected a value");
    assert_fails(&Format::OpenMetrics, "a 1 1\n# EOF\na 1 2\n# EOF\n", "f, line 3: there is text after");
    assert_fails(&Format::OpenMetrics, "a 1 1\na 1 2\n", "f, line 2: `# EOF` is missing");
    for length in 0..OPEN_METRICS.len() - 1 {
        assert_fails(&Format::OpenMetrics, &OPEN_METRICS.as_bytes()[..length], "f, line ");
    }
}

#[test]
fn bad_lines_are_counted_and_the_first_ten_explained() {
    let input = format!("a 1 1\n\nb 2\n{}c 3 3\n", "d{e} 1 1\n".repeat(12));
    let (got, report) = run_with(&Format::PrometheusText, input.as_bytes(), &Options::default()).unwrap();
    assert_eq!(got, ["a 1 1", "c 3 3"]);
    assert_eq!((report.lines, report.skipped_lines, report.examples.len()), (16, 13, 10));
    assert!(report.examples[0].starts_with("line 3: the sample has no timestamp"));
    // A first row with some data is no header, and a bad column costs the whole row.
    let (got, report) = run(&csv("1:metric:m,2:metric:n"), "1,x\n2,3\n").unwrap();
    assert_eq!((got.len(), report.skipped_lines), (2, 1));
}

#[test]
fn seconds_are_not_read_as_milliseconds() {
    let json = JSON.replace("[1,2]", "[1700000000,1700000060]");
    for (format, input) in [(Format::JsonLines, json.as_str()), (csv("1:time:unix_ms,2:metric:m"), "1700000000,1")] {
        let (got, report) = run(&format, input).unwrap();
        assert!(got.is_empty() && report.examples[0].ends_with("1700000000 looks like seconds"), "{report:?}");
    }
}

#[test]
fn a_last_line_that_is_cut_off_gives_no_sample() {
    for (format, line) in [
        (Format::PrometheusText, "m 25 1700000000123"),
        (Format::PrometheusText, "m 25 1700000000"),
        (csv("1:metric:m,2:time:unix_s"), "25,1700000000"),
        (csv("1:metric:m,2:time:unix_ms"), "25,1700000000123"),
        (csv("1:metric:m,2:time:unix_ns"), "25,1700000000123456789"),
    ] {
        for length in 1..line.len() {
            let (got, report) = run(&format, format!("{line}\n{}", &line[..length])).unwrap();
            assert_eq!((got.len(), report.skipped_lines), (1, 1), "{got:?}");
        }
        let shortened = &line[..line.len() - 1];
        assert!(run(&format, shortened).unwrap().1.examples[0].contains("cut off"));
        assert_eq!(samples(&format, line).len(), 1);
        for whole in [format!("{line}\n{line}"), format!("{line}\n{shortened}\n")] {
            assert_eq!(samples(&format, whole).len(), 2);
        }
    }
}

#[test]
fn unix_seconds_may_have_a_fraction() {
    let format = csv("1:time:unix_s,2:metric:m");
    let want = ["m 1 1700000000500", "m 2 1700000001001", "m 3 -250"];
    assert_eq!(samples(&format, "1700000000.5;1\n1700000001,001999;2\n-0.25;3\n"), want);
    let (got, report) = run(&format, "1.7E+09;1\n1.700.000.000;1\n1700000000.;1\n9223372036854775.999;1\n").unwrap();
    assert_eq!((got.len(), report.skipped_lines), (0, 4));
    // The fraction must not become the value.
    assert_eq!(run(&format, "1700000000,5,1\n").unwrap().1.skipped_lines, 1);
}

#[test]
fn cached_series_are_not_confused() {
    let input = "a 1 1\nab 2 1\na {le=\"1\"} 3 1\n# TYPE a histogram\na {le=\"1\"} 4 1\na 5 1\n";
    let want = ["a 1 1", "ab 2 1", "a{le=\"1\"} 3 1", "a{le=\"1.0\"} 4 1", "a 5 1"];
    assert_eq!(samples(&Format::PrometheusText, input), want);
    let format = csv("1:label:a,2:label:b,3:label:__name__,4:metric:m,5:time:unix_ms");
    assert_eq!(samples(&format, "x,,,1,1\n,x,,2,1\n,,x,3,1\n"), ["m{a=\"x\"} 1 1", "m{b=\"x\"} 2 1", "x 3 1"]);
}

#[test]
fn bounds_are_normalised_without_a_type_line() {
    for (types, series, want) in [
        ("", r#"a_bucket{le="1"}"#, r#"a_bucket{le="1.0"}"#),
        ("", r#"a{quantile="0"}"#, r#"a{quantile="0.0"}"#),
        ("# TYPE a gauge\n", r#"ab_bucket{le="1e1"}"#, r#"ab_bucket{le="10.0"}"#),
        ("# TYPE b histogram\n", r#"a{quantile="0.50"}"#, r#"a{quantile="0.5"}"#),
        ("# TYPE a_bucket untyped\n", r#"a_bucket{le="inf"}"#, r#"a_bucket{le="+Inf"}"#),
        ("# TYPE a gauge\n", r#"a{quantile="1"}"#, r#"a{quantile="1"}"#),
    ] {
        for format in [Format::PrometheusText, Format::OpenMetrics] {
            assert_eq!(samples(&format, format!("{types}{series} 1 0\n# EOF\n")), [format!("{want} 1 0")]);
        }
    }
}

#[test]
fn extra_labels_win_but_do_not_make_a_series() {
    let options = Options { extra_labels: Labels::from_pairs([("a", "x"), ("z", "y")]), ..Options::default() };
    let input = JSON.to_owned() + &JSON.replace("\\u00e9", "");
    let (got, report) = run_with(&Format::JsonLines, input.as_bytes(), &options).unwrap();
    assert_eq!(got, ["{a=\"x\", z=\"y\"} 1 1", "{a=\"x\", z=\"y\"} stale 2"]);
    assert_eq!(report.examples, ["line 2: the series has neither a metric name nor a label"]);
}

#[test]
fn a_json_label_that_is_no_string_is_refused_and_null_is_absent() {
    let line = |value| format!(r#"{{"metric":{{"a":"b","code":{value}}},"values":[1],"timestamps":[1]}}"#);
    let input = ["200", "true", r#"["a"]"#, r#"{"a":"b"}"#, "null", r#""200""#].map(line).join("\n");
    let (got, report) = run(&Format::JsonLines, &input).unwrap();
    assert_eq!(got, [r#"{a="b"} 1 1"#, r#"{a="b", code="200"} 1 1"#]);
    assert_eq!(report.skipped_lines, 4);
    assert_eq!(report.examples[0], r#"line 1: expected a string as the value of the label "code", found "200""#);
}

#[test]
fn errors_explain_a_misspelt_json_key_and_an_object_on_several_lines() {
    let first_error = |input| run(&Format::JsonLines, input).unwrap().1.examples.remove(0);
    let misspelt = first_error(r#"{"metric":{"a":"b"},"value":[1],"timestamps":[1]}"#);
    assert!(misspelt.contains(r#"the keys "values" and "timestamps""#) && misspelt.ends_with("0 and 1"), "{misspelt}");
    for input in ["{\n  \"metric\": {}\n}", "{\"metric\": {\n}}", "{\"metric\": {},\n\"values\": [1]}"] {
        assert!(first_error(input).starts_with("line 1: the line ends within its object"), "{input}");
    }
    assert!(first_error(r#"{"metric":{},"values":[x]}"#).contains(r#""x""#));
}

#[test]
fn break_stops_reading() {
    let input = "a 1 1\na 2 2\nb 1 1\nbroken\n";
    let mut calls = 0;
    let report = decode(&Format::OpenMetrics, "f", &mut input.as_bytes(), &Options::default(), &mut |_, _| {
        calls += 1;
        ControlFlow::Break(())
    });
    assert_eq!((report.unwrap().samples, calls), (2, 1));
}

#[test]
fn endless_lines_are_refused() {
    for (format, limit) in [(Format::PrometheusText, "1 MiB"), (Format::JsonLines, "64 MiB")] {
        let mut input = BufReader::new(b"\n".chain(io::repeat(b'a')));
        let error = decode(&format, "f", &mut input, &Options::default(), &mut |_, _| ControlFlow::Continue(()));
        assert!(error.unwrap_err().to_string().starts_with(&format!("f, line 2: the line is longer than {limit}")));
    }
}

#[test]
fn reads_go_layouts() {
    const T: i64 = 1_699_135_384_000;
    for (layout, text, want) in [
        ("02.01.2006 15:04:05", "04.11.2023 22:03:04.25", Some(T + 250)),
        ("1/2/06 3:04:05 PM", "11/4/23 10:03:04 PM", Some(T)),
        ("2006-01-02 03:04pm", "1970-01-01 12:01am", Some(60_000)),
        ("Mon Jan _2 15:04:05 MST 2006", "Sat Nov  4 22:03:04 UTC 2023", Some(T)),
        ("Monday 2 January 2006 15:04:05 -0700 MST", "saturday 4 NOVEMBER 2023 23:03:04 +0100 CET", Some(T)),
        ("20060102T150405.000Z07:00", "20231104T203304.007-01:30", Some(T + 7)),
        ("x_2006-002 15:04:05Z07", "x_2023-308 22:03:04Z", Some(T)),
        ("2006-01-02 15:04 MST", "2023-11-04 22:03 CET", None),
        ("2006-01-02", "2023-02-29", None),
        ("2006-01-02", "2023-11-04 22:03", None),
    ] {
        assert_eq!(layout::Layout::new(layout).unwrap().parse(text.as_bytes()).ok(), want, "{text}");
    }
    assert!(CsvFormat::parse("1:time:custom:%Y-%m-%d,2:metric:m").is_err());
}

/// A stream for the times 0 to 20, with one block of the series `m` at the times 10, 20 and 30.
fn native(first_value: &[u8], encoding: u8, values: &[u8]) -> Vec<u8> {
    let block = [&[20, 60], first_value, &[3, 1, 2, encoding, 64, 1, 20, values.len() as u8], values].concat();
    let header = [0u64.to_be_bytes(), 40u64.to_be_bytes()].concat();
    [&header[..], b"\0\0\0\x02m\x01", &(block.len() as u32).to_be_bytes(), &block].concat()
}

fn compressed_native() -> Vec<u8> {
    native(&[2], 1, &zstd::bulk::compress(&[4, 2], 1).unwrap())
}

#[test]
fn native_export_keeps_stale_markers_and_drops_samples_outside_its_range() {
    assert_eq!(samples(&Format::Native, compressed_native()), ["m 0.1 10", "m 0.3 20"]);
    let stale = native(b"\xfc\xff\xff\xff\xff\xff\xff\xff\xff\x01", 3, &[]);
    assert_eq!(samples(&Format::Native, stale)[0], show(&Labels::from_pairs([("__name__", "m")]), 10, stale_nan()));
}

#[test]
fn reads_native_blocks_of_older_releases() {
    let old_block = b"\0\0\0\x02m\x01\0\0\0\x0a\x14\x02\x02\x01\x02\x02\x01\x14\x01\x04";
    let current = compressed_native();
    assert_eq!(samples(&Format::Native, [&current[..16], old_block].concat()), ["m 0.1 10", "m 0.3 20"]);
    assert!(run(&Format::Native, [&current[..], old_block].concat()).is_err());
}

#[test]
fn csv_allows_spaces_around_cells_and_the_escapes_of_victoria_metrics() {
    let input = "1970-01-01 00:00:01Z, 1, a \n1970-01-01T00:00:02Z,2, \" b\"\n1970-01-01T00:00:03Z,3,\"c\\\"d\"\n";
    let want = [r#"m{city="a"} 1 1000"#, r#"m{city=" b"} 2 2000"#, r#"m{city="c\"d"} 3 3000"#];
    assert_eq!(samples(&csv(CSV_SPEC), input), want);
}

#[test]
fn broken_native_export_names_the_offset() {
    let stream = compressed_native();
    for length in (0..stream.len()).filter(|length| *length != 16) {
        assert_fails(&Format::Native, &stream[..length], &format!("f, byte {length}: the export is truncated"));
    }
    let bomb = zstd::bulk::compress(&vec![0; 1 << 20], 1).unwrap();
    assert_fails(&Format::Native, native(&[2], 4, &bomb), "f, byte 26: cannot decompress into at most 30 bytes");
    assert_fails(&Format::Native, native(&[2], 7, &[]), "f, byte 26: the block has the unknown encoding 7");
    assert_fails(&Format::Native, native(&[2], 6, &[1, 1, 1]), "f, byte 26: the block has more data");
    assert_fails(&Format::Native, [0xff; 20], "f, byte 16: the length 4294967295 is above 1 MiB");
}

#[test]
fn detection_refuses_times_in_the_wrong_unit() {
    let (seconds, ms) = ("{\"a.b\"} 1 1700000000\n", "\u{feff}a{b=\"c\"} 1 1700000000000\r\n");
    let cut = "a 1 1700000000000\n".repeat(4000);
    for (name, start, has_eof_line, want) in [
        ("f.OM.gz", seconds, false, "Some(OpenMetrics)"),
        ("f.txt", seconds, true, "Some(OpenMetrics)"),
        ("f.txt", seconds, false, "None"),
        ("f.txt", ms, false, "Some(PrometheusText)"),
        ("f.txt", &cut, false, "Some(PrometheusText)"),
        ("f.txt", ms, true, "None"),
        ("f.openmetrics", ms, false, "None"),
        ("f.txt", "a 1 1700000000000000\n", false, "None"),
        ("f.prom", "a 1\n", false, "Some(PrometheusText)"),
        ("f", &JSON[..20], false, "Some(JsonLines)"),
        ("f.csv", CSV, false, "None"),
        ("f", "", false, "None"),
    ] {
        assert_eq!(format!("{:?}", Format::detect(name, start.as_bytes(), has_eof_line)), want, "{name} {start:.40}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn mutated_input_never_panics(
        choice in 0u8..6,
        edits in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>(), 0..4), 1..5),
    ) {
        let mut bytes: Vec<u8> = match choice {
            0..3 => text_files()[usize::from(choice)].1.into(),
            3 => compressed_native(),
            4 => "2023-11-14T22:13:20.5+01:00,'a''b',1,2\n".into(),
            _ => "1:time:custom:Jan _2 06 3:04:05.0PM MST,2:metric:m\nNov  4 23 1:02:03.4PM UTC,1\n".into(),
        };
        for (index, byte, kind) in edits {
            let at = index.index(bytes.len());
            match kind {
                0 => bytes[at] = byte,
                1 => bytes.insert(at, bytes[usize::from(byte) % bytes.len()]),
                2 if bytes.len() > 1 => drop(bytes.remove(at)),
                _ => bytes.truncate(at + 1),
            }
        }
        bytes.insert(0, choice);
        decode_arbitrary(&bytes);
    }
}
