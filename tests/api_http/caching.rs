//! Range queries return byte-identical responses with and without the results cache.
//!
//! `METROLITH_CASES=500` gives a long run; `METROLITH_SEED` (up to 255) selects other cases.

use std::collections::BTreeSet;

use metrolith::config::Limits;
use metrolith::proto::prometheus as v1;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};

use super::requests::series;
use super::{TestNode, now_ms, seconds};

/// The scrape interval in milliseconds.
const SCRAPE: i64 = 15_000;
/// The maximum lateness of accepted samples, in milliseconds.
const MAX_LATENESS_MS: i64 = 120_000;
/// How far [`cutoff_samples`] lie ahead of the scrapes. A sample is too old only if it is over an hour behind the
/// tenant's newest one. This lead moves that cut-off to about [`MAX_LATENESS_MS`] before the last scrape.
const LEAD_MS: i64 = 3_605_000 - MAX_LATENESS_MS;

/// Cacheable and uncacheable queries, with and without annotations, and sums whose rounding depends on series order.
const QUERIES: &[&str] = &[
    "g",
    "g > 0",
    "sum(g)",
    "avg by (job) (g)",
    "stddev(g)",
    "stdvar({__name__=~\"g|m_total\"})",
    "stdvar(sum by (pod) (g))",
    "stdvar by (job) (g - ignoring (x) m_total)",
    "stdvar(-(g * 3))",
    "sum(rate(m_total[1m]))",
    "sum by (job) (rate(m_total[2m])) / on (job) group_left () count by (job) (g)",
    "sum(g * on (az) group_left () m_total)",
    "sum(sum by (pod) (g)) + stdvar(sum by (pod) (rate(m_total[1m])))",
    "avg(g - ignoring (job) g offset 1m)",
    "rate(g[1m])",
    "rate(g[1m] offset -30s)",
    "g offset -1m",
    "count(g offset -100s)",
    "m_total + m_total offset -2m",
    "max_over_time(sum(m_total)[1m:15s] offset -1m)",
    "topk(2, g)",
    "topk(1, sum by (job) (changes(g[1m])))",
    "limitk(2, m_total)",
    "quantile(0.3, g)",
    "quantile(1.5, g)",
    "histogram_quantile(0.9, sum by (le) (rate(b_bucket[1m])))",
    "histogram_quantile(0.5, b_bucket)",
    "histogram_avg(rate(h[2m]))",
    "histogram_quantile(0.5, sum(rate(h[1m])))",
    "sum(h)",
    "sum_over_time(h[1m])",
    "histogram_count(sum_over_time(h[1m]))",
    "max_over_time(sum(g)[2m:30s])",
    "sum(avg_over_time(stddev by (job) (g)[1m:15s]))",
    "max_over_time(g[20s:5s])",
    "absent(g{az=\"2\"})",
    "absent_over_time(g{az=\"1\"}[1m])",
    "count_values(\"v\", changes(g[1m]))",
    "label_replace(g, \"pod\", \"x\", \"pod\", \"[ab]\")",
    "sum(label_replace(g, \"q\", \"$1\", \"pod\", \"(.*)\"))",
    "scalar(g{az=\"4\"}) + time()",
    "g and on (az) m_total or vector(1)",
    "sum(g unless m_total)",
    "-{__name__=~\"g|m_total\", az=~\"1|2\"}",
    "rate({__name__=~\"g|m_total\"}[1m])",
    "g @ end()",
    "sort(g)",
    "timestamp(g)",
    "last_over_time(g[30s])",
    "g + h",
];

/// One action of a test case.
#[derive(Debug, Clone)]
enum Event {
    /// The number of scrapes, and a bit mask of the scraped series.
    Scrape(u8, u16),
    /// A late sample: the series, and its age in milliseconds relative to the last scrape.
    Late(usize, i64),
    Flush,
    /// A query: its index in the case, how many steps before the last scrape it ends, and its length in steps.
    Query(usize, i64, i64),
}

/// The queries (few, so that they repeat), step and events of a test case.
#[derive(Debug, Clone)]
struct Case {
    queries: Vec<usize>,
    step: i64,
    events: Vec<Event>,
}

