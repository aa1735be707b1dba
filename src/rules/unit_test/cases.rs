//! Parses rule test files.
//!
//! *Invariants:* unknown fields are errors unless `ignores_unknown` is set.
//!
//! *Not here:* running the tests (`run`).

use std::collections::BTreeMap;
use std::sync::Arc;

use metrolith_config::yaml::{self, YamlDecoder, YamlNode};
use metrolith_model::Labels;
use metrolith_promql::parse_metric;
use metrolith_promql::series_values::{ParsedValue, parse_first_values};

const DEFAULT_INTERVAL_MS: i64 = 60_000;

#[derive(Debug, Default)]
pub struct TestFile {
    /// Glob patterns of rule files, relative to the test file.
    pub rule_files: Vec<String>,
    /// The evaluation interval of all groups.
    pub interval_ms: i64,
    /// Group names in evaluation order.
    pub order: Vec<String>,
    /// Whether floats may differ in the last bit.
    pub is_fuzzy: bool,
    pub tests: Vec<Test>,
}

/// One test: input series and expected results.
#[derive(Debug, Default)]
pub struct Test {
    /// Empty for an unnamed test.
    pub name: String,
    /// Time between the samples of an input series.
    pub interval_ms: i64,
    /// Time of the first evaluation.
    pub start_ms: i64,
    /// The input series, as unparsed labels and values.
    pub series: Vec<(String, String)>,
    pub alerts: Vec<AlertCase>,
    pub queries: Vec<QueryCase>,
    pub external_labels: BTreeMap<String, String>,
    pub external_url: String,
}

/// The alerts with one name that are expected to fire at a given time.
#[derive(Debug)]
pub struct AlertCase {
    /// Evaluation time, relative to the start of the test.
    pub at_ms: i64,
    pub name: String,
    /// The labels and annotations of each alert.
    pub expected: Vec<(BTreeMap<String, String>, BTreeMap<String, String>)>,
}

/// The expected result of a query at a given time.
#[derive(Debug)]
pub struct QueryCase {
    pub expr: String,
    /// Evaluation time, relative to the start of the test.
    pub at_ms: i64,
    /// The labels, float value and native histogram of each sample. A non-empty histogram replaces the value.
    pub expected: Vec<(String, f64, String)>,
}

/// Reads a test file.
pub fn read(text: &str, ignores_unknown: bool) -> Result<TestFile, String> {
    const FIELDS: [&str; 5] = ["rule_files", "evaluation_interval", "group_eval_order", "fuzzy_compare", "tests"];
    let documents = yaml::parse(text)?;
    let Some(root) = documents.first() else {
        return Ok(TestFile { interval_ms: DEFAULT_INTERVAL_MS, ..TestFile::default() });
    };
    let mut decoder = YamlDecoder::new(ignores_unknown);
    // Names such as `main.unitTestFile` are promtool's Go types, which its error messages quote.
    let fields = decoder.fields(root, "main.unitTestFile", &FIELDS);
    let interval_ms =
        decoder.duration(fields.get("evaluation_interval")).filter(|ms| *ms > 0).unwrap_or(DEFAULT_INTERVAL_MS);
    let texts = |decoder: &mut YamlDecoder, name: &str| -> Vec<String> {
        decoder.list(fields.get(name), "[]string").iter().map(|node| decoder.text(Some(node))).collect()
    };
    let (rule_files, order) = (texts(&mut decoder, "rule_files"), texts(&mut decoder, "group_eval_order"));
    let is_fuzzy = decoder.boolean(fields.get("fuzzy_compare"));
    let mut first_error = None;
    let nodes = decoder.list(fields.get("tests"), "[]main.testGroup");
    let tests = nodes.iter().map(|node| test(&mut decoder, node, interval_ms, &mut first_error)).collect();
    decoder.finish()?;
    first_error.map_or(Ok(TestFile { rule_files, interval_ms, order, is_fuzzy, tests }), Err)
}

