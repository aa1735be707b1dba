//! Measures the error of every range function on rollups, for the table in `docs/history.md`.

use super::*;

const GAUGES: [&str; 3] = ["noisy", "bursty", "seasonal"];
const DAYS: i64 = 8;

/// Each call, with the error in percent that it must stay below. `X` stands for a day of a gauge.
const CALLS: [(&str, f64); 28] = [
    ("avg_over_time(X)", 1.0),
    ("sum_over_time(X)", 1.0),
    ("count_over_time(X)", 0.1),
    ("present_over_time(X)", 0.1),
    ("min_over_time(X)", 20.0),
    ("max_over_time(X)", 20.0),
    ("quantile_over_time(0.5, X)", 10.0),
    ("quantile_over_time(0.95, X)", 5.0),
    ("quantile_over_time(0.99, X)", 5.0),
    ("mad_over_time(X)", f64::INFINITY),
    ("stddev_over_time(X)", 5.0),
    ("stdvar_over_time(X)", 10.0),
    ("predict_linear(X, 86400)", 5.0),
    ("deriv(X)", 30.0),
    ("double_exponential_smoothing(X, 0.1, 0.1)", f64::INFINITY),
    ("first_over_time(X)", f64::INFINITY),
    ("last_over_time(X)", f64::INFINITY),
    ("delta(X)", f64::INFINITY),
    ("idelta(X)", f64::INFINITY),
    ("rate(X)", 5.0),
    ("increase(X)", 5.0),
    ("irate(X)", f64::INFINITY),
    ("changes(X)", f64::INFINITY),
    ("resets(X)", f64::INFINITY),
    ("time() - ts_of_min_over_time(X)", f64::INFINITY),
    ("time() - ts_of_max_over_time(X)", f64::INFINITY),
    ("time() - ts_of_first_over_time(X)", 0.1),
    ("time() - ts_of_last_over_time(X)", 0.1),
];

/// All grow slowly. One is noisy, one bursts in a minute of twelve, and one follows the time of day.
fn gauges(from: i64) -> Vec<TimeSeries> {
    let rng = SeededRng::new(3);
    let noise = || (0..4).map(|_| rng.below(1000) as f64 / 1000.0 - 0.5).sum::<f64>();
    let of = |name, more: &dyn Fn(f64) -> f64| {
        let value = |days: f64| ((10.0 + days + more(days)) * 100.0).round() / 100.0;
        let offsets = (7000..DAYS * DAY).step_by(MINUTE as usize / 2);
        metric(name, &Vec::from_iter(offsets.map(|offset| (from + offset, value(offset as f64 / DAY as f64)))))
    };
    vec![
        of("noisy", &|_| 3.0 * noise()),
        of("bursty", &|_| noise() + if rng.below(12) == 0 { 15.0 + 10.0 * noise() } else { 0.0 }),
        of("seasonal", &|days| 6.0 * (days * std::f64::consts::TAU).sin() + noise() / 2.0),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manual_has_the_measured_error_of_each_function() {
    let (dir, from) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 3 * DAYS) * DAY);
    let node = node_after_expiry(dir.path(), &[FULL, SHORT], vec![gauges(from)], 2).await;
    let both = async |query: &str, times| {
        let [found, raw] = [graph(&node, SHORT, query, times, &[]).await, graph(&node, FULL, query, times, &[]).await];
        assert!(hourly_until(&found).is_some() && points(&found).len() == points(&raw).len(), "{query}: {found}");
        Vec::from_iter(points(&found).into_iter().zip(points(&raw)).map(|((_, found), (_, raw))| (found, raw)))
    };
    // No step is on the hour, so each window cuts two summaries.
    let (times, mut table) = ([from + DAY + 17 * MINUTE, from + DAYS * DAY - HOUR, 5 * HOUR + MINUTE], String::new());
    let mut too_large = Vec::new();
    for (call, bound) in CALLS {
        table += &format!("| `{}` |", call.replace('X', "x[1d]"));
        for gauge in GAUGES {
            let query = call.replace('X', &format!("{gauge}[1d]"));
            let pairs = both(&query, times).await;
            let largest = |of: fn(&(f64, f64)) -> f64| pairs.iter().map(|pair| of(pair).abs()).fold(0.0, f64::max);
            let error = 100.0 * largest(|(found, raw)| found - raw) / largest(|(_, raw)| *raw);
            too_large.extend((error >= bound).then_some(query));
            table += &format!(" {error:.*} % |", usize::from(error < 9.95));
        }
        table += "\n";
    }
    assert!(too_large.is_empty(), "{too_large:?} in\n{table}");
    for (gauge, quantile) in GAUGES.into_iter().flat_map(|gauge| [0.0, 0.1, 0.5, 0.9, 0.99, 1.0].map(|it| (gauge, it)))
    {
        let hours = [from + HOUR, from + 2 * DAY, HOUR];
        let range = format!("max_over_time({gauge}[1h]) - min_over_time({gauge}[1h])");
        let ranges = points(&graph(&node, FULL, &range, hours, &[]).await);
        for ((found, raw), (t, range)) in
            both(&format!("quantile_over_time({quantile}, {gauge}[1h])"), hours).await.into_iter().zip(ranges)
        {
            assert!((found - raw).abs() <= 0.050_001 * range, "{quantile} of {gauge} at {t}: {found} for {raw}");
        }
    }
    node.stop().await;
    let manual = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/history.md")).unwrap();
    assert!(manual.contains(&table), "docs/history.md must have these rows:\n{table}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_percentile_that_rollups_cannot_give_has_no_value_and_a_reason() {
    let (dir, day) = (tempfile::tempdir().unwrap(), (now_ms() / DAY - 9) * DAY);
    // An infinite range has no levels, so the second hour lacks a spread, as do all hours of earlier releases.
    let value = |minute: i64| if minute == 90 { f64::INFINITY } else { (minute * 7 % 10) as f64 };
    let samples = Vec::from_iter((1..=180).map(|minute| (day + minute * MINUTE, value(minute))));
    let node = node_after_expiry(dir.path(), &[SHORT], vec![vec![metric("x", &samples)]], 2).await;
    for (query, steps, reason) in [
        ("quantile_over_time(1, x[1h])", &[1, 3][..], Some("keep no distribution")),
        ("mad_over_time(x[1h])", &[1, 3], Some("keep no distribution")),
        ("quantile_over_time(1, x[5m])", &[1, 2, 3], None),
        ("quantile_over_time(1, x[1h:1m])", &[], Some("percentile of hourly means")),
        ("quantile_over_time(1, x[2h:1h])", &[1, 2, 3], None),
        ("max_over_time(x[1h:1m])", &[1, 2, 3], None),
    ] {
        for attempt in ["first", "cached"] {
            let answer = graph(&node, SHORT, query, [day + HOUR, day + 3 * HOUR, HOUR], &[]).await;
            assert_eq!(
                Vec::from_iter(points(&answer).iter().map(|(t, _)| (t - day) / HOUR)),
                steps,
                "{query}, {attempt}"
            );
            let warnings = answer["warnings"].to_string();
            assert!(
                reason.map_or(!warnings.contains("no value"), |it| warnings.contains(it)),
                "{query}, {attempt}: {warnings}"
            );
        }
    }
    node.stop().await;
}
