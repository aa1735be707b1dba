//! Dumps that share a cache give what each of their lines gives alone, with no series known.

use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::*;
use metrolith_formats::known::SeriesCache;
use metrolith_model::TenantId;

/// Some are the start of others, some have other labels in another format or under another type, and some are invalid.
const SERIES: [&str; 14] = [
    "a",
    "ab",
    "a {b=\"1\"}",
    "a{b=\"1\"}",
    "a{b=\"1\"}x",
    "a{b=\"1\"}\",c=\"}\"}",
    "a{b=\"1\\\"}\"}",
    "a{quantile=\"1\"}",
    "a_bucket{le=\"1\"}",
    "{\"a\":\"1\"}",
    "{\"a\":\"1\"} ",
    "{\"a\":\"1\"}\"}\"",
    "{\"a\":\"1\",\"a\":\"2\"}",
    "{\"b\":\"\\u00e9\",\"__name__\":\"a\"}",
];
const TYPES: [&str; 4] = ["", "# TYPE a histogram\n", "# TYPE a summary\n", "# TYPE a gauge\n"];

fn formats() -> Vec<Format> {
    let tables = ["1:metric:m,2:label:a", "1:metric:m,2:label:b"].map(csv);
    [Format::PrometheusText, Format::JsonLines].into_iter().chain(tables).collect()
}

fn line(format: &Format, series: &str, value: &str) -> String {
    match format {
        Format::JsonLines => format!("{{\"metric\":{series},\"values\":[{value}],\"timestamps\":[1]}}\n"),
        Format::Csv(_) => format!("{},x{}\n", value.len(), series.len() % 3),
        _ => format!("{series} {value}\n"),
    }
}

/// The samples, and the reasons for skipped lines without their numbers.
fn results(format: &Format, body: &str, options: &Options) -> (Vec<String>, Vec<String>) {
    let (samples, report) = run_with(format, body.as_bytes(), options).unwrap();
    (samples, report.examples.iter().map(|example| example.split_once(": ").unwrap().1.to_owned()).collect())
}

fn request() -> impl Strategy<Value = (Format, &'static str, Vec<(&'static str, &'static str, &'static str)>)> {
    let line = (select(&TYPES[..]), select(&SERIES[..]), select(&["1", "2.5", "x"][..]));
    (select(formats()), select(&["", "", "1", "2"][..]), prop::collection::vec(line, 1..10))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 60,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_shared_cache_of_any_size_changes_no_sample_and_no_error(
        limit in select(&[0, 2000, 1 << 20][..]),
        requests in prop::collection::vec(request(), 1..30),
    ) {
        let cache = SeriesCache::new(limit).of(&TenantId::anonymous());
        // Repeated requests come in the remembered order.
        for (format, extra, lines) in requests.iter().chain(&requests) {
            let extra_labels = Labels::from_pairs([("b", extra)]);
            let options = |cache| Options { extra_labels: extra_labels.clone(), default_time_ms: Some(NOW), cache };
            let (mut body, mut declared, mut expected) = (String::new(), "", (Vec::new(), Vec::new()));
            for &(kind, series, value) in lines {
                let kind = if matches!(format, Format::PrometheusText) { kind } else { "" };
                declared = if kind.is_empty() { declared } else { kind };
                let line = line(format, series, value);
                let (samples, errors) = results(format, &format!("{declared}{line}"), &options(TenantCache::default()));
                expected.0.extend(samples);
                expected.1.extend(errors);
                body.extend([kind, &line]);
            }
            prop_assert_eq!(results(format, &body, &options(cache.clone())), expected, "{}", body);
        }
    }
}

#[test]
fn a_series_that_only_the_lenient_dialect_allows_is_not_known_to_the_other() {
    let options = Options { default_time_ms: Some(NOW), ..Options::default() };
    let body = b"a{ b=\"1\"} 1\n# EOF\n";
    assert_eq!(run_with(&Format::PrometheusText, body, &options).unwrap().0.len(), 1);
    assert!(run_with(&Format::OpenMetrics, body, &options).is_err());
}
