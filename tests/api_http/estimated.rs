//! Queries over times of which only rollups are left, and long queries whose steps are off the hour.

mod against_raw;
mod errors;
mod rules;

use std::path::Path;

use metrolith::config::Limits;
use metrolith::env::{Rng, SeededRng};
use metrolith::proto::prometheus::{BucketSpan, Histogram, TimeSeries, histogram};
use serde_json::Value;

use super::requests::{metric, series};
use super::{TestNode, now_ms, seconds};

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;
const INTERVAL: i64 = 2 * MINUTE;
const SETTINGS: [(&str, &str); 2] = [("write.timeout", "2m"), ("query.features", "promql-experimental-functions")];
/// The tenant that keeps its raw samples, and one that does not.
const FULL: &str = "full";
const SHORT: &str = "short";

/// A native histogram with `counts` observations of 1 and of 2.
fn native(timestamp: i64, [ones, twos]: [i64; 2]) -> Histogram {
    Histogram {
        count: Some(histogram::Count::CountInt((ones + twos) as u64)),
        zero_count: Some(histogram::ZeroCount::ZeroCountInt(0)),
        sum: (ones + 2 * twos) as f64,
        positive_spans: vec![BucketSpan { offset: 0, length: 2 }],
        positive_deltas: vec![ones, twos - ones],
        timestamp,
        ..Histogram::default()
    }
}

/// Writes `batches` to each tenant, then lets the raw samples of [`SHORT`] expire after `raw_days`. A batch may become
/// one block, which expires as a whole.
async fn node_after_expiry(dir: &Path, tenants: &[&str], batches: Vec<Vec<TimeSeries>>, raw_days: i64) -> TestNode {
    let node = TestNode::start_with(dir, &SETTINGS, &[]).await;
    // Records the time before there is data, without which retention would pause.
    node.compact().await;
    for (tenant, batch) in tenants.iter().flat_map(|tenant| batches.iter().map(move |batch| (tenant, batch))) {
        let reply = node.write_as(tenant, batch.clone()).await;
        assert_eq!(reply.status, 204, "{}", reply.body);
    }
    expire(node, dir, raw_days, SETTINGS).await
}

async fn expire(node: TestNode, dir: &Path, raw_days: i64, settings: [(&str, &str); 2]) -> TestNode {
    node.stop().await;
    let retention = format!("{raw_days}d");
    let settings = [settings, [("limits.retention", &retention), ("limits.retention_1h", "5y")]].concat();
    let node = TestNode::start_with(dir, &settings, &[(FULL, Limits::default())]).await;
    for _ in 0..3 {
        node.compact().await;
    }
    node
}

async fn graph(node: &TestNode, tenant: &str, query: &str, times: [i64; 3], more: &[(&str, &str)]) -> Value {
    // As in Prometheus, a step in fractional seconds can lose a millisecond.
    let [start, end, step] = [seconds(times[0]), seconds(times[1]), format!("{}ms", times[2])];
    let parameters = [("query", query), ("start", &start), ("end", &end), ("step", &step)];
    let reply = node.api_get_as(Some(tenant), "query_range", &[&parameters, more].concat()).await;
    assert_eq!(reply.status, 200, "{query} at {times:?}: {}", reply.body);
    reply.json()
}

/// The samples of an answer's first series.
fn points(answer: &Value) -> Vec<(i64, f64)> {
    let point = |p: &Value| ((p[0].as_f64().unwrap() * 1e3).round() as i64, p[1].as_str().unwrap().parse().unwrap());
    answer["data"]["result"][0]["values"].as_array().into_iter().flatten().map(point).collect()
}

/// The time up to which an answer has hourly resolution. It must have no other warning.
fn hourly_until(answer: &Value) -> Option<i64> {
    let [warning] = &answer["warnings"].as_array()?[..] else { panic!("{}", answer["warnings"]) };
    let (_, rest) = warning.as_str().unwrap().split_once("hourly resolution up to ").unwrap();
    Some(rest.split(' ').next().unwrap().parse::<jiff::Timestamp>().unwrap().as_millisecond())
}

