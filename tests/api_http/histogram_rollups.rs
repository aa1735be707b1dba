//! Rollups of native histograms: queries keep the bits of their raw answers after the raw samples have expired.

use metrolith::env::{Rng, SeededRng};
use metrolith::proto::prometheus::{BucketSpan, Histogram, TimeSeries, histogram};
use serde_json::{Value, json};

use super::requests::series;
use super::{TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const SETTINGS: [(&str, &str); 3] =
    [("write.timeout", "2m"), ("limits.out_of_order_time_window", "100d"), ("limits.retention_1h", "1y")];
const QUERIES: [&str; 9] = [
    "rate(h[1h])",
    "histogram_quantile(0.9, sum by (kind) (rate(h[6h4m])))",
    "histogram_fraction(0, 1.5, increase(h[1d]))",
    "histogram_count(increase(h[2h] offset 1h))",
    "histogram_sum(rate(h[1h5m]))",
    "count_over_time(h[3h])",
    "last_over_time(h[1h])",
    "max_over_time(h[4h])",
    "delta(gauge[2h])",
];

/// Three days of every kind of series. Returns either the few late samples, or the others.
fn data(origin: i64, is_late: bool) -> Vec<TimeSeries> {
    let rng = SeededRng::new(5);
    let of_kind = |kind: &str| {
        let (mut floats, mut histograms, mut counts, mut schema) = (Vec::new(), Vec::new(), [0.0; 3], 0);
        for t in (origin..origin + 3 * DAY).step_by(7 * MINUTE as usize) {
            if rng.below(25) == 0 {
                (counts, schema) = ([0.0; 3], rng.below(3) as i32);
            }
            counts = counts.map(|count| count + rng.below(20) as f64);
            if (rng.below(9) == 0 && t > origin + 2 * DAY) != is_late {
                continue;
            }
            if kind == "float" || (kind == "mixed" && t < origin + DAY + 30 * MINUTE) {
                floats.push((t, counts[0]));
                continue;
            }
            histograms.push(Histogram {
                timestamp: t,
                count: Some(histogram::Count::CountFloat(counts.iter().sum())),
                zero_count: Some(histogram::ZeroCount::ZeroCountFloat(0.0)),
                sum: counts[1] / 3.0,
                schema: if kind == "custom" { -53 } else { schema },
                custom_values: if kind == "custom" { vec![1.0, f64::from(2 + schema)] } else { Vec::new() },
                positive_spans: vec![BucketSpan { offset: 0, length: 3 }],
                positive_counts: counts.to_vec(),
                reset_hint: if kind == "gauge" { histogram::ResetHint::Gauge as i32 } else { 0 },
                ..Histogram::default()
            });
        }
        let name = if kind == "gauge" { "gauge" } else { "h" };
        TimeSeries { histograms, ..series(&[("__name__", name), ("kind", kind)], &floats) }
    };
    ["exponential", "custom", "mixed", "float", "gauge"].map(of_kind).to_vec()
}

/// The result and annotations of a query over three days, and whether it read hours.
async fn answer(node: &TestNode, query: &str, start: i64, step: &str, resolution: &str) -> (Value, bool) {
    let [start, end] = [start, start + 3 * DAY].map(seconds);
    let times = [("start", &*start), ("end", &end), ("step", step)];
    let options = [("query", query), ("resolution", resolution), ("stats", "true")];
    let reply = node.api_get("query_range", &[times, options].concat()).await.json();
    assert_eq!(reply["status"], "success", "{query}: {reply}");
    let reads_hours = reply["data"]["stats"]["storage"]["hoursRead"].as_u64() > Some(0);
    (json!([reply["data"]["result"], reply["warnings"], reply["infos"]]), reads_hours)
}

/// Checks queries against raw samples, and returns the answers to [`QUERIES`].
async fn check(node: &TestNode, origin: i64, stage: &str) -> Vec<Value> {
    let on_the_hour = QUERIES.map(|query| (query, origin, "3h", true));
    let others = [
        ("increase(h[2d7m])", origin + 20 * HOUR + 1_043_000, "2d", true),
        ("sum_over_time(h[2h])", origin, "3h", false),
        ("rate(gauge[2h])", origin, "3h", false),
    ];
    let mut answers = Vec::new();
    for (query, start, step, reads_hours) in on_the_hour.into_iter().chain(others) {
        let (raw, _) = answer(node, query, start, step, "raw").await;
        assert_ne!(raw[0], json!([]), "{stage}: {query}");
        assert_eq!(answer(node, query, start, step, "auto").await, (raw.clone(), reads_hours), "{stage}: {query}");
        answers.push(raw);
    }
    answers.truncate(QUERIES.len());
    answers
}

async fn delete(node: &TestNode, start: i64, end: i64) {
    let form = [("match[]", "h"), ("start", &seconds(start)), ("end", &seconds(end))];
    assert_eq!(node.post_form("admin/tsdb/delete_series", &form).await.status, 204);
}

#[tokio::test(flavor = "multi_thread")]
async fn histograms_keep_their_answers_at_every_stage() {
    // Two of the days are merged into a week.
    let (dir, origin) = (tempfile::tempdir().unwrap(), (now_ms() / (7 * DAY) - 2) * 7 * DAY - DAY);
    let start = async |retention: &str| {
        TestNode::start_with(dir.path(), &[&SETTINGS[..], &[("limits.retention", retention)]].concat(), &[]).await
    };
    let node = start("90d").await;
    // Records the time before there is data, without which retention would pause.
    node.compact().await;
    assert_eq!(node.write_as("anonymous", data(origin, false)).await.status, 204);
    node.compact().await;
    let before = check(&node, origin, "rolled up").await;

    assert_eq!(node.write_as("anonymous", data(origin, true)).await.status, 204);
    delete(&node, origin + 8 * HOUR + 17 * MINUTE, origin + 11 * HOUR + 20 * MINUTE).await;
    let expected = check(&node, origin, "with late and deleted samples").await;
    assert_ne!(expected, before);
    node.compact().await;
    node.stop().await;

    let node = start("1d").await;
    node.compact().await;
    assert_eq!(answer(&node, QUERIES[0], origin, "3h", "raw").await.0[0], json!([]));
    for (query, expected) in QUERIES.into_iter().zip(expected) {
        assert_eq!(answer(&node, query, origin, "3h", "auto").await, (expected, true), "expired: {query}");
    }

    // Without raw samples, a delete takes the whole hour.
    let hour = origin + 2 * DAY;
    let counts = async || answer(&node, "count_over_time(h[1h])", hour + HOUR, "3d", "auto").await.0[0].clone();
    assert_eq!(counts().await.as_array().unwrap().len(), 4);
    delete(&node, hour + 20 * MINUTE, hour + 30 * MINUTE).await;
    assert_eq!(counts().await, json!([]));
    node.compact().await;
    assert_eq!(counts().await, json!([]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn counts_tell_of_resets_at_any_age_whatever_the_sender_hints() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let node = TestNode::start_with(dir.path(), &SETTINGS[..2], &[]).await;
    for start in [now - 5 * MINUTE, now - 3 * DAY] {
        for (name, hint, counts, resets) in [
            ("denied", histogram::ResetHint::No, [100.0, 101.0, 5.0, 6.0], "1"),
            ("claimed", histogram::ResetHint::Yes, [100.0, 101.0, 102.0, 103.0], "0"),
        ] {
            let sample = |(minute, count): (i64, f64)| Histogram {
                timestamp: start + minute * MINUTE,
                count: Some(histogram::Count::CountFloat(count)),
                zero_count: Some(histogram::ZeroCount::ZeroCountFloat(count)),
                reset_hint: hint as i32,
                ..Histogram::default()
            };
            let histograms = (0..).zip(counts).map(sample).collect();
            let written = node.write(vec![TimeSeries { histograms, ..series(&[("__name__", name)], &[]) }]).await;
            assert_eq!(written.status, 204);
            let (query, time) = (format!("resets({name}[5m])"), seconds(start + 4 * MINUTE));
            let data = node.data_as(None, "query", &[("query", &query), ("time", &time)]).await;
            assert_eq!(data["result"][0]["value"][1], resets, "{name}, {} minutes ago", (now - start) / MINUTE);
        }
    }
    node.stop().await;
}
