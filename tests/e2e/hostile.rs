//! Pathological queries: each returns a result or an error within its memory budget, and the node stays up.
//!
//! `METROLITH_HOSTILE_SERIES` sets the number of series. For a million, point `METROLITH_BIN` at a release build.

use std::time::Duration;

use serde_json::Value;

/// The default number of series.
const SERIES: usize = 20_000;
/// The number of series per write request when loading the node.
const BATCH: usize = 5_000;
/// The query budget per stored series; enough for a result with one sample of each.
const BYTES_PER_SERIES: u64 = 3_000;
/// The memory allowed beyond the budget: query text and syntax tree, the response in flight, and pages that the
/// allocator has not yet released.
const OVERHEAD_BYTES: u64 = 96 << 20;
/// The budget counts requested sizes, so allocator rounding may add up to `budget / ROUNDING_DIVISOR` bytes.
const ROUNDING_DIVISOR: u64 = 32;
/// The client timeout. It only detects a missing response; no assertion depends on timing.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(900);

struct Hostile {
    node: Node,
    client: reqwest::Client,
    series: usize,
    budget: u64,
    now: i64,
}

/// The expected response.
enum ExpectedResponse {
    /// This status, and a body containing this text.
    Contains(u16, &'static str),
    /// A result with this many rows.
    Rows(usize),
    /// A result or a limit error.
    ResultOrLimit,
    /// A limit error or, if the budget suffices to parse the entire query, this error.
    LimitOr(&'static str),
}
use ExpectedResponse::{Contains, LimitOr, ResultOrLimit, Rows};

use crate::support::http::Api;
use crate::support::node::{Node, Setup};
use crate::support::writer::{Row, encode, send};
use crate::support::{memory, now_ms, until};

impl Hostile {
    async fn start(dir: &std::path::Path) -> Self {
        let series = std::env::var("METROLITH_HOSTILE_SERIES").map_or(SERIES, |n| n.parse().unwrap());
        let budget = (series as u64 * BYTES_PER_SERIES).max(128 << 20);
        let setup = Setup::new(dir)
            .flag("query-max-bytes", &budget.to_string())
            .flag("query-max-total-bytes", &(budget + budget / 2).to_string())
            .flag("query-timeout", if series > SERIES { "120s" } else { "10m" })
            .flag("write-timeout", "10m")
            .flag("query-features", "promql-experimental-functions");
        let mut node = setup.start().await;
        node.api = Api::with_timeout(&node.api.url, CLIENT_TIMEOUT);
        let client = reqwest::Client::builder().timeout(CLIENT_TIMEOUT).no_proxy().build().unwrap();
        let hostile = Self { node, client, series, budget, now: now_ms() };
        for first in (0..series).step_by(BATCH) {
            let rows: Vec<Row<'_>> = (first..(first + BATCH).min(series)).map(|n| hostile.row(n)).collect();
            let (status, body) = send(&hostile.node.api, encode(&rows)).await.unwrap();
            assert!((200..300).contains(&status), "{status}: {body}");
        }
        hostile
    }

    fn row(&self, n: usize) -> Row<'static> {
        let labels = vec![
            ("__name__", format!("m{}", n % 10)),
            ("instance", format!("host-{:03}.example:9100", n % 500)),
            ("job", "hostile".to_owned()),
            ("n", n.to_string()),
        ];
        (labels, vec![(self.now - 15_000, n as f64), (self.now, n as f64 + 1.0)])
    }

    fn seconds(&self) -> String {
        (self.now / 1000 + 1).to_string()
    }

    async fn post(&self, path: &str, form: &[(&str, &str)]) -> (u16, String) {
        let response = self.client.post(format!("{}/api/v1/{path}", self.node.api.url)).form(form).send().await;
        let response = response.unwrap_or_else(|e| panic!("{path}: {e:?}"));
        (response.status().as_u16(), response.text().await.unwrap())
    }

    /// Sends a request and checks the response and the node's peak memory.
    async fn check(&self, name: &str, path: &str, form: &[(&str, &str)], want: ExpectedResponse) {
        // The last query keeps its share of the node's budget for a moment after its response.
        self.wait_until_idle().await;
        let pid = self.node.program.pid();
        let before = memory::reset_peak(pid);
        let (status, body) = self.post(path, form).await;
        let growth = memory::peak(pid).saturating_sub(before);
        let excerpt: String = body.chars().take(200).collect();
        println!("{name}: {status}, {} KiB more, {} bytes: {excerpt}", growth >> 10, body.len());
        let max_growth = self.budget + self.budget / ROUNDING_DIVISOR + OVERHEAD_BYTES;
        assert!(growth <= max_growth, "{name}: used {growth} bytes, the limit is {max_growth}");
        let limit_messages = ["max_bytes", "its budget of", "too many samples", "too large"];
        // With more series than the default, a query may time out, such as 800,000 negations of 100,000 series.
        let timed_out = self.series > SERIES && status == 503 && body.contains("query timed out");
        let hit_limit =
            timed_out || (matches!(status, 400 | 422) && limit_messages.iter().any(|part| body.contains(part)));
        match want {
            Contains(code, part) => assert!(status == code && body.contains(part), "{name}: {status}: {excerpt}"),
            Rows(n) => {
                assert_eq!(status, 200, "{name}: {excerpt}");
                let reply: Value = serde_json::from_str(&body).unwrap();
                let data = if reply["data"].is_array() { &reply["data"] } else { &reply["data"]["result"] };
                assert_eq!(data.as_array().unwrap().len(), n, "{name}: {excerpt}");
            }
            ResultOrLimit => assert!(status == 200 || hit_limit, "{name}: {status}: {excerpt}"),
            LimitOr(part) => {
                assert!(hit_limit || (status == 400 && body.contains(part)), "{name}: {status}: {excerpt}")
            }
        }
    }

    async fn instant(&self, name: &str, query: &str, want: ExpectedResponse) {
        self.check(name, "query", &[("query", query), ("time", &self.seconds())], want).await;
    }

    async fn range(&self, name: &str, query: &str, steps: i64, want: ExpectedResponse) {
        let (end, start) = (self.now / 1000, self.now / 1000 - steps + 1);
        let form = [("query", query), ("start", &start.to_string()), ("end", &end.to_string()), ("step", "1")];
        self.check(name, "query_range", &form, want).await;
    }

    /// Checks that a small query and a write succeed, and that no earlier query is still running.
    async fn assert_healthy(&self) {
        let api = &self.node.api;
        let found = api.instant("m1{n=\"1\"}", self.now).await.unwrap();
        assert_eq!(found[0]["value"][1], "2", "{found}");
        let t = self.now + 1;
        let (status, body) =
            send(api, encode(&[(vec![("__name__", "well".to_owned())], vec![(t, 7.0)])])).await.unwrap();
        assert!((200..300).contains(&status), "{status}: {body}");
        assert_eq!(api.instant("well", t).await.unwrap()[0]["value"][1], "7");
        self.wait_until_idle().await;
    }

    /// Waits until no query is active; abandoned queries stop by themselves.
    async fn wait_until_idle(&self) {
        until("queries to end", Duration::from_secs(600), || async {
            let (_, active) = self.node.api.get("/api/v1/status/active_queries").await.ok()?;
            let active: Value = serde_json::from_str(&active).ok()?;
            active["data"].as_array().is_some_and(Vec::is_empty).then_some(())
        })
        .await;
    }
}

/// Wraps `inner` in `open` and `close`, `n` times.
fn nested(open: &str, inner: &str, close: &str, n: usize) -> String {
    format!("{}{inner}{}", open.repeat(n), close.repeat(n))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn deep_and_long_queries_return_a_result_or_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let hostile = Hostile::start(dir.path()).await;
    let terms = |term: &dyn Fn(usize) -> String, n: usize| (0..n).map(term).collect::<Vec<_>>().join("+");
    let range = "[5m:1m]";
    for (name, query, want) in [
        ("400,000 parentheses", nested("(", "1", ")", 400_000), ResultOrLimit),
        ("unclosed parentheses", "(".repeat(800_000), LimitOr("unclosed left parenthesis")),
        ("minuses", "-".repeat(800_000) + "m1", ResultOrLimit),
        ("minuses before a number", "-".repeat(800_000) + "1", ResultOrLimit),
        ("functions", nested("abs(", "m1{n=\"1\"}", ")", 160_000), ResultOrLimit),
        ("aggregations", nested("sum(", "m1{n=\"1\"}", ")", 160_000), ResultOrLimit),
        ("subqueries", nested("sum_over_time(", "m1{n=\"1\"}", &format!("{range})"), 1_000), ResultOrLimit),
        ("a right-deep tree", "2^".repeat(300_000) + "1", ResultOrLimit),
        ("100,000 numbers", terms(&|n| n.to_string(), 100_000), ResultOrLimit),
        ("100,000 matching selectors", terms(&|n| format!("m1{{n=\"{}1\"}}", n % 99), 100_000), ResultOrLimit),
        ("100,000 empty selectors", terms(&|n| format!("x{n}"), 100_000), ResultOrLimit),
        ("20,000 vectors", terms(&|_| "vector(1)".to_owned(), 20_000), Rows(1)),
    ] {
        hostile.instant(name, &query, want).await;
    }
    hostile.range("100,000 numbers on 11,000 steps", &terms(&|n| n.to_string(), 100_000), 11_000, ResultOrLimit).await;
    hostile
        .range("20,000 vectors on 11,000 steps", &terms(&|_| "vector(1)".to_owned(), 20_000), 11_000, ResultOrLimit)
        .await;
    // An oversized body is rejected before it is fully read, so the client may see a connection error instead.
    let form = [("query", "1+".repeat(3 << 20))];
    let request = hostile.client.post(format!("{}/api/v1/query", hostile.node.api.url)).form(&form).send().await;
    assert!(request.map_or_else(|e| !e.is_timeout(), |response| response.status().as_u16() == 400));
    let parentheses = nested("(", "1", ")", 400_000);
    for path in ["parse_query", "format_query", "query_exemplars"] {
        hostile.check(path, path, &[("query", &parentheses)], Contains(400, "is too long for this")).await;
    }
    hostile.assert_healthy().await;
    hostile.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn queries_over_all_series_stay_within_the_memory_budget() {
    let dir = tempfile::tempdir().unwrap();
    let hostile = Hostile::start(dir.path()).await;
    let (n, all) = (hostile.series, "{__name__=~\".+\"}");
    hostile.instant("everything", "{__name__=~\".*\"}", Contains(400, "at least one non-empty matcher")).await;
    hostile.instant("a sample of everything", all, Rows(n)).await;
    let many_to_many = "many-to-many matching not allowed";
    for (name, query, want) in [
        ("count", format!("count({all})"), Rows(1)),
        ("sum by n", format!("sum by (n) ({all})"), Rows(n)),
        ("sort", format!("sort_desc({all})"), ResultOrLimit),
        ("sort by label", format!("sort_by_label({all}, \"n\")"), ResultOrLimit),
        ("topk", format!("topk(1000000, {all})"), ResultOrLimit),
        ("quantile by n", format!("quantile by (n) (0.5, {all})"), ResultOrLimit),
        ("count_values", format!("count_values(\"v\", {all})"), ResultOrLimit),
        ("group_left", format!("{all} * on(n) group_left(job) {all}"), ResultOrLimit),
        ("a join of everything with everything", format!("{all} * on() {all}"), Contains(422, many_to_many)),
        ("the same with group_left", format!("{all} * on(job) group_left {all}"), Contains(422, many_to_many)),
        ("and", format!("{all} and on(n) {all}"), ResultOrLimit),
        ("or", format!("{all} or ignoring(n) {all}"), ResultOrLimit),
        ("label_replace", format!("label_replace({all}, \"m\", \"$1$1\", \"n\", \"(.*)\")"), ResultOrLimit),
        ("label_join", format!("label_join({all}, \"m\", \"-\", \"n\", \"instance\")"), ResultOrLimit),
        ("quantiles of non-histograms", format!("histogram_quantile(0.5, {all})"), ResultOrLimit),
        ("info", format!("info({all}, {{__name__=~\"m.\"}})"), ResultOrLimit),
        ("rate", format!("rate({all}[5m])"), ResultOrLimit),
        ("a range of everything", format!("{all}[1h]"), ResultOrLimit),
        ("a subquery of everything", format!("max_over_time({all}[1h:1s])"), ResultOrLimit),
    ] {
        hostile.instant(name, &query, want).await;
    }
    hostile.range("everything on 60 steps", all, 60, ResultOrLimit).await;
    // The series live for only the last few steps, unless `@` gives them a value at each.
    hostile.range("everything on the last of 11,000 steps", all, 11_000, Rows(n)).await;
    let pinned = format!("{all} @ {}", hostile.seconds());
    hostile.range("everything on 11,000 steps", &pinned, 11_000, Contains(422, "bytes")).await;
    hostile.range("a count of everything on 60 steps", &format!("count({all})"), 60, ResultOrLimit).await;
    hostile
        .range(
            "a join of everything on 60 steps",
            &format!("{all} * on() group_left {all}"),
            60,
            Contains(422, many_to_many),
        )
        .await;
    let matches: Vec<(&str, &str)> = (0..2000).map(|_| ("match[]", all)).chain([("limit", "3")]).collect();
    hostile.check("2,000 match[]", "series", &matches, Rows(3)).await;
    hostile.check("2,000 match[] of names", "labels", &matches, Rows(3)).await;
    let different: Vec<String> = (0..30).map(|i| format!("{{__name__=~\".+\",x!=\"{i}\"}}")).collect();
    let different: Vec<(&str, &str)> = different.iter().map(|m| ("match[]", m.as_str())).collect();
    hostile.check("30 distinct match[]", "series", &different, Rows(n)).await;
    hostile.check("all series", "series", &[("match[]", all)], Rows(n)).await;
    let many: Vec<(&str, &str)> = vec![("match[]", all); 20_000];
    hostile.check("20,000 match[]", "series", &many, Contains(400, "more than 10000 parameters")).await;
    let (status, body) =
        hostile.node.api.get(&format!("/federate?{}", vec!["match[]=m1"; 1000].join("&"))).await.unwrap();
    assert!(status == 200 || body.contains("max_bytes"), "{status}");
    hostile.assert_healthy().await;
    hostile.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_ranges_costly_patterns_and_growing_labels_are_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let hostile = Hostile::start(dir.path()).await;
    let year = |step: &'static str| [("start", "0"), ("end", "31536000"), ("step", step)];
    let too_many_points = "exceeded maximum resolution of 11,000 points";
    for (step, query, want) in [
        ("1", "up", Contains(400, too_many_points)),
        ("1", "vector(1)", Contains(400, too_many_points)),
        ("0.001", "rate(up[1y])", Contains(400, too_many_points)),
        ("2866.5", "up", Contains(400, too_many_points)),
        ("2867", "up", Rows(0)),
        ("2867", "vector(1)", Rows(1)),
        ("2867", "m1[1y:1s]", Contains(400, "invalid expression type")),
    ] {
        let [start, end, step] = year(step);
        hostile.check("a year in steps", "query_range", &[("query", query), start, end, step], want).await;
    }
    for (name, query, want) in [
        ("rate over a year", "rate(m1{n=\"1\"}[1y])".to_owned(), Rows(1)),
        ("a year of seconds", "count_over_time(m1{n=\"1\"}[1y:1s])".to_owned(), ResultOrLimit),
        ("a constant subquery over a year of seconds", "sum_over_time(vector(1)[1y:1s])".to_owned(), ResultOrLimit),
        ("a year of milliseconds", "sum_over_time(vector(1)[1y:1ms])".to_owned(), Contains(422, "too many samples")),
        ("nested year-long subqueries", "sum_over_time(sum_over_time(m1[1y:1s])[1y:1s])".to_owned(), ResultOrLimit),
        ("a hundred years", "last_over_time(m1[100y])".to_owned(), ResultOrLimit),
    ] {
        hostile.instant(name, &query, want).await;
    }
    hostile
        .range("nested hour-long subqueries", "max_over_time(max_over_time(vector(1)[1h:1s])[1h:1s])", 60, Rows(1))
        .await;
    let words = |n: usize| (0..n).map(|i| format!("w{i}")).collect::<Vec<_>>().join("|");
    for (name, pattern, want) in [
        ("nested quantifiers", "(((.*)*)*)*x".to_owned(), Rows(0)),
        ("many quantifiers", "(.*.*.*.*.*.*.*.*)+x".to_owned(), Rows(0)),
        ("repeated repetitions", "((a{100}){100}){100}".to_owned(), Contains(400, "invalid repeat count")),
        ("a pattern that is too large", "\\\\pL{1000}x*".to_owned(), Contains(400, "expression too large")),
        ("deep groups", nested("(", "a", ")", 50_000), Rows(0)),
        ("deep repetitions", nested("(?:", "a", ")*", 50_000), Contains(400, "nests too deeply")),
        ("a list of words", words(20_000), Rows(0)),
        ("words between wildcards", format!(".*({}).*", words(2_000)), Rows(0)),
        ("case-insensitive words", format!("(?i)({})", words(2_000)), Rows(0)),
    ] {
        hostile.instant(name, &format!("{{n=~\"{pattern}\"}}"), want).await;
    }
    let patterns: Vec<String> = (0..200).map(|i| format!("n=~\"[\\\\pL{i}]{{40}}\"")).collect();
    hostile
        .instant("many patterns", &format!("{{{}}}", patterns.join(",")), Contains(400, "regular expressions"))
        .await;
    let joined = nested("label_join(", "m1{n=\"1\"}", ",\"n\",\"\",\"n\",\"n\")", 40);
    hostile.instant("a label that doubles", &joined, Contains(422, "label value of")).await;
    let replaced = nested("label_replace(", "m1", ",\"n\",\"$0$0$0$0\",\"n\",\".*\")", 40);
    hostile.instant("labels that quadruple", &replaced, Contains(422, "bytes")).await;
    let long = "x".repeat(900_000);
    hostile
        .instant("long labels", &format!("label_replace(m1,\"y\",\"{long}\",\"n\",\".*\")"), Contains(422, "bytes"))
        .await;
    hostile.assert_healthy().await;
    hostile.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_queries_are_cancelled() {
    let dir = tempfile::tempdir().unwrap();
    let hostile = Hostile::start(dir.path()).await;
    let all = "{__name__=~\".+\"}";
    let heavy = [
        format!("{all} * on(n, instance, job) group_left {all}"),
        format!("sort_by_label({all}, \"n\")"),
        format!("label_replace({all}, \"m\", \"$1\", \"n\", \"(.*)*(.*)*\")"),
        format!("count({{n=~\"{}\"}})", "(.{0,9}){0,90}x"),
        "quantile_over_time(0.5, quantile_over_time(0.5, vector(time())[1d:1s])[1d:1s])".to_owned(),
        "1+".repeat(100_000) + "1",
    ];
    let mut abandoned = 0;
    for query in &heavy {
        // Cancel by timeout.
        let form = [("query", query.as_str()), ("time", &hostile.seconds()), ("timeout", "10ms")];
        let (status, body) = hostile.post("query", &form).await;
        assert!(status == 503 || status == 200, "{status}: {body}");
        hostile.wait_until_idle().await;
        // Cancel by disconnecting.
        let request = hostile.post("query", &form[..2]);
        // An optimised build may finish the query, or reach its memory limit, before the client gives up.
        match tokio::time::timeout(Duration::from_millis(200), request).await {
            Ok((status, body)) => {
                assert!(status == 200 || (status == 422 && body.contains("query.max_bytes")), "{status}: {body}");
            }
            Err(_) => abandoned += 1,
        }
        hostile.wait_until_idle().await;
    }
    assert!(abandoned > 0, "every query finished, so no disconnect was tested");
    // Cancel by id.
    let slow = heavy[4].clone();
    let form = [("query", slow.as_str()), ("time", "0")];
    let (request, ()) = tokio::join!(hostile.post("query", &form), async {
        let id = until("the query to be listed", Duration::from_secs(60), || async {
            let (_, active) = hostile.node.api.get("/api/v1/status/active_queries").await.ok()?;
            let active: Value = serde_json::from_str(&active).ok()?;
            active["data"][0]["id"].as_str().map(str::to_owned)
        })
        .await;
        let url = format!("{}/api/v1/status/active_queries/{id}", hostile.node.api.url);
        assert!(hostile.client.delete(url).send().await.unwrap().status().is_success());
    });
    assert!(request.1.contains("query was canceled"), "{}: {}", request.0, request.1);
    hostile.assert_healthy().await;
    hostile.node.stop().await;
}