/// The whole hour before the first raw sample of `gauge` in [`SHORT`].
async fn border(node: &TestNode) -> i64 {
    let answer = graph(node, SHORT, "ts_of_first_over_time(gauge[5y])", [now_ms(); 3], &[("resolution", "raw")]).await;
    points(&answer)[0].1 as i64 * 1000 / HOUR * HOUR
}

/// Series with constant rates. The counters restart every 31 hours.
fn steady(times: &[i64]) -> Vec<TimeSeries> {
    let age = |t: i64| (t / INTERVAL % (31 * HOUR / INTERVAL) + 1) * INTERVAL / 1000;
    let floats = |value: &dyn Fn(i64) -> i64| Vec::from_iter(times.iter().map(|t| (*t, value(*t) as f64)));
    let bucket = |le, rate: i64| series(&[("__name__", "classic_bucket"), ("le", le)], &floats(&|t| rate * age(t)));
    vec![
        metric("gauge", &floats(&|_| 21)),
        metric("requests_total", &floats(&|t| 2 * age(t))),
        metric("uptime_total", &floats(&|t| t / 1000)),
        bucket("1", 3),
        bucket("+Inf", 4),
        TimeSeries { histograms: times.iter().map(|t| native(*t, [age(*t); 2])).collect(), ..metric("native", &[]) },
    ]
}

/// Queries over [`steady`], each with its value.
const PANELS: [(&str, f64); 11] = [
    ("gauge", 21.0),
    ("avg_over_time(gauge[$__interval])", 21.0),
    ("quantile_over_time(0.9, gauge[$__interval])", 21.0),
    ("sum(rate(requests_total[$__rate_interval]))", 2.0),
    ("increase(uptime_total[$__rate_interval]) / $__rate_interval", 1.0),
    ("irate(requests_total[5m])", 2.0),
    ("rate(sum(uptime_total)[20m:10m])", 1.0),
    ("max_over_time(rate(uptime_total[10m])[1h:20m])", 1.0),
    ("histogram_quantile(0.375, sum by (le) (rate(classic_bucket[$__rate_interval])))", 0.5),
    ("histogram_quantile(0.5, sum(rate(native[$__rate_interval])))", 1.0),
    ("histogram_count(increase(native[$__rate_interval])) / $__rate_interval", 2.0),
];

/// Grafana takes a round step of about a pixel, and puts both ends on its multiples in the browser's zone.
fn panel_times(range: i64, end: i64, pixels: i64, zone: i64) -> [i64; 3] {
    let steps = [2, 5, 10, 15, 20, 30, 60, 120, 180, 360, 720, 1440].map(|minutes| minutes * MINUTE);
    let step = steps.into_iter().min_by_key(|step| (step - range / pixels).abs()).unwrap();
    let [start, end] = [end - range, end].map(|t| t - (t + zone) % step);
    [start, end, step]
}

