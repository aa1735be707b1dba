//! The read API: exact responses and error messages.

use std::fmt::Write;

use super::requests::{metric, series};
use super::{Reply, TestNode, now_ms, seconds};

/// A node with a few recent series.
struct Fixture {
    node: TestNode,
    _dir: tempfile::TempDir,
    /// The time of the first sample in milliseconds, aligned to ten seconds.
    t: i64,
}

impl Fixture {
    /// Writes four series: `up{job="a"}` and `up{job="b"}` at t and t+10 s, `odd` with a dot in a label name, and
    /// `big`, whose value needs an exponent.
    async fn new() -> Self {
        Self::with_settings(&[]).await
    }

    /// Like `new`, with settings.
    async fn with_settings(settings: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = TestNode::start_with(dir.path(), settings, &[]).await;
        let t = now_ms() / 10_000 * 10_000 - 600_000;
        let up = |job: &str, value: f64| {
            series(&[("__name__", "up"), ("job", job)], &[(t, value), (t + 10_000, value + 1.0)])
        };
        let odd = series(&[("__name__", "odd"), ("http.code", "<2\"0\">")], &[(t, 0.1)]);
        let reply = node.write(vec![up("a", 1.0), up("b", 2.0), odd, metric("big", &[(t, 1e21)])]).await;
        assert_eq!(reply.status, 204, "{}", reply.body);
        Self { node, _dir: dir, t }
    }

