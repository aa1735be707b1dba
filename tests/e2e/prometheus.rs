//! Prometheus and Metrolith return the same results for the same samples.
//!
//! In one scenario Debian's Prometheus scrapes itself and the node exporter every second and remote-writes everything;
//! it is then restarted without targets, so that both servers keep identical samples. In the other, both receive
//! synthetic samples. Both servers evaluate the queries in `prometheus_2_42/*.txt` at the same times.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::prometheus_2_42::compare::{QueryMode, check_responses};
use crate::prometheus_2_42::data;
use crate::prometheus_2_42::questions::{self, Mark, MarkedQuery};
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::prometheus::RemoteWrite;
use crate::support::{missing, now_ms, prometheus, until, writer};

/// The evaluation times, in milliseconds.
struct EvalTimes {
    start: i64,
    end: i64,
    step: i64,
    /// The time of instant queries.
    at: i64,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_match_prometheus() {
    compare_scrapes(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_match_prometheus_with_remote_write_2() {
    match prometheus::newest_remote_write() {
        Some(2) => compare_scrapes(2).await,
        Some(_) => println!("skipped, this Prometheus is too old to send remote write 2.0"),
        None => {}
    }
}

async fn compare_scrapes(version: u32) {
    let dir = tempfile::tempdir().unwrap();
    let Some((_exporter, target)) = prometheus::node_exporter(dir.path()).await else { return };
    let node = Setup::new(dir.path()).start().await;
    let write = RemoteWrite { url: format!("{}/api/v1/write", node.api.url), version };
    let Some(mut scraper) = prometheus::start(dir.path(), std::slice::from_ref(&target), Some(&write)).await else {
        return;
    };
    until("ten scrapes of both targets", Duration::from_secs(90), || async {
        let counts = node.api.instant("count_over_time(up[5m]) >= 10", now_ms()).await.ok()?;
        (counts.as_array()?.len() == 2).then_some(())
    })
    .await;
    scraper.program.terminate(Duration::from_secs(60)).await;
    let Some(reference) = prometheus::start(dir.path(), &[], None).await else { return };
    let times = settle(&node.api).await;
    compare_queries(&node.api, &reference.api, &questions::read("scrapes.txt"), &times).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_match_prometheus_2_42_or_differ_as_declared() {
    match prometheus::version() {
        Some((2, 42)) => {}
        Some(_) => return missing("prometheus 2.42"),
        None => return,
    }
    let dir = tempfile::tempdir().unwrap();
    let node = Setup::new(dir.path()).start().await;
    let Some(reference) = prometheus::start_receiver(dir.path()).await else { return };
    let body = writer::encode(&data::series());
    for api in [&node.api, &reference.api] {
        let (status, text) = writer::send(api, body.clone()).await.unwrap();
        assert!((200..300).contains(&status), "{} returned {status}: {text}", api.url);
    }
    let times = EvalTimes { start: data::START, end: data::END, step: data::STEP, at: data::NOW };
    compare_queries(&node.api, &reference.api, &questions::read("synthetic.txt"), &times).await;
    node.stop().await;
}

async fn compare_queries(ours: &Api, theirs: &Api, questions: &[MarkedQuery], times: &EvalTimes) {
    let EvalTimes { start, end, step, at } = *times;
    let mut wrong = Vec::new();
    for MarkedQuery { query, mark } in questions {
        let responses = (ours.data_at(query, at).await.unwrap(), theirs.data_at(query, at).await.unwrap());
        if let Some(problem) = check_responses(mark, QueryMode::Instant, &responses.0, &responses.1) {
            wrong.push(format!("{query}\n    at {at}: {problem}"));
        }
        let responses = (
            ours.data_over(query, start, end, step).await.unwrap(),
            theirs.data_over(query, start, end, step).await.unwrap(),
        );
        if let Some(problem) = check_responses(mark, QueryMode::Range, &responses.0, &responses.1) {
            wrong.push(format!("{query}\n    from {start} to {end}: {problem}"));
        }
    }
    assert!(wrong.is_empty(), "{} results are not as declared:\n{}", wrong.len(), wrong.join("\n"));
    let differ = questions.iter().filter(|q| matches!(q.mark, Mark::Differs(..))).count();
    println!("{} queries, each at an instant and over a range, behave as declared; {differ} differ", questions.len());
}

/// Returns evaluation times up to which Metrolith has every scrape. Prometheus writes `up` last in each scrape and
/// sends in order, so everything older than the newest `up` of both targets has arrived.
///
/// Debian's Prometheus includes the left edge of a range and current versions do not. So the times are never a whole
/// number of seconds away from a scrape.
async fn settle(api: &Api) -> EvalTimes {
    let found = api.instant("timestamp(up)", now_ms()).await.unwrap();
    let newest: Vec<i64> = found
        .as_array()
        .unwrap()
        .iter()
        .map(|row| (row["value"][1].as_str().unwrap().parse::<f64>().unwrap() * 1000.0).round() as i64)
        .collect();
    let last = *newest.iter().min().unwrap();
    let off_beat = |t: &i64| newest.iter().all(|n| (t - n).rem_euclid(1000) > 20 && (n - t).rem_euclid(1000) > 20);
    let end = (last - 1000..last).rev().find(off_beat).unwrap();
    EvalTimes { start: end - 6000, end, step: 1000, at: end }
}

/// The functions, aggregations and operators of Prometheus 2.42.
const FUNCTIONS: &str = "abs absent absent_over_time acos acosh asin asinh atan atanh avg_over_time ceil changes clamp \
    clamp_max clamp_min cos cosh count_over_time day_of_month day_of_week day_of_year days_in_month deg delta deriv exp \
    floor histogram_count histogram_fraction histogram_quantile histogram_sum holt_winters hour idelta increase irate \
    label_join label_replace last_over_time ln log10 log2 max_over_time min_over_time minute month pi predict_linear \
    present_over_time quantile_over_time rad rate resets round scalar sgn sin sinh sort sort_desc sqrt stddev_over_time \
    stdvar_over_time sum_over_time tan tanh time timestamp vector year";
const AGGREGATIONS: &str = "sum avg min max count group stddev stdvar topk bottomk quantile count_values";
const OPERATORS: &str =
    "+ - * / % ^ == != > < >= <= and or unless atan2 bool on ignoring group_left group_right offset @";

#[test]
fn the_queries_cover_the_language() {
    let questions = questions::read("synthetic.txt");
    assert!(questions.len() >= 300, "{} queries", questions.len());
    let text = questions.iter().map(|q| format!(" {} ", q.query)).collect::<String>();
    let called = |name: &&str| !text.contains(&format!("{name}("));
    assert_eq!(FUNCTIONS.split_whitespace().filter(called).collect::<Vec<_>>(), [""; 0], "functions");
    let grouped = |name: &&str| !["by", "without"].iter().all(|how| text.contains(&format!("{name} {how} (")));
    assert_eq!(AGGREGATIONS.split_whitespace().filter(grouped).collect::<Vec<_>>(), [""; 0], "by and without");
    let used = |name: &&str| !text.contains(&format!(" {name} "));
    assert_eq!(OPERATORS.split_whitespace().filter(used).collect::<Vec<_>>(), [""; 0], "operators");
}

#[test]
fn every_difference_has_documentation_and_a_query() {
    let questions = [questions::read("synthetic.txt"), questions::read("scrapes.txt")].concat();
    let names: BTreeSet<String> = questions
        .iter()
        .filter_map(|q| match &q.mark {
            Mark::Differs(name, _) => Some(name.clone()),
            _ => None,
        })
        .collect();
    assert_eq!(names, questions::explained(), "names in the query files, headings of docs/prometheus.md");
}