/// `METROLITH_HISTORY_DAYS=730` gives two years with 30 days of raw samples.
#[tokio::test(flavor = "multi_thread")]
async fn grafana_panels_show_the_truth_over_all_of_history() {
    let days: i64 = std::env::var("METROLITH_HISTORY_DAYS").map_or(7, |days| days.parse().unwrap());
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let times = Vec::from_iter(((now / DAY - days - 3) * DAY + 7000..now).step_by(INTERVAL as usize));
    let node = node_after_expiry(
        dir.path(),
        &[SHORT],
        times.chunks((DAY / INTERVAL) as usize).map(steady).collect(),
        30.min(days / 3),
    )
    .await;
    let (border, mut widths) = (border(&node).await, [30, 300, 100, 1500].into_iter().cycle());
    assert!(border > now - days * DAY / 2);
    let ranges = [6 * HOUR, DAY, 7 * DAY, 30 * DAY, 90 * DAY, 365 * DAY, 730 * DAY];
    let views = ranges.into_iter().flat_map(|range| [(range, now), (range, now - days * DAY / 2)]);
    for (range, end) in views.filter(|(range, end)| end - range >= now - days * DAY) {
        for zone in [0, -480, 330, 345, -210] {
            let times @ [start, end, step] = panel_times(range, end, widths.next().unwrap(), zone * MINUTE);
            for (query, truth) in PANELS {
                let query = query.replace("$__rate_interval", &seconds((step + INTERVAL).max(4 * INTERVAL)));
                let query = query.replace("$__interval", &seconds(step));
                let answer = graph(&node, SHORT, &query, times, &[]).await;
                let (found, context) = (points(&answer), format!("{query} at {times:?}"));
                assert!(found.iter().map(|(t, _)| *t).eq((start..=end).step_by(step as usize)), "{context}");
                assert_eq!(found.iter().find(|(_, v)| (v / truth - 1.0).abs() > 1e-9), None, "{context}");
                match hourly_until(&answer) {
                    Some(until) => assert!(until <= border + step + 2 * HOUR, "{context}"),
                    None => assert!(start > border || (start % HOUR == 0 && step % HOUR == 0), "{context}"),
                }
            }
        }
        let (start, end) = (seconds(end - range), seconds(end));
        let variable = [("match[]", "classic_bucket"), ("start", &start), ("end", &end)];
        for route in ["label/le/values", "series", "labels"] {
            assert_eq!(node.data_as(Some(SHORT), route, &variable).await.as_array().unwrap().len(), 2, "{route}");
        }
    }
    // No rollup has the sum of native histograms, so it comes from estimates.
    let query = "histogram_avg(sum_over_time(native[2h]))";
    // A restart of the counters within the range would rightly add a warning.
    let at = border - DAY - if (border - DAY) % (31 * HOUR) < 4 * HOUR { 5 * HOUR } else { 0 };
    let estimated = graph(&node, SHORT, query, [at, at, HOUR], &[]).await;
    assert_eq!((points(&estimated), hourly_until(&estimated)), (vec![(at, 1.5)], Some(at)));
    node.stop().await;
}