fn case() -> impl Strategy<Value = Case> {
    let two_series = (0..SERIES, 0..SERIES).prop_map(|(a, b)| 1 << a | 1 << b);
    let mask = prop_oneof![2 => two_series, 1 => any::<u16>(), 1 => Just(u16::MAX)];
    let age = prop_oneof![3 => 0..MAX_LATENESS_MS, 1 => MAX_LATENESS_MS..6 * MAX_LATENESS_MS];
    let event = prop_oneof![
        8 => (1..9u8, mask).prop_map(|(n, mask)| Event::Scrape(n, mask)),
        6 => (0..SERIES, age).prop_map(|(series, age)| Event::Late(series, age)),
        1 => Just(Event::Flush),
        14 => (0..4usize, prop_oneof![3 => Just(0), 1 => 0..20i64], prop_oneof![1 => Just(0), 9 => 1..40i64])
            .prop_map(|(query, end, steps)| Event::Query(query, end, steps)),
    ];
    let queries = prop::collection::vec(0..QUERIES.len(), 1..5);
    (queries, select(vec![SCRAPE, 20_000, 30_000, 60_000]), prop::collection::vec(event, 10..80))
        .prop_map(|(queries, step, events)| Case { queries, step, events })
}

/// The tenant that a case runs against.
struct TestTenant<'a> {
    node: &'a TestNode,
    tenant: String,
    now: i64,
    scrapes: u64,
}

/// The number of distinct series.
const SERIES: usize = 16;

