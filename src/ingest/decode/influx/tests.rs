//! Influx lines: recorded cases, invalid input and random points.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;

use super::*;
use metrolith_formats::known::SeriesCache;
use metrolith_model::TenantId;

type Samples = Vec<(Labels, i64, f64)>;

fn decoded(body: &[u8], options: &Options) -> (Samples, Report) {
    let mut builder = BatchBuilder::new(&TenantId::anonymous());
    let report = decode(body, options, &mut builder).unwrap();
    let batch = builder.batch;
    let labels = batch.series.iter().map(|row| Labels::from_canonical(batch.labels_of(row)).unwrap());
    (labels.zip(&batch.samples).map(|(labels, sample)| (labels, sample.t, sample.v)).collect(), report)
}

fn text_of(samples: &Samples) -> String {
    samples.iter().map(|(labels, _, v)| format!("{labels}={v}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn agrees_with_victoria_metrics_but_invents_no_zeros_and_keeps_valid_lines() {
    let Some(shared) = metrolith_fixtures::shared() else { return };
    let cases: Value =
        serde_json::from_slice(&std::fs::read(shared.join("ingest/testdata/influx.json")).unwrap()).unwrap();
    for case in cases.as_array().unwrap() {
        let text = |key: &str| case[key].as_str().unwrap_or_default();
        let destination = vec![("db".into(), text("db").into())];
        let options = Options { unit_ns: unit_ns(text("precision")), destination, now_ms: 7, ..Options::default() };
        let sample = |sample: &Value| {
            let pairs =
                sample["labels"].as_object().unwrap().iter().map(|(name, value)| (name, value.as_str().unwrap()));
            let v: f64 = sample["value"].as_str().unwrap().parse().unwrap();
            (Labels::from_pairs(pairs), sample["timestamp_ms"].as_i64().unwrap_or(options.now_ms), v)
        };
        let mut expected: Samples = case["samples"].as_array().unwrap().iter().map(sample).collect();
        let (mut invalid_lines, recorded) = (u64::from(case.get("error").is_some()), expected.len());
        let is_string =
            |labels: &Labels| text("input").contains(&format!("{}=\"", labels.metric().trim_start_matches("m_")));
        expected.retain(|(labels, _, v)| !(*v == 0.0 && is_string(labels)));
        let text_fields = (recorded - expected.len()) as u64;
        invalid_lines += u64::from(text_fields > 0 && expected.is_empty());
        let m_f = |v: f64| (Labels::from_pairs([(METRIC_NAME, "m_f")]), 1_700_000_000_000, v);
        // These three follow InfluxDB.
        match text("name") {
            "bad_number_is_zero" => (expected, invalid_lines) = (vec![], 1),
            "error_line_rejects_all" => expected = vec![m_f(1.0), m_f(2.0)],
            "leading_space_error" => (expected, invalid_lines) = (vec![m_f(1.0)], 0),
            _ => {}
        }
        let (samples, report) = decoded(text("input").as_bytes(), &options);
        assert_eq!(
            (samples, report.invalid_lines, report.text_fields),
            (expected, invalid_lines, text_fields),
            "{case}"
        );
    }
}

#[test]
fn an_invalid_line_is_named_and_costs_no_other() {
    for (line, fault) in [
        (&b"m"[..], "expected a space and fields"),
        (b"m,t f=1", "expected tag=value, at \"t f=1\""),
        (b"m f=1,5", "expected field=value, at \"5\""),
        (b"m ok=1,f=1e999", "a quoted string, at \"f=1e999\""),
        (b"m f=-1u", "expected a finite number"),
        (b"m f=\"open", "no closing quote"),
        (b"m f=x,s=\"text\nnot_a_point f=1\n\"", "at \"f=x"),
        (b"m f=1 s=\"text\nnot_a_point f=1\n\"", "expected an integer timestamp"),
        (b"m f=1 99999999999", "check the parameter precision"),
        (b"m,t=\xff f=1", "expected UTF-8"),
        (b"m,__name__=x f=1", "must not be named"),
    ] {
        let body = ["\u{feff}a f=1,s=\"\n\"\r\n".as_bytes(), line, b"\nb s=\"x\",f=2"].concat();
        let (samples, report) = decoded(&body, &Options::default());
        assert_eq!((&*text_of(&samples), report.invalid_lines), ("a_f=1 b_f=2", 1), "{report:?}");
        let place = if line.contains(&b'\n') { "lines 3 to 5, which a quoted string joins: " } else { "line 3: " };
        assert!(report.examples[0].starts_with(place) && report.examples[0].contains(fault), "{report:?}");
    }
}

#[test]
fn options_shape_names_and_labels() {
    let options =
        Options { has_bare_value: true, extra_labels: Labels::from_pairs([("A", "1")]), ..Options::default() };
    assert_eq!(text_of(&decoded(b"m,A=0 value=1,f=2", &options).0), r#"m{A="1"}=1 m_f{A="1"}=2"#);
}

#[test]
fn a_tag_hides_no_database() {
    let (lines, destination) = (b"m f=1\nm,db=a f=2\nm,db=b f=3", vec![("db".to_owned(), "a".to_owned())]);
    let options = Options { destination, tells_senders_apart: true, ..Options::default() };
    assert_eq!(text_of(&decoded(lines, &options).0), r#"m_f{db="a"}=1 m_f{db="a"}=2 m_f{db="b", influx_db="a"}=3"#);
}

#[test]
fn tags_that_many_fields_repeat_count_towards_the_limit() {
    let options = Options { limits: DecodeLimits::for_body_size(10_000), ..Options::default() };
    let body = format!("m,t={} f=1{}", "x".repeat(1000), ",f=1".repeat(100));
    let mut builder = BatchBuilder::new(&TenantId::anonymous());
    assert!(decode(body.as_bytes(), &options, &mut builder).unwrap_err().contains("write.max_body_bytes"));
    assert!(builder.batch.labels.len() < 22_000);
}

#[test]
fn random_points_are_read_back_and_damaged_ones_do_no_harm() {
    const CHARS: [char; 10] = ['a', 'Z', 'é', ' ', ',', '=', '\\', '"', '#', '1'];
    let escape = |text: &str, special: &str| -> String {
        text.chars().flat_map(|c| special.contains(c).then_some('\\').into_iter().chain([c])).collect()
    };
    for seed in 0..500 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut body, mut expected) = (String::new(), Samples::new());
        for _ in 0..3 {
            let words: [String; 5] = std::array::from_fn(|_| {
                (0..rng.random_range(1..6)).map(|_| CHARS[rng.random_range(0..CHARS.len())]).collect()
            });
            let (t, v) = (rng.random::<i64>(), rng.random_range(-1e9..1e9));
            let [measurement, tag, value, field, text] = &words;
            let labels = Labels::from_pairs([(METRIC_NAME, &format!("m{measurement}_{field}")), (tag, value)]);
            expected.push((labels, t.div_euclid(1_000_000), v));
            let [measurement, tag, value, field] = [measurement, tag, value, field].map(|word| escape(word, ", =\\"));
            body += &format!("m{measurement},{tag}={value} s=\"\n{}\",{field}={v} {t}\n", escape(text, "\"\\"));
        }
        let (samples, report) = decoded(body.as_bytes(), &Options { unit_ns: Some(1), ..Options::default() });
        assert_eq!((samples, report.text_fields, report.invalid_lines), (expected, 3, 0), "seed {seed}: {body}");
        let mut damaged = body.into_bytes();
        for _ in 0..5 {
            let [a, b, end] = [(); 3].map(|()| rng.random_range(0..damaged.len()));
            damaged.swap(a, b);
            decode_arbitrary(&damaged[..end]);
        }
    }
}

/// The samples, and the faults of invalid lines without their numbers.
fn results(body: &str, options: &Options) -> (Samples, Vec<String>) {
    let (samples, report) = decoded(body.as_bytes(), options);
    (samples, report.examples.iter().map(|example| example.split_once(": ").unwrap().1.to_owned()).collect())
}

#[test]
fn a_shared_cache_of_any_size_changes_no_sample_and_no_error() {
    const SERIES: [&str; 11] = [
        "m",
        "mm",
        "m,A=1",
        "m,A=1,db=b",
        "m,A=1\\",
        "m,A=1\\\\",
        "m,A=1\\ x",
        "m\\,A=1",
        "m,A",
        "m,__name__=x",
        ",A=1",
    ];
    const RESTS: [&str; 6] = [" f=1", " value=2,g=3i 5", "  f=1", " s=\"x\"", " f=x", ""];
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let cache = SeriesCache::new([0, 2000, 1 << 20][seed as usize % 3]).of(&TenantId::anonymous());
        for _ in 0..40 {
            let mut pick = |words: &[&str]| words[rng.random_range(0..words.len())].to_owned();
            let lines = [(); MAX_EXAMPLES].map(|()| pick(&SERIES) + &pick(&RESTS) + "\n");
            let (destination, extra) = ((pick(&["db", "A"]), pick(&["a", "b"])), pick(&["", "2"]));
            let (tells_senders_apart, has_bare_value) = rng.random();
            let options = |cache| Options {
                destination: vec![destination.clone()],
                tells_senders_apart,
                extra_labels: Labels::from_pairs([("A", &extra)]),
                has_bare_value,
                cache,
                ..Options::default()
            };
            let alone = lines.iter().map(|line| results(line, &options(TenantCache::default())));
            let (samples, faults): (Vec<_>, Vec<_>) = alone.unzip();
            let shared = results(&lines.concat(), &options(cache.clone()));
            assert_eq!(shared, (samples.concat(), faults.concat()), "seed {seed}: {lines:?}");
        }
    }
}

#[test]
fn the_text_of_a_series_ends_where_its_tags_do() {
    const CHARS: &[u8] = b"aa ,=\\\n";
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..20_000 {
        let line = Vec::from_iter((0..10).map(|_| CHARS[rng.random_range(0..CHARS.len())]).chain(*b" f=1"));
        let read = |series_length| {
            let (mut lines, mut point) = (Lines::new(&line), Point::default());
            let fault = lines.read(&mut point, series_length).err().map(|error| error.to_string());
            (fault, point.measurement, point.fields, lines.seek())
        };
        let series = Lines::new(&line).series_text(None);
        if Lines::new(series).tags(&mut Tags::new()).is_ok() {
            assert_eq!(read(Some(series.len())), read(None), "{:?}", String::from_utf8_lossy(&line));
        } else {
            assert!(read(None).0.is_some(), "{:?}", String::from_utf8_lossy(&line));
        }
    }
}
