//! Random series with bursts, resets, gaps and short lives look from rollups as they do from raw samples.

use std::collections::BTreeMap;

use super::*;
use crate::pushing::{CUMULATIVE, export, point, sum};

const HOURS: i64 = 6;
/// A multiple of every interval, so that ranges of it hold equally many samples.
const STEP: i64 = MINUTE;

/// The metrics of one target. Every third has a short life, and every fourth a gap.
fn target(id: i64, from: i64, rng: &SeededRng) -> Vec<TimeSeries> {
    let below = |n: i64| rng.below(n as u64) as i64;
    let (born, life) = if id % 3 == 0 {
        (from + below(3 * HOUR), 40 * MINUTE + below(HOUR))
    } else {
        (from + below(MINUTE), HOURS * HOUR)
    };
    let [burst, outage, gap] = [(); 3].map(|()| {
        let start = born + 5 * MINUTE + below(life - 35 * MINUTE);
        start..start + (2 + below(24)) * MINUTE
    });
    let (interval, restart) = ([15_000, 30_000, 60_000][below(3) as usize], born + below(2 * life));
    let times = Vec::from_iter((born..born + life).step_by(interval).filter(|t| id % 4 != 1 || !gap.contains(t)));
    let started = |t: i64| if t > restart { restart } else { born - DAY };
    let events = |t: i64| t / 1000 + t.clamp(burst.start, burst.end) / 50;
    let total = |t: i64| events(t) - events(started(t));
    let (name, gaps, stale) = (id.to_string(), (id % 4 == 1).to_string(), metrolith::model::stale_nan());
    let of = |metric, version, value: &dyn Fn(i64) -> f64| {
        let mut samples = Vec::from_iter(times.iter().map(|t| (*t, value(*t))));
        samples.push((times[times.len() - 1] + interval as i64, stale));
        series(&[("__name__", metric), ("gaps", &gaps), ("id", &name), ("version", version)], &samples)
    };
    vec![
        of("x_total", "1", &|t| total(t) as f64),
        of("gauge", "1", &|t| (t / 1000 * 7919 % 13) as f64 + if burst.contains(&t) { 500.0 } else { 3.5 }),
        of("up", "1", &|t| f64::from(!outage.contains(&t))),
        of("started", "1", &|t| (started(t) / 1000) as f64),
        of("succeeded", "1", &|t| (t / (7 * MINUTE) * 420) as f64),
        of("info", "1", &|t| if outage.contains(&t) { stale } else { 1.0 }),
        of("info", "2", &|t| if outage.contains(&t) { 1.0 } else { stale }),
        TimeSeries {
            samples: Vec::new(),
            histograms: times.iter().map(|t| native(*t, [total(*t); 2])).collect(),
            ..of("native", "1", &|_| 0.0)
        },
    ]
}

type Graphs = BTreeMap<String, BTreeMap<i64, f64>>;