impl TestTenant<'_> {
    /// Builds series `index` with one sample per scrape, starting at `t`. The labels are chosen so that label order
    /// differs from the order of series in a block.
    fn row(&self, index: usize, scrapes: std::ops::Range<u64>, t: i64) -> v1::TimeSeries {
        let pod = ["a", "b", "c"][index % 3];
        let (job, az) = (["x", "y"][index % 2], ["5", "4", "3", "2", "1"][index % 5]);
        let times = scrapes.zip(0..).map(|(n, i)| (n, t + i * SCRAPE));
        let noise = |n: u64| ((n * 16 + index as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as f64;
        // Vary the magnitude so that sums are inexact.
        let value = |n: u64| noise(n) / 10f64.powi((noise(n) as i64 % 11) as i32 - 2);
        let counter_value = |n: u64| (n % 50) as f64 * (index as f64 + 0.1) + noise(n) / 1e9;
        let floats = |value_fn: &dyn Fn(u64) -> f64| -> Vec<(i64, f64)> {
            times.clone().map(|(n, t)| (t, value_fn(n))).collect()
        };
        match index {
            0..5 => series(&[("__name__", "g"), ("az", az), ("job", job), ("pod", pod)], &floats(&value)),
            5..10 => {
                series(&[("__name__", "m_total"), ("az", az), ("job", job), ("pod", pod)], &floats(&counter_value))
            }
            10..14 => {
                let le = ["0.5", "1", "1.0", "+Inf"][index - 10];
                series(&[("__name__", "b_bucket"), ("le", le)], &floats(&counter_value))
            }
            14 => series(&[("__name__", "g"), ("pod", pod)], &floats(&|n| noise(n) % 3.0)),
            _ => {
                let histograms = times.map(|(n, t)| histogram((n % 40) as i64, noise(n), t)).collect();
                v1::TimeSeries { histograms, ..series(&[("__name__", "h")], &[]) }
            }
        }
    }

    async fn apply(&mut self, case: &Case, event: &Event) -> Result<(), TestCaseError> {
        match event {
            Event::Scrape(n, mask) => {
                let scrapes = self.scrapes..self.scrapes + u64::from(*n);
                let row = |i| self.row(i, scrapes.clone(), self.now + SCRAPE);
                let rows = (0..SERIES).filter(|i| mask & (1 << i) != 0).map(row).collect();
                prop_assert_eq!(self.node.write_as(&self.tenant, rows).await.status, 204);
                (self.now, self.scrapes) = (self.now + i64::from(*n) * SCRAPE, scrapes.end);
                prop_assert_eq!(self.node.write_as(&self.tenant, cutoff_samples(self.now)).await.status, 204);
            }
            Event::Late(index, age) => {
                // The sample may be rejected as too late or conflicting.
                let row = self.row(*index, self.scrapes..self.scrapes + 1, self.now - age);
                let reply = self.node.write_as(&self.tenant, vec![row]).await;
                prop_assert!([204, 400].contains(&reply.status), "{}", reply.body);
            }
            Event::Flush => self.node.flush().await,
            Event::Query(query, end, steps) => {
                let end = (self.now.div_euclid(case.step) - end) * case.step;
                let query = QUERIES[case.queries[query % case.queries.len()]];
                self.compare(query, end - steps * case.step, end, case.step).await?;
            }
        }
        Ok(())
    }

    async fn compare(&self, query: &str, start: i64, end: i64, step: i64) -> Result<(), TestCaseError> {
        let (start, end, step) = (seconds(start), seconds(end), seconds(step));
        let range = [("query", query), ("start", &start), ("end", &end), ("step", &step)];
        let fetch = |extra: &[(&'static str, &'static str)]| {
            let parameters = [&range[..], extra].concat();
            async move { self.node.api_get_as(Some(&self.tenant), "query_range", &parameters).await.body }
        };
        let with_cache = fetch(&[]).await;
        let without_cache = fetch(&[("nocache", "1")]).await;
        prop_assert_eq!(with_cache, without_cache, "{} from {} to {} by {}", query, start, end, step);
        Ok(())
    }
}

fn histogram(n: i64, noise: f64, t: i64) -> v1::Histogram {
    v1::Histogram {
        count: Some(v1::histogram::Count::CountInt(3 * n as u64)),
        sum: n as f64 * 0.7 + noise,
        schema: 1,
        zero_threshold: 0.001,
        zero_count: Some(v1::histogram::ZeroCount::ZeroCountInt(n as u64)),
        positive_spans: vec![v1::BucketSpan { offset: 0, length: 2 }],
        positive_deltas: vec![n, 0],
        timestamp: t,
        ..v1::Histogram::default()
    }
}

fn limits() -> Limits {
    Limits { out_of_order_time_window: std::time::Duration::from_secs(3600), ..Limits::default() }
}

/// Returns enough series to reach every shard. They move the lateness cut-off to about [`MAX_LATENESS_MS`] before `t`.
fn cutoff_samples(t: i64) -> Vec<v1::TimeSeries> {
    (0..30).map(|n| series(&[("__name__", "newest"), ("n", &n.to_string())], &[(t + LEAD_MS, 0.0)])).collect()
}

/// Returns the non-zero request counters of the results cache, keyed by `outcome reason`.
async fn outcomes(node: &TestNode) -> Vec<(String, u64)> {
    let text = node.get("/metrics").await.body;
    let parse_line = |line: &str| {
        let (labels, n) = line.strip_prefix("metrolith_query_results_cache_requests_total{")?.split_once("} ")?;
        let values: Vec<&str> = labels.split('"').skip(1).step_by(2).collect();
        Some((values.join(" ").trim().to_owned(), n.parse().unwrap()))
    };
    text.lines().filter_map(parse_line).filter(|(_, n)| *n > 0).collect()
}

#[test]
#[ignore = "make test-long"]
fn random_queries_return_the_same_with_and_without_the_cache() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let number = |name: &str| std::env::var(name).ok().map(|n| n.parse::<u32>().unwrap());
    let cases = number("METROLITH_CASES").unwrap_or(25);
    let seed = number("METROLITH_SEED").unwrap_or(7) as u8;
    let settings = [("flush.check_interval", "1h"), ("limits.out_of_order_time_window", "2m")];
    let node = runtime.block_on(TestNode::start_with(dir.path(), &settings, &[]));
    let tenants = std::cell::Cell::new(0);
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
    let config = Config { cases, failure_persistence: None, max_shrink_iters: 200, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, rng);
    let outcome = runner.run(&case(), |case| {
        tenants.set(tenants.get() + 1);
        let now = now_ms() / 60_000 * 60_000 - 5 * 3_600_000;
        let tenant = format!("team-{}", tenants.get());
        let mut test_tenant = TestTenant { node: &node, tenant, now, scrapes: 0 };
        runtime.block_on(async {
            for event in &case.events {
                test_tenant.apply(&case, event).await?;
            }
            Ok(())
        })
    });
    outcome.unwrap_or_else(|e| panic!("{e}"));
    let seen: BTreeSet<String> = runtime.block_on(outcomes(&node)).into_iter().map(|(outcome, _)| outcome).collect();
    for outcome in ["Hit", "Partial", "Miss", "Bypassed Range", "Bypassed Names", "Bypassed OneStep"] {
        assert!(seen.contains(outcome), "{seen:?}");
    }
    runtime.block_on(node.stop());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settled_steps_are_reused_unless_the_client_opts_out() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[], &[("team", limits())]).await;
    let t = now_ms() / 60_000 * 60_000 - 2 * 3_600_000;
    let samples: Vec<(i64, f64)> = (0..80).map(|i| (t + i * SCRAPE, i as f64)).collect();
    let rows = vec![series(&[("__name__", "m_total")], &samples)];
    assert_eq!(node.write_as("team", rows).await.status, 204);
    assert_eq!(node.write_as("team", cutoff_samples(t + 80 * SCRAPE)).await.status, 204);
    let (start, end) = (seconds(t), seconds(t + 600_000));
    let fetch = |query: &'static str, extra: &[(&'static str, &'static str)]| {
        let range = [("query", query), ("start", &start), ("end", &end), ("step", "30")];
        let parameters = [&range[..], extra].concat();
        let node = &node;
        async move {
            let reply = node.api_get_as(Some("team"), "query_range", &parameters).await;
            assert_eq!(reply.status, 200, "{}", reply.body);
            reply
        }
    };
    let first = fetch("rate(m_total[1m])", &[]).await.body;
    assert_eq!(fetch(" rate( m_total[60s] ) # again", &[]).await.body, first);
    assert_eq!(fetch("rate(m_total[1m])", &[("nocache", "1")]).await.body, first);
    assert_eq!(fetch("rate(m_total[1m])", &[("nocache", "true")]).await.body, first);
    assert_eq!(fetch("rate(m_total[1m])", &[("nocache", "0")]).await.body, first);
    let with_stats = fetch("rate(m_total[1m])", &[("stats", "all")]).await.json();
    assert_eq!(with_stats["data"]["stats"]["storage"]["cachedSteps"], 0);
    fetch("vector(time())", &[]).await;
    fetch("m_total @ start()", &[]).await;
    let want = [
        ("Bypassed Constant", 1),
        ("Bypassed Counted", 1),
        ("Bypassed Range", 1),
        ("Bypassed Wanted", 2),
        ("Hit", 2),
        ("Miss", 1),
    ];
    let mut got = outcomes(&node).await;
    got.sort();
    assert_eq!(got, want.map(|(outcome, n)| (outcome.to_owned(), n)));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steps_with_negative_offsets_are_cached_only_once_their_input_is_settled() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[], &[("team", limits())]).await;
    let last = now_ms() / 60_000 * 60_000 - 2 * 3_600_000;
    let samples: Vec<(i64, f64)> = (0..80).rev().map(|i| (last - i * SCRAPE, i as f64)).collect();
    let write = |samples: Vec<(i64, f64)>| node.write_as("team", vec![series(&[("__name__", "m")], &samples)]);
    assert_eq!(write(samples).await.status, 204);
    assert_eq!(node.write_as("team", cutoff_samples(last)).await.status, 204);
    // All steps are older than any sample that can still be accepted.
    let (start, end) = (seconds(last - 400_000), seconds(last - 130_000));
    let fetch = |nocache: &'static str| {
        let range = [("query", "m offset -1m"), ("start", &start), ("end", &end), ("step", "10"), ("nocache", nocache)];
        let node = &node;
        async move { node.api_get_as(Some("team"), "query_range", &range).await.body }
    };
    let before = fetch("0").await;
    // The sample lies one minute after a step of the query, between two scrapes.
    assert_eq!(write(vec![(last - 80_000, 999.0)]).await.status, 204);
    let after = fetch("0").await;
    // Match the quotes, because a timestamp may contain these digits too.
    assert!(!before.contains("\"999\"") && after.contains("\"999\""), "{after}");
    assert_eq!(after, fetch("1").await);
    let partial = ("Partial".to_owned(), 1);
    assert!(outcomes(&node).await.contains(&partial));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_size_of_zero_disables_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("query.results_cache_bytes", "0")], &[]).await;
    let range = [("query", "up"), ("start", "0"), ("end", "100"), ("step", "10")];
    assert_eq!(node.api_get("query_range", &range).await.status, 200);
    assert_eq!(outcomes(&node).await, []);
    node.stop().await;
}