fn test(decoder: &mut YamlDecoder, node: &YamlNode, interval_ms: i64, first_error: &mut Option<String>) -> Test {
    const FIELDS: [&str; 8] = [
        "interval",
        "input_series",
        "alert_rule_test",
        "promql_expr_test",
        "external_labels",
        "external_url",
        "name",
        "start_timestamp",
    ];
    let fields = decoder.fields(node, "main.testGroup", &FIELDS);
    let start = decoder.text(fields.get("start_timestamp"));
    let start_ms = timestamp(&start).unwrap_or_else(|| {
        first_error.get_or_insert(format!("invalid start_timestamp {start:?}: neither an RFC 3339 time nor a number"));
        0
    });
    let items = |decoder: &mut YamlDecoder, name: &str, kind: &str| decoder.list(fields.get(name), kind);
    let series = items(decoder, "input_series", "[]main.series").iter().map(|node| {
        let fields = decoder.fields(node, "main.series", &["series", "values"]);
        (decoder.text(fields.get("series")), decoder.text(fields.get("values")))
    });
    let series = series.collect();
    let alerts = items(decoder, "alert_rule_test", "[]main.alertTestCase");
    let alerts = alerts.iter().map(|node| alert_case(decoder, node, first_error)).collect();
    let queries = items(decoder, "promql_expr_test", "[]main.promqlTestCase");
    let queries = queries.iter().map(|node| query_case(decoder, node)).collect();
    Test {
        name: decoder.text(fields.get("name")),
        interval_ms: decoder.duration(fields.get("interval")).filter(|ms| *ms > 0).unwrap_or(interval_ms),
        start_ms,
        series,
        alerts,
        queries,
        external_labels: decoder.string_map(fields.get("external_labels")),
        external_url: decoder.text(fields.get("external_url")),
    }
}

/// Parses an RFC 3339 time or Unix seconds into milliseconds.
fn timestamp(text: &str) -> Option<i64> {
    if text.is_empty() {
        return Some(0);
    }
    let seconds = text.parse::<f64>().ok().filter(|seconds| seconds.is_finite()).map(|seconds| (seconds * 1e3) as i64);
    seconds.or_else(|| text.parse::<jiff::Timestamp>().ok().map(|time| time.as_millisecond()))
}

fn alert_case(decoder: &mut YamlDecoder, node: &YamlNode, first_error: &mut Option<String>) -> AlertCase {
    let fields = decoder.fields(node, "main.alertTestCase", &["eval_time", "alertname", "exp_alerts"]);
    let (at_ms, name) = (decoder.duration(fields.get("eval_time")).unwrap_or(0), decoder.text(fields.get("alertname")));
    if name.is_empty() {
        let at = metrolith_model::time::format_duration_ms(at_ms);
        let message = format!("an item under alert_rule_test misses required attribute alertname at eval_time {at}");
        first_error.get_or_insert(message);
    }
    let expected = decoder.list(fields.get("exp_alerts"), "[]main.alert").iter().map(|node| {
        let fields = decoder.fields(node, "main.alert", &["exp_labels", "exp_annotations"]);
        (decoder.string_map(fields.get("exp_labels")), decoder.string_map(fields.get("exp_annotations")))
    });
    AlertCase { at_ms, name, expected: expected.collect() }
}

fn query_case(decoder: &mut YamlDecoder, node: &YamlNode) -> QueryCase {
    let fields = decoder.fields(node, "main.promqlTestCase", &["expr", "eval_time", "exp_samples"]);
    let expected = decoder.list(fields.get("exp_samples"), "[]main.sample").iter().map(|node: &Arc<YamlNode>| {
        let fields = decoder.fields(node, "main.sample", &["labels", "value", "histogram"]);
        let (labels, value) = (decoder.text(fields.get("labels")), decoder.float(fields.get("value")));
        (labels, value, decoder.text(fields.get("histogram")))
    });
    let expected = expected.collect();
    let at_ms = decoder.duration(fields.get("eval_time")).unwrap_or(0);
    QueryCase { expr: decoder.text(fields.get("expr")), at_ms, expected }
}

/// Parses the labels of an input series or expected sample, such as `up{job="a"}`.
pub(super) fn parse_labels(text: &str) -> Result<Labels, String> {
    if text.trim().is_empty() {
        return Ok(Labels::empty());
    }
    let (labels, end) = parse_metric(text).map_err(|e| e.to_string())?;
    match text[end..].trim() {
        "" => Ok(labels),
        rest => Err(format!("unexpected {rest:?} after the labels of {text:?}")),
    }
}

/// Parses an input series into its labels and one optional sample for each of the first `count` intervals.
pub(super) fn parse_series(
    (labels, values): &(String, String),
    count: usize,
) -> Result<(Labels, Vec<Option<ParsedValue>>), String> {
    let series = parse_labels(labels).map_err(|e| format!("input series {labels:?}: {e}"))?;
    Ok((series, parse_first_values(values, count).map_err(|e| format!("values of {labels}: {e}"))?))
}