fn by_labels(answer: &Value) -> Graphs {
    let one = |series: &Value| points(&serde_json::json!({"data": {"result": [series]}})).into_iter().collect();
    answer["data"]["result"]
        .as_array()
        .unwrap()
        .iter()
        .map(|series| (series["metric"].to_string(), one(series)))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn graphs_show_what_happened() {
    let targets = std::env::var("METROLITH_ESTIMATED_TARGETS").map_or(24, |targets| targets.parse().unwrap());
    let (dir, from, rng) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 9) * DAY - 3 * HOUR, SeededRng::new(7));
    let all = Vec::from_iter((0..targets).flat_map(|id| target(id, from, &rng)));
    let node = TestNode::start_with(dir.path(), &[SETTINGS[0], ("limits.out_of_order_time_window", "1y")], &[]).await;
    node.compact().await;
    for (tenant, batch) in all.chunks(200).flat_map(|batch| [(FULL, batch), (SHORT, batch)]) {
        assert_eq!(node.write_as(tenant, batch.to_vec()).await.status, 204);
    }
    let (node, times) = (expire(node, dir.path(), 2, SETTINGS).await, [from, from + (HOURS + 2) * HOUR, STEP]);
    let both = async |query: &str| {
        let (answer, raw) =
            (graph(&node, SHORT, query, times, &[]).await, by_labels(&graph(&node, FULL, query, times, &[]).await));
        let found = by_labels(&answer);
        assert!(answer["warnings"][0].as_str().unwrap().contains("hourly resolution") && !raw.is_empty(), "{query}");
        assert_eq!(Vec::from_iter(found.keys()), Vec::from_iter(raw.keys()), "{query}");
        Vec::from_iter(
            found
                .into_iter()
                .zip(raw.into_values())
                .map(|((labels, found), raw)| (format!("{query}: {labels}"), found, raw)),
        )
    };
    for (query, error) in [
        ("rate(x_total[5m])", 0.1),
        ("increase(x_total[70m])", 0.1),
        ("irate(x_total[5m])", 0.1),
        ("histogram_count(rate(native[5m]))", 0.1),
        ("gauge", 0.1),
        ("avg_over_time(gauge[2m])", 0.1),
        ("sum_over_time(gauge[10m])", 1e-9),
        ("count_over_time(native[10m])", 0.0),
        ("sum_over_time((up == bool 0)[1m:15s])", 0.0),
    ] {
        for (context, found, raw) in both(query).await.into_iter().filter(|(context, ..)| context.contains("false")) {
            // The last rate of a series is repeated until its samples leave the range.
            let end = if query.starts_with("irate") { raw.keys().last().unwrap() - 3 * STEP } else { i64::MAX };
            let [area, truth] = [found, raw].map(|graph| graph.range(..end).map(|(_, v)| v).sum::<f64>());
            assert!((area - truth).abs() <= error * truth, "{context}: {area} instead of {truth}");
        }
    }
    for query in [
        "max_over_time(gauge[1m])",
        "-min_over_time(up[2m])",
        "max_over_time(succeeded[7m])",
        "max_over_time(x_total[90m])",
    ] {
        for (context, found, raw) in both(query).await {
            assert_eq!(raw.iter().find(|(t, truth)| found.get(t) < Some(truth)), None, "{context}");
        }
    }
    for time in ["started", "succeeded", "max_over_time(succeeded[9m])", "avg_over_time(started[3m])", "timestamp(up)"]
    {
        for (context, found, _) in both(&format!("time() - {time}")).await {
            assert_eq!(found.values().find(|age| **age < 0.0), None, "{context}");
        }
    }
    for query in ["resets(x_total[10m]) > 0", "resets(native[10m]) > 0", "changes(started[10m]) > 0", "up == 0"] {
        both(&format!("{query} and on (id) up{{gaps='false'}}")).await;
    }
    for query in
        ["up * on (id) group_left (version) info", "info * on (id) up", "info * on (id) group_left (version) up"]
    {
        both(&format!("{query} and on (id) up{{gaps='false'}}")).await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_that_only_start_timestamps_show_are_kept() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 9) * DAY);
    let settings = [SETTINGS[0], ("query.features", "use-start-timestamps")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    node.compact().await;
    // Each run of 25 minutes passes the total of the last one with its first sample.
    let runs =
        (1..200).map(|minute| point(day + minute / 25 * 25 * MINUTE - 9000, day + minute * MINUTE, 1000 + minute));
    let metric = sum("x", CUMULATIVE, runs.collect());
    for tenant in [FULL, SHORT] {
        assert_eq!(export(&node, tenant, &[], &metric).await, "");
    }
    let (node, times) = (expire(node, dir.path(), 2, settings).await, [day, day + 4 * HOUR, 7 * MINUTE]);
    for query in ["round(increase(x_total[10m]), 0.01)", "round(increase(x_total[2h]), 0.01)", "resets(x_total[30m])"] {
        let answer = graph(&node, SHORT, query, times, &[]).await;
        assert_eq!(points(&answer), points(&graph(&node, FULL, query, times, &[]).await), "{query}");
        assert!(hourly_until(&answer).is_some(), "{query}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_restarts_and_stalls_keep_their_shape() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 9) * DAY);
    let of = |name, value: &dyn Fn(i64) -> f64| {
        metric(name, &Vec::from_iter((1..180).map(|n| (day + n * MINUTE, value(n)))))
    };
    let all = vec![
        of("replicas", &|n| if n < 77 { 3.0 } else { 9.0 }),
        of("uptime", &|n| 60.0 * if n < 80 { n + 5000 } else { n - 80 } as f64),
        of("young", &|n| 60.0 * if n < 75 { (n - 50).max(0) } else { n - 75 } as f64),
        of("latency", &|n| match n {
            70 => f64::NAN,
            61 => 20.0,
            90 => 30.0,
            _ => 0.1,
        }),
        of("beat", &|n| (day / 1000 + 60 * if (65..110).contains(&n) { 65 } else { n }) as f64),
    ];
    let (node, times) =
        (node_after_expiry(dir.path(), &[FULL, SHORT], vec![all], 2).await, [day, day + 3 * HOUR, STEP]);
    let ask = async |tenant, query| points(&graph(&node, tenant, query, times, &[]).await);
    for query in ["replicas", "uptime"] {
        assert_eq!(ask(SHORT, query).await, ask(FULL, query).await, "{query}");
    }
    assert_eq!(ask(SHORT, "latency > 1").await.len(), 2);
    assert_eq!(ask(SHORT, "young < young offset 1m").await.len(), 1);
    assert!(ask(SHORT, "time() - beat > 900").await.len() > 20);
    node.stop().await;
}