/// A gauge, a counter and a native histogram, with jitter and resets.
fn noisy(from: i64, to: i64, rng: &SeededRng) -> Vec<TimeSeries> {
    let (mut gauge, mut counter, mut histograms, mut counts) = (Vec::new(), Vec::new(), Vec::new(), [0, 0]);
    for t in (from..to).step_by(INTERVAL as usize).map(|t| t + 1 + rng.below(9000) as i64) {
        counts = if rng.below(100) == 0 { [1, 0] } else { counts.map(|n| n + rng.below(50) as i64) };
        gauge.push((t, rng.below(1000) as f64 / 8.0));
        counter.push((t, counts[0] as f64));
        histograms.push(native(t, counts));
    }
    vec![metric("gauge", &gauge), metric("x_total", &counter), TimeSeries { histograms, ..metric("native", &[]) }]
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_that_can_be_exact_are_exact() {
    let (dir, today, rng) = (tempfile::tempdir().unwrap(), now_ms() / DAY * DAY, SeededRng::new(5));
    let days = (-10..0).map(|day| noisy(today + day * DAY, today + (day + 1) * DAY, &rng)).collect();
    let node = node_after_expiry(dir.path(), &[FULL, SHORT], days, 4).await;
    let border = border(&node).await;
    let summarised = [
        "rate(x_total[R])",
        "delta(gauge[R])",
        "sum_over_time(gauge[R])",
        "avg_over_time(gauge[R])",
        "count_over_time(native[R])",
        "max_over_time(gauge[R]) - first_over_time(gauge[R])",
        "histogram_sum(increase(native[R]))",
    ];
    let others = [
        "gauge",
        "timestamp(gauge)",
        "histogram_sum(native)",
        "quantile_over_time(0.3, gauge[5m])",
        "irate(x_total[5m])",
    ];
    let queries = ["5m", "62m", "3d"].into_iter().flat_map(|range| summarised.map(|query| query.replace('R', range)));
    for query in queries.chain(others.map(String::from)) {
        for (step, steps) in [(20 * MINUTE, 9), (270 * MINUTE, 4)] {
            let times = [border - steps * step, border + steps * step, step];
            let (answer, raw) =
                (graph(&node, SHORT, &query, times, &[]).await, graph(&node, FULL, &query, times, &[]).await);
            assert_eq!(graph(&node, SHORT, &query, times, &[]).await, answer, "cached: {query}");
            let (until, found) = (hourly_until(&answer).unwrap(), points(&answer));
            assert_eq!(found.len(), points(&raw).len(), "{query} at {times:?}");
            for ((t, v), (_, truth)) in
                found.into_iter().zip(points(&raw)).filter(|((t, _), _)| t % HOUR == 0 || *t > until)
            {
                assert!(
                    (v - truth).abs() <= 1e-12 * truth.abs(),
                    "{query} at {t} of {times:?}: {v} instead of {truth}"
                );
            }
        }
    }
    check_cache_and_known_samples(&node, border).await;
    node.stop().await;
}

async fn check_cache_and_known_samples(node: &TestNode, border: i64) {
    let cached = graph(node, SHORT, "gauge", [border - DAY, border + DAY, 10 * MINUTE], &[]).await;
    let again = graph(node, SHORT, "gauge", [border - HOUR, border + DAY, 10 * MINUTE], &[("stats", "storage")]).await;
    assert_ne!(again["data"]["stats"]["storage"]["cachedSteps"], 0);
    assert_eq!([hourly_until(&cached), hourly_until(&again)], [Some(border); 2]);
    let (start, end) = (seconds(border - HOUR), seconds(border));
    let exact = [("query", "gauge"), ("start", &start), ("end", &end), ("step", "10m"), ("resolution", "exact")];
    assert_eq!(node.api_get_as(Some(SHORT), "query_range", &exact).await.status, 422, "although it is cached");
    let samples =
        node.data_as(Some(SHORT), "query", &[("query", "gauge[2h]"), ("time", &seconds(border + HOUR))]).await;
    assert_eq!(samples["result"][0]["values"].as_array().unwrap().len(), 1 + 2 + 30);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_rate_uses_the_hour_where_tails_have_one_sample() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 9) * DAY);
    let minutes = (1..600).filter(|minute| minute % 60 < 55);
    let samples = Vec::from_iter(minutes.map(|minute| (day + minute * MINUTE, 60.0 * minute as f64)));
    let node = node_after_expiry(dir.path(), &[SHORT], vec![vec![metric("x_total", &samples)]], 2).await;
    for (query, step) in [("rate(x_total[5m])", HOUR), ("rate(x_total[3m])", MINUTE), ("irate(x_total[5m])", HOUR)] {
        let answer = graph(&node, SHORT, query, [day + 3 * HOUR, day + 3 * HOUR + 4 * step, step], &[]).await;
        assert_eq!(points(&answer).iter().filter(|(_, v)| (v - 1.0).abs() < 1e-9).count(), 5, "{query}: {answer}");
        assert!(hourly_until(&answer).is_some(), "{query}");
    }
    node.stop().await;
}