    /// Replaces each `@n` with the time n seconds after the first sample.
    fn expand_times(&self, text: &str) -> String {
        let mut out = String::new();
        let mut parts = text.split('@');
        out.push_str(parts.next().unwrap());
        for part in parts {
            let digits = part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len());
            if digits == 0 {
                let _ = write!(out, "@{part}");
                continue;
            }
            let _ = write!(out, "{}{}", self.t / 1000 + part[..digits].parse::<i64>().unwrap(), &part[digits..]);
        }
        out
    }

    /// Requests `path?parameters` (`a=1&b=2`, not URL-encoded).
    async fn fetch(&self, request: &str) -> Reply {
        let request = self.expand_times(request);
        let (path, parameters) = request.split_once('?').unwrap_or((&request, ""));
        let pairs: Vec<(&str, &str)> = parameters.split('&').filter_map(|p| p.split_once('=')).collect();
        self.node.api_get(path, &pairs).await
    }

    /// Asserts the exact body of a successful response.
    async fn assert_data(&self, request: &str, data: &str) {
        let reply = self.fetch(request).await;
        assert_eq!(reply.body, self.expand_times(&format!(r#"{{"status":"success","data":{data}}}"#)), "{request}");
        assert_eq!((reply.status, reply.header("content-type")), (200, "application/json"), "{request}");
    }

    /// Asserts the exact body of an error response.
    async fn assert_error(&self, request: &str, status: u16, error_type: &str, error: &str) {
        let reply = self.fetch(request).await;
        let body = serde_json::json!({"status": "error", "errorType": error_type, "error": error}).to_string();
        assert_eq!((reply.status, reply.body), (status, body), "{request}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_use_prometheus_format() {
    let fixture = Fixture::new().await;
    let vector = |result: &str| format!(r#"{{"resultType":"vector","result":[{result}]}}"#);
    let matrix = |result: &str| format!(r#"{{"resultType":"matrix","result":[{result}]}}"#);
    let a = r#"{"metric":{"__name__":"up","job":"a"},"value":[@10,"2"]}"#;
    let b = r#"{"metric":{"__name__":"up","job":"b"},"value":[@10,"3"]}"#;
    for (request, expected) in [
        ("query?query=up&time=@10", vector(&format!("{a},{b}"))),
        ("query?query=up{job=\"b\"}&time=@10", vector(b)),
        ("query?query=nothing&time=@10", vector("")),
        ("query?query=big&time=@0", vector(r#"{"metric":{"__name__":"big"},"value":[@0,"1e+21"]}"#)),
        (
            "query?query=odd&time=@0",
            vector(r#"{"metric":{"__name__":"odd","http.code":"<2\"0\">"},"value":[@0,"0.1"]}"#),
        ),
        ("query?query=1e21&time=@0.25", r#"{"resultType":"scalar","result":[@0.25,"1000000000000000000000"]}"#.into()),
        ("query?query=\"hi\"&time=@0", r#"{"resultType":"string","result":[@0,"hi"]}"#.into()),
        (
            "query?query=up{job=\"a\"}[20s]&time=@10",
            matrix(r#"{"metric":{"__name__":"up","job":"a"},"values":[[@0,"1"],[@10,"2"]]}"#),
        ),
        (
            "query_range?query=up{job=\"a\"}&start=@0&end=@20&step=10",
            matrix(r#"{"metric":{"__name__":"up","job":"a"},"values":[[@0,"1"],[@10,"2"],[@20,"2"]]}"#),
        ),
        ("query_range?query=2&start=@0&end=@5&step=5s", matrix(r#"{"metric":{},"values":[[@0,"2"],[@5,"2"]]}"#)),
        // Samples older than the lookback are not selected.
        ("query?query=up&time=@20&lookback_delta=10s", vector("")),
        ("query?query=count(up)&time=@20&lookback_delta=11", vector(r#"{"metric":{},"value":[@20,"2"]}"#)),
        ("query?query=count(up)&time=@20&lookback_delta=0&timeout=10s", vector(r#"{"metric":{},"value":[@20,"2"]}"#)),
        ("query?query=vector(1)&time=9e15", vector(r#"{"metric":{},"value":[2305843009213693.951,"1"]}"#)),
        // Prometheus' timestamps overflow here.
        (
            "query?query=time()&time=0001-01-01T00:00:00Z",
            r#"{"resultType":"scalar","result":[-62135596800,"-62135596800"]}"#.into(),
        ),
        // Numbers are formatted and computed as in Go.
        (
            "query?query=count_values(\"v\", vector(29.8023223876953125))&time=@0",
            vector(r#"{"metric":{"v":"29.802322387695312"},"value":[@0,"1"]}"#),
        ),
        ("query?query=cosh(vector(710))&time=@0", vector(r#"{"metric":{},"value":[@0,"+Inf"]}"#)),
        ("query?query=day_of_month(vector(NaN))&time=@0", vector(r#"{"metric":{},"value":[@0,"4"]}"#)),
        ("series?match[]=up", r#"[{"__name__":"up","job":"a"},{"__name__":"up","job":"b"}]"#.into()),
        ("series?match[]=up{job=\"a\"}&match[]=big", r#"[{"__name__":"big"},{"__name__":"up","job":"a"}]"#.into()),
        ("series?match[]=up&start=@0&end=@10", r#"[{"__name__":"up","job":"a"},{"__name__":"up","job":"b"}]"#.into()),
        ("series?match[]=up&start=0&end=1", "[]".into()),
        ("labels", r#"["__name__","http.code","job"]"#.into()),
        ("labels?match[]=up", r#"["__name__","job"]"#.into()),
        ("label/__name__/values", r#"["big","odd","up"]"#.into()),
        ("label/job/values?match[]=up{job!=\"a\"}", r#"["b"]"#.into()),
        ("label/U__http_2e_code/values", r#"["\u003c2\"0\"\u003e"]"#.into()),
        ("label/none/values", "[]".into()),
        ("metadata", "{}".into()),
        ("format_query?query=sum by(job)(up)", r#""sum by (job) (up)""#.into()),
        ("parse_query?query=1", r#"{"type":"numberLiteral","val":"1"}"#.into()),
    ] {
        fixture.assert_data(request, &expected).await;
    }
    let build = fixture.fetch("status/buildinfo").await.json();
    // Grafana chooses its requests by the version of Prometheus.
    assert_eq!(build["data"]["version"], "3.14.0");
    assert_eq!(build["data"]["applicationVersion"], env!("CARGO_PKG_VERSION"));
    assert!(fixture.fetch("status/config").await.json()["data"]["yaml"].as_str().unwrap().contains("shards: 3"));
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_messages_match_prometheus() {
    let fixture = Fixture::new().await;
    let timestamp = |name: &str, text: &str| {
        format!(
            "invalid parameter \"{name}\": invalid time value for '{name}': cannot parse \"{text}\" to a valid timestamp"
        )
    };
    let (time, start, end) = (timestamp("time", "soon"), timestamp("start", "soon"), timestamp("end", "NaN"));
    let too_many =
        "exceeded maximum resolution of 11,000 points per timeseries. Try decreasing the query resolution (?step=XX)";
    for (request, error) in [
        ("query", "invalid parameter \"query\": unknown position: parse error: no expression found in input"),
        ("query?query=sum(", "invalid parameter \"query\": 1:5: parse error: unclosed left parenthesis"),
        ("query?query=rate(up[step()])", "invalid parameter \"query\": 8:14: duration must be greater than 0"),
        ("query?query=up&time=soon", &*time),
        ("query?query=up&limit=abc", "invalid parameter \"limit\": strconv.Atoi: parsing \"abc\": invalid syntax"),
        ("query?query=up&limit=-1", "invalid parameter \"limit\": limit must be non-negative"),
        ("query?query=up&timeout=abc", "invalid parameter \"timeout\": cannot parse \"abc\" to a valid duration"),
        (
            "query?query=up&lookback_delta=abc",
            "error parsing lookback delta duration: cannot parse \"abc\" to a valid duration",
        ),
        ("query_range?query=up&end=10&step=1", "invalid parameter \"start\": cannot parse \"\" to a valid timestamp"),
        (
            "query_range?query=up&start=0&end=x&step=1",
            "invalid parameter \"end\": cannot parse \"x\" to a valid timestamp",
        ),
        (
            "query_range?query=up&start=10&end=5&step=1",
            "invalid parameter \"end\": end timestamp must not be before start time",
        ),
        (
            "query_range?query=up&start=0&end=10&step=0",
            "invalid parameter \"step\": zero or negative query resolution step widths are not accepted. Try a positive integer",
        ),
        (
            "query_range?query=up&start=0&end=10&step=-1",
            "invalid parameter \"step\": zero or negative query resolution step widths are not accepted. Try a positive integer",
        ),
        (
            "query_range?query=up&start=0&end=10&step=abc",
            "invalid parameter \"step\": cannot parse \"abc\" to a valid duration",
        ),
        (
            "query_range?query=up&start=0&end=10&step=1e30",
            "invalid parameter \"step\": cannot parse \"1e30\" to a valid duration. It overflows int64",
        ),
        ("query_range?query=up&start=0&end=11001&step=1", too_many),
        ("query_range?query=up&start=-9e15&end=9e15&step=1", too_many),
        (
            "query_range?query=up[5m]&start=0&end=60&step=15",
            "invalid parameter \"query\": invalid expression type \"range vector\" for range query, must be Scalar or instant Vector",
        ),
        ("series", "no match[] parameter provided"),
        (
            "series?match[]=up{",
            "invalid parameter \"match[]\": 1:4: parse error: unexpected end of input inside braces",
        ),
        (
            "series?match[]={job=~\".*\"}",
            "invalid parameter \"match[]\": match[] must contain at least one non-empty matcher",
        ),
        ("series?match[]=up&start=soon", &*start),
        ("labels?match[]=up{", "1:4: parse error: unexpected end of input inside braces"),
        ("labels?end=NaN", &*end),
        ("label/job/values?match[]={}", "match[] must contain at least one non-empty matcher"),
        ("metadata?limit=some", "limit must be a number"),
        ("metadata?limit_per_metric=few", "limit_per_metric must be a number"),
        ("format_query?query=sum(", "invalid parameter \"query\": 1:5: parse error: unclosed left parenthesis"),
    ] {
        fixture.assert_error(request, 400, "bad_data", error).await;
    }
    fixture.assert_error("query?query=up&timeout=0", 503, "timeout", "query timed out in query execution").await;
    let trim = fixture.fetch("query?query=1 </ 2").await;
    let error = "operator \"</\" not allowed for Scalar operations";
    assert_eq!((trim.status, trim.json()["error"].as_str()), (422, Some(error)));
    let many_to_many = "many-to-many matching not allowed: matching labels must be unique on one side";
    let reply = fixture.fetch("query?query=up * on() up&time=@0").await;
    assert!(reply.status == 422 && reply.json()["errorType"] == "execution", "{}", reply.body);
    assert!(reply.body.contains(many_to_many) || reply.body.contains("duplicate series"), "{}", reply.body);
    fixture
        .assert_data("query_range?query=up&start=0&end=11000&step=1", r#"{"resultType":"matrix","result":[]}"#)
        .await;
    fixture.node.stop().await;
}

/// Prometheus 3.14 returns a wrong response to each of these queries (`docs/prometheus.md`).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prometheus_bugs_are_not_reproduced() {
    let fixture = Fixture::with_settings(&[("query.features", "promql-delayed-name-removal")]).await;
    let vector = |metric: &str, value: &str| {
        format!(r#"{{"resultType":"vector","result":[{{"metric":{metric},"value":[@20,"{value}"]}}]}}"#)
    };
    let pinned = "query?query=timestamp(up{job=\"a\"} @ @10 offset 10s)&time=@20";
    fixture.assert_data(pinned, &vector(r#"{"job":"a"}"#, "@0")).await;
    let subquery = "query?query=last_over_time(abs(up{job=\"a\"})[20s:10s])&time=@20";
    fixture.assert_data(subquery, &vector(r#"{"job":"a"}"#, "2")).await;
    let annotated = fixture.fetch("query?query=sum(rate(up[20s:10s]))&time=@20").await.json();
    assert!(annotated["infos"][0].as_str().unwrap().ends_with("(1:10)"), "{annotated}");
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_truncate_results_with_a_warning() {
    let fixture = Fixture::new().await;
    let warning = r#","warnings":["results truncated due to limit"]}"#;
    for (request, expected) in [
        (
            "query?query=up&time=@10&limit=1",
            r#"{"resultType":"vector","result":[{"metric":{"__name__":"up","job":"a"},"value":[@10,"2"]}]}"#,
        ),
        (
            "query_range?query=up&start=@0&end=@0&step=1&limit=1",
            r#"{"resultType":"matrix","result":[{"metric":{"__name__":"up","job":"a"},"values":[[@0,"1"]]}]}"#,
        ),
        ("series?match[]=up&limit=1", r#"[{"__name__":"up","job":"a"}]"#),
        ("labels?limit=2", r#"["__name__","http.code"]"#),
        ("label/__name__/values?limit=2", r#"["big","odd"]"#),
    ] {
        let reply = fixture.fetch(request).await;
        assert_eq!(
            reply.body,
            fixture.expand_times(&format!(r#"{{"status":"success","data":{expected}{warning}"#)),
            "{request}"
        );
    }
    let both = r#"[{"__name__":"up","job":"a"},{"__name__":"up","job":"b"}]"#;
    fixture.assert_data("series?match[]=up&limit=2", both).await;
    fixture.assert_data("labels?limit=3", r#"["__name__","http.code","job"]"#).await;
    fixture.assert_data("labels?limit=0", r#"["__name__","http.code","job"]"#).await;
    fixture.assert_data("query?query=1&limit=1&time=0", r#"{"resultType":"scalar","result":[0,"1"]}"#).await;
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn methods_prefixes_time_formats_and_encodings_are_accepted() {
    let fixture = Fixture::new().await;
    let (node, expected) = (&fixture.node, fixture.fetch("query?query=sum(up)&time=@10").await.body);
    assert!(expected.contains("\"5\""), "{expected}");
    let time = fixture.expand_times("@10");
    assert_eq!(node.post_form("query", &[("query", "sum(up)"), ("time", &time)]).await.body, expected);
    // Parameters may come from both the URL and the form; the form wins if both have the same one.
    let merged = node.post_form(&format!("query?time={time}&query=up"), &[("query", "sum(up)")]).await;
    assert_eq!(merged.body, expected);
    assert_eq!(node.get(&format!("/prometheus/api/v1/query?query=sum(up)&time={time}")).await.body, expected);
    for timestamp in [
        format!("{time}.0"),
        format!("{time}.0004"),
        rfc3339(fixture.t + 10_000, "Z"),
        rfc3339(fixture.t + 10_000, "+00:00"),
    ] {
        assert_eq!(
            node.api_get("query", &[("query", "sum(up)"), ("time", &timestamp)]).await.body,
            expected,
            "{timestamp}"
        );
    }
    for path in ["series", "labels"] {
        let (get, post) =
            (node.api_get(path, &[("match[]", "up")]).await, node.post_form(path, &[("match[]", "up")]).await);
        assert_eq!((get.status, get.body), (200, post.body), "{path}");
    }
    let format = node.post_form("format_query", &[("query", "1+1")]).await;
    assert_eq!(format.body, r#"{"status":"success","data":"1 + 1"}"#);
    for path in ["/prometheus/api/v1/nothing", "/api/v1/no/such"] {
        let reply = node.get(path).await;
        assert_eq!((reply.status, reply.body.as_str()), (404, "404 page not found\n"));
    }
    // A base URL with a trailing slash produces a double slash; the client follows the redirect.
    let double_slash =
        node.client.post(format!("{}//api/v1/query", node.url)).form(&[("query", "sum(up)"), ("time", &time)]);
    assert_eq!(Reply::of(double_slash.send().await.unwrap()).await.body, expected);

    let raw_client = reqwest::Client::builder().no_proxy().no_gzip().build().unwrap();
    let get = raw_client.get(format!("{}/api/v1/query_range?query=vector(time())&start=0&end=600&step=1", node.url));
    let compressed = get.header("Accept-Encoding", "gzip").send().await.unwrap();
    assert_eq!(compressed.headers()["content-encoding"], "gzip");
    assert!(compressed.headers()["vary"].to_str().unwrap().to_lowercase().contains("accept-encoding"));
    assert!(compressed.bytes().await.unwrap().starts_with(&[0x1f, 0x8b]));

    let get = node.client.get(format!("{}/api/v1/query?query=1", node.url)).header("Origin", "http://a.example");
    assert_eq!(Reply::of(get.send().await.unwrap()).await.header("access-control-allow-origin"), "");
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_reports_statistics_on_request() {
    let fixture = Fixture::new().await;
    let reply = fixture.fetch("query_range?query=sum(up)&start=@0&end=@10&step=10&stats=all").await.json();
    assert_eq!(reply["data"]["result"][0]["values"].as_array().unwrap().len(), 2);
    let stats = &reply["data"]["stats"];
    assert_eq!(stats["samples"]["samplesRead"], 4, "{stats}");
    assert!(stats["samples"]["peakSamples"].as_u64().unwrap() > 0, "{stats}");
    let timings = stats["timings"].as_object().unwrap();
    let names: Vec<&str> = timings.keys().map(String::as_str).collect();
    let expected = ["evalTotalTime", "resultSortTime", "queryPreparationTime", "innerEvalTime", "execQueueTime"];
    assert_eq!(names, [&expected[..], &["execTotalTime"]].concat());
    let timing = |name: &str| timings[name].as_f64().unwrap();
    assert!(timing("execTotalTime") >= timing("innerEvalTime") && timing("innerEvalTime") > 0.0, "{stats}");
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn per_step_sample_counts_match_prometheus() {
    let fixture = Fixture::with_settings(&[("query.features", "promql-per-step-stats")]).await;
    // Each row: the query, the samples used by the steps at 0, 10 and 20 s, and the samples first read by each step.
    let rows: [(&str, &[u64], &[u64]); 7] = [
        ("sum(up)", &[2, 2, 2], &[2, 2, 2]),
        ("up + up", &[4, 4, 4], &[4, 4, 4]),
        ("rate(up[15s])", &[2, 4, 2], &[2, 2, 0]),
        ("sum(up @ end())", &[2, 2, 2], &[2, 0, 0]),
        ("vector(1)", &[0, 0, 0], &[0, 0, 0]),
        ("count_over_time(up{job=\"a\"}[20s:10s])", &[1, 2, 2], &[1, 1, 1]),
        ("count_over_time(up{job=\"a\"}[20s:5s] @ 0)", &[0, 0, 0], &[0, 0, 0]),
    ];
    for (query, queryable, read) in rows {
        let reply =
            fixture.fetch(&format!("query_range?query={query}&start=@0&end=@20&step=10&stats=all")).await.json();
        let samples = &reply["data"]["stats"]["samples"];
        let steps = |name: &str| -> Vec<u64> {
            let list = samples[name].as_array().unwrap_or_else(|| panic!("{query}: {reply}"));
            assert_eq!(
                list.iter().map(|s| s[0].as_i64().unwrap()).collect::<Vec<_>>(),
                [0, 10, 20].map(|s| fixture.t / 1000 + s)
            );
            list.iter().map(|s| s[1].as_u64().unwrap()).collect()
        };
        assert_eq!(
            (steps("totalQueryableSamplesPerStep"), steps("samplesReadPerStep")),
            (queryable.to_vec(), read.to_vec()),
            "{query}"
        );
        assert_eq!(samples["totalQueryableSamples"], queryable.iter().sum::<u64>(), "{query}");
        assert_eq!(samples["samplesRead"], read.iter().sum::<u64>(), "{query}");
    }
    let total = fixture.fetch("query?query=up[1m]&time=@20&stats=true").await.json();
    assert_eq!(total["data"]["stats"]["samples"]["totalQueryableSamples"], 4);
    assert!(total["data"]["stats"]["samples"].get("samplesReadPerStep").is_none() && total.get("warnings").is_none());
    assert_eq!(total["data"]["stats"]["storage"]["seriesRead"], 2);
    let other = fixture.fetch("query?query=up&time=@20&stats=yes").await.json();
    assert!(other["data"]["stats"].is_object() && other["warnings"][0].as_str().unwrap().contains("deprecated"));
    fixture.node.stop().await;
}

fn rfc3339(ms: i64, zone: &str) -> String {
    let text = jiff::Timestamp::from_millisecond(ms).unwrap().to_string();
    text.replace('Z', zone)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_and_metrics_pages_respond() {
    let fixture = Fixture::new().await;
    let node = &fixture.node;
    for (path, text) in [
        ("/-/ready", "Metrolith is ready.\n"),
        ("/ready", "Metrolith is ready.\n"),
        ("/-/healthy", "Metrolith is healthy.\n"),
    ] {
        let reply = node.get(path).await;
        assert_eq!((reply.status, reply.body.as_str()), (200, text));
        assert_eq!(node.client.head(format!("{}{path}", node.url)).send().await.unwrap().status(), 200);
    }
    let plain = node.get("/metrics").await;
    assert!(plain.header("content-type").starts_with("text/plain"), "{:?}", plain.headers);
    assert!(
        plain.body.contains("\nmetrolith_written_samples_total{tenant=\"anonymous\"} 6\n")
            && !plain.body.contains("# EOF")
    );
    let get = node
        .client
        .get(format!("{}/metrics", node.url))
        .header("Accept", "application/openmetrics-text; version=1.0.0");
    let open_metrics = Reply::of(get.send().await.unwrap()).await;
    assert!(
        open_metrics.header("content-type").starts_with("application/openmetrics-text"),
        "{:?}",
        open_metrics.headers
    );
    assert!(
        open_metrics.body.ends_with("# EOF\n")
            && open_metrics.body.contains("# TYPE metrolith_written_samples counter")
    );
    assert_eq!(node.get("/").await.status, 200);
    let reply = node.get("/nothing").await;
    assert_eq!((reply.status, reply.body.as_str()), (404, "404 page not found\n"));
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_series_in_a_head_and_in_a_block_is_counted_once() {
    let dir = tempfile::tempdir().unwrap();
    let (node, now) = (TestNode::start(dir.path()).await, now_ms());
    let write = async |names: std::ops::Range<u32>, t, v| {
        let all = names.map(|n| series(&[("__name__", "m"), ("n", &n.to_string())], &[(t, v)]));
        assert_eq!(node.write(all.collect()).await.status, 204);
    };
    let count = async || {
        let data = node.data_as(None, "query", &[("query", "count(m)"), ("time", &seconds(now))]).await;
        data["result"][0]["value"][1].clone()
    };
    write(0..40, now - 3000, 1.0).await;
    write(0..2, now - 2000, metrolith::model::stale_nan()).await;
    assert_eq!(count().await, "38");
    node.flush().await;
    write(30..50, now - 1000, 2.0).await;
    assert_eq!(count().await, "48");
    node.stop().await;
}