/// Ten days of a target that is down from 10:20 to 10:30 on each, and then restarts its counter.
fn daily_outages(today: i64) -> Vec<Vec<TimeSeries>> {
    let day = |day: i64| {
        let times = || (day + 7000..day + DAY).step_by(INTERVAL as usize);
        let since_outage = |t: i64| (t - 620 * MINUTE) % DAY;
        let up = Vec::from_iter(times().map(|t| (t, f64::from(since_outage(t) >= 10 * MINUTE))));
        // The counter is small before each restart and overtakes that value at once, so no two tails show a fall.
        let requests = |since: i64| if since < 10 * MINUTE { 0.0 } else { (day / DAY) as f64 };
        let requests = Vec::from_iter(times().map(|t| (t, requests(since_outage(t)))));
        vec![metric("up", &up), metric("requests_total", &requests), metric("gauge", &up)]
    };
    (-10..0).map(|n| day(today + n * DAY)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn expiry_neither_hides_an_outage_nor_invents_one() {
    let (dir, today) = (tempfile::tempdir().unwrap(), now_ms() / DAY * DAY);
    let node = node_after_expiry(dir.path(), &[FULL, SHORT], daily_outages(today), 4).await;
    let border = border(&node).await;
    assert!((today - 5 * DAY..=now_ms() - 4 * DAY + INTERVAL).contains(&border), "{} hours", (border - today) / HOUR);
    // The windows end before and after the border, and no edge is near an outage.
    let midnight = border / DAY * DAY;
    let days = [midnight - 2 * DAY + 14 * HOUR + 7 * MINUTE, midnight + 2 * DAY, DAY];
    for (query, count) in [("changes(up[3d])", 6.0), ("changes(up[6h])", 2.0), ("resets(requests_total[3d])", 3.0)] {
        let answer = graph(&node, SHORT, query, days, &[]).await;
        assert_eq!(points(&answer), points(&graph(&node, FULL, query, days, &[]).await), "{query}");
        assert_eq!(Vec::from_iter(points(&answer).iter().map(|(_, v)| *v)), [count; 4], "{query}");
    }
    let minutes = [border - 2 * HOUR, border + 2 * HOUR, 7 * MINUTE];
    for query in [
        "time() - timestamp(up)",
        "(time() * 1000 - 1000 * max(timestamp(up))) / 1000 unless nothing",
        "time() - (timestamp(up) or nothing)",
        "time() - timestamp(up >= 0)",
        "time() - max_over_time(timestamp(up >= 0)[3h:1m])",
        "time() - ts_of_last_over_time(up[90m])",
        "time() - ts_of_last_over_time(up[3d])",
        "max_over_time((time() - timestamp(up))[30m:1m] offset 10m)",
    ] {
        let ages = points(&graph(&node, SHORT, query, minutes, &[]).await);
        assert_eq!(ages.len(), 35, "{query}");
        assert_eq!(ages.iter().find(|(_, age)| !(0.0..=120.0).contains(age)), None, "{query}");
    }
    let later = [border + 30 * HOUR + 50 * MINUTE; 3];
    let lag = graph(&node, SHORT, "timestamp(up) - ts_of_last_over_time(up[36h])", later, &[]).await;
    assert_eq!(points(&lag), [(later[0], 0.0)]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_average_is_right_although_the_sum_of_an_hour_overflows() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 9) * DAY);
    let huge = 2f64.powi(1023);
    let samples = [(day + 57 * MINUTE, huge), (day + 58 * MINUTE, 1.5 * huge)];
    let node = node_after_expiry(dir.path(), &[FULL, SHORT], vec![vec![metric("x", &samples)]], 2).await;
    for tenant in [FULL, SHORT] {
        let answer = graph(&node, tenant, "avg_over_time(x[3d])", [day + DAY; 3], &[]).await;
        assert_eq!(points(&answer), [(day + DAY, 1.25 * huge)], "{tenant}");
        assert_eq!(hourly_until(&answer).is_some(), tenant == SHORT);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_lets_rollups_answer_steps_off_the_hour() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 9) * DAY);
    let overrides = [("india", Limits { align_long_queries: true, ..Limits::default() })];
    let node = TestNode::start_with(dir.path(), &SETTINGS, &overrides).await;
    for tenant in [FULL, "india"] {
        assert_eq!(node.write_as(tenant, noisy(day, day + DAY, &SeededRng::new(1))).await.status, 204);
    }
    node.compact().await;
    let ask = async |tenant, query, phase: i64, resolution| {
        let more = [("stats", "storage"), ("resolution", resolution)];
        graph(&node, tenant, query, [day - 20 * DAY + phase, day + DAY + phase, 6 * HOUR], &more).await
    };
    let storage = |answer: &Value, name: &str| answer["data"]["stats"]["storage"][name].clone();
    for query in ["rate(x_total[6h2m])", "gauge"] {
        let (utc, aligned) = (ask(FULL, query, 0, "auto").await, ask("india", query, HOUR / 2, "auto").await);
        assert_eq!(points(&aligned), Vec::from_iter(points(&utc).into_iter().map(|(t, v)| (t + HOUR / 2, v))));
        assert_eq!(storage(&aligned, "samplesRead"), storage(&utc, "samplesRead"));
        assert_ne!(storage(&aligned, "rollupsRead"), 0);
        assert_eq!([hourly_until(&utc), hourly_until(&aligned)], [None, Some(day + DAY + HOUR / 2)]);
        let raw = ask(FULL, query, HOUR / 2, "auto").await;
        assert!(storage(&raw, "hint").as_str().unwrap().contains("limits.align_long_queries"));
        assert_eq!(points(&ask("india", query, HOUR / 2, "exact").await), points(&raw));
    }
    assert_eq!(hourly_until(&ask("india", "changes(gauge[6h])", HOUR / 2, "auto").await), None);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retention_rule_affects_only_queries_that_select_its_series() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 40) * DAY);
    let settings = [SETTINGS[0], ("limits.retention_rules", "[{match: dev, keep: 8d, keep_1h: 1y}]")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    node.compact().await;
    // The rule leaves no raw block of the first day.
    let all = vec![metric("dev", &[(day + HOUR, 1.0)]), metric("prod", &[(day + DAY + HOUR / 2, 2.0)])];
    assert_eq!(node.write_as(SHORT, all).await.status, 204);
    for _ in 0..2 {
        node.compact().await;
    }
    let times = [day, day + 2 * DAY, HOUR / 2];
    let prod = graph(&node, SHORT, "prod", times, &[("resolution", "exact")]).await;
    assert_eq!((points(&prod), hourly_until(&prod)), (vec![(day + DAY + HOUR / 2, 2.0)], None));
    assert_eq!(hourly_until(&graph(&node, SHORT, "dev", times, &[]).await), Some(day + HOUR));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ages_are_right_if_only_some_selectors_have_lost_raw_samples() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 40) * DAY);
    let settings = [SETTINGS[0], SETTINGS[1], ("limits.retention_rules", "[{match: dev, keep: 8d, keep_1h: 1y}]")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    node.compact().await;
    // Each value is its own time, like that of a job's last success.
    let beats = |end| Vec::from_iter((day + 7000..end).step_by(INTERVAL as usize).map(|t| (t, (t / 1000) as f64)));
    let all = vec![metric("dev", &beats(day + 12 * HOUR)), metric("prod", &beats(day + DAY))];
    assert_eq!(node.write_as(SHORT, all).await.status, 204);
    for _ in 0..2 {
        node.compact().await;
    }
    let minutes = [day + 10 * HOUR, day + 14 * HOUR, 7 * MINUTE];
    for query in [
        "time() - (timestamp(prod) or timestamp(dev))",
        "time() - (prod or last_over_time(dev[90m]))",
        "time() - (max_over_time(prod[3d]) or dev)",
        "time() - (max_over_time(prod[20m]) or dev)",
        "time() - (max_over_time(prod[20m:1m]) or dev)",
        "time() - (0 * dev or vector(0)) - prod",
        "time() - 600 - (prod offset 10m or dev offset 10m)",
        "time() - 600 - max_over_time((prod or dev)[20m:1m] offset 10m)",
        "time() + 60 - (predict_linear(prod[1h], 0) or dev)",
        "timestamp(sum(prod or dev)) - (prod or dev)",
        "timestamp(vector(1)) - (prod or dev)",
        "time() - (prod unless dev offset 10m < 0)",
        "time() - 600 - (prod offset 10m unless dev < 0)",
        "time() - (prod or dev offset 10m)",
        "time() - ((0 * dev offset 10m or vector(0)) + prod)",
        "time() - prod or time() - (prod or dev)",
        "min_over_time((time() - (prod or dev))[30m:1m] offset 10m)",
    ] {
        let answer = graph(&node, SHORT, query, minutes, &[]).await;
        assert_eq!(points(&answer).len(), 35, "{query}");
        assert_eq!(points(&answer).iter().find(|(_, age)| !(0.0..=120.0).contains(age)), None, "{query}");
        assert!(hourly_until(&answer).is_some(), "{query}");
    }
    let expired = [day + 4 * HOUR, day + 8 * HOUR, 2 * MINUTE];
    for query in
        ["timestamp(dev) - prod", "prod - scalar(dev)", "max_over_time(prod[1h:7m]) - max_over_time(dev[1h:7m])"]
    {
        let answer = graph(&node, SHORT, query, expired, &[("explain", "true"), ("stats", "all")]).await;
        assert_eq!(points(&answer).iter().filter(|(_, lag)| *lag == 0.0).count(), 121, "{query}");
    }
    let exact = points(&graph(&node, SHORT, "time() - prod", minutes, &[("resolution", "exact")]).await);
    assert_eq!(points(&graph(&node, SHORT, "time() - prod or dev", minutes, &[]).await), exact);
    node.stop().await;
}
