//! Remote write: durability, rejections and their messages.

use std::io::Read;
use std::sync::Arc;

use futures::future::join_all;
use metrolith::block::{BlockReader, FileKind, FileRef};
use metrolith::config::Limits;
use metrolith::model::{TenantId, stale_nan};
use metrolith::proto::prometheus::{self as v1, metric_metadata::MetricType};
use metrolith::proto::write_v2 as v2;
use metrolith::store::layout::{DirEncoding, TableDir};
use metrolith::store::{self, Bucket, Tables};
use prost::Message;

use super::requests::{RequestV2, V2, body, compress, metric, series};
use super::{TestNode, now_ms, seconds};

const STORED: u16 = 204;

/// Returns a recent timestamp aligned to ten seconds, leaving time for both earlier and later samples.
fn recent() -> i64 {
    now_ms() / 10_000 * 10_000 - 600_000
}

/// Six observations: two in (-1,-0.5], one around zero, one in (0.5,1], two in (1,2].
fn integer_histogram(t: i64) -> v1::Histogram {
    v1::Histogram {
        count: Some(v1::histogram::Count::CountInt(6)),
        sum: 3.5,
        schema: 0,
        zero_threshold: 0.001,
        zero_count: Some(v1::histogram::ZeroCount::ZeroCountInt(1)),
        negative_spans: vec![v1::BucketSpan { offset: 0, length: 1 }],
        negative_deltas: vec![2],
        positive_spans: vec![v1::BucketSpan { offset: 0, length: 2 }],
        positive_deltas: vec![1, 1],
        timestamp: t,
        ..v1::Histogram::default()
    }
}

/// Half an observation in (1,2], a quarter in (4,8].
fn float_histogram(t: i64) -> v2::Histogram {
    v2::Histogram {
        count: Some(v2::histogram::Count::CountFloat(0.75)),
        sum: 1.5,
        zero_count: Some(v2::histogram::ZeroCount::ZeroCountFloat(0.0)),
        positive_spans: vec![v2::BucketSpan { offset: 1, length: 1 }, v2::BucketSpan { offset: 1, length: 1 }],
        positive_counts: vec![0.5, 0.25],
        timestamp: t,
        ..v2::Histogram::default()
    }
}

/// Custom bounds 1 and 2.5, with one observation below, one between and two above them.
fn custom_histogram(t: i64) -> v2::Histogram {
    v2::Histogram {
        count: Some(v2::histogram::Count::CountInt(4)),
        sum: 20.0,
        schema: -53,
        zero_count: Some(v2::histogram::ZeroCount::ZeroCountInt(0)),
        positive_spans: vec![v2::BucketSpan { offset: 0, length: 3 }],
        positive_deltas: vec![1, 0, 1],
        custom_values: vec![1.0, 2.5],
        timestamp: t,
        ..v2::Histogram::default()
    }
}

async fn write_version_1(node: &TestNode, t: i64) {
    let mut histogram = metric("h_int", &[]);
    histogram.histograms.push(integer_histogram(t));
    let mut with_exemplar = series(&[("__name__", "one"), ("job", "a")], &[(t, 1.0), (t + 10_000, 1.5)]);
    let trace = v1::Label { name: "trace_id".into(), value: "abc".into() };
    with_exemplar.exemplars.push(v1::Exemplar { labels: vec![trace], value: 1.0, timestamp: t });
    let ended = metric("ended", &[(t, 1.0), (t + 10_000, stale_nan())]);
    let metadata = v1::MetricMetadata {
        r#type: MetricType::Gauge as i32,
        metric_family_name: "one".into(),
        help: "The first \"one\"".into(),
        unit: String::new(),
    };
    let request = v1::WriteRequest { timeseries: vec![with_exemplar, ended, histogram], metadata: vec![metadata] };
    let reply = node.send("application/x-protobuf", compress(&request.encode_to_vec())).await;
    assert_eq!((reply.written(), reply.body.as_str()), ((STORED, ["4", "1", "1"]), ""));
}

async fn write_version_2(node: &TestNode, t: i64) {
    let mut request = RequestV2::new();
    let (help, unit) = (request.symbol("Counts twos"), request.symbol("twos"));
    let exemplar = v2::Exemplar { labels_refs: request.labels(&[("trace_id", "def")]), value: 3.0, timestamp: t };
    let metadata = v2::Metadata { r#type: v2::metadata::MetricType::Counter as i32, help_ref: help, unit_ref: unit };
    let two = v2::TimeSeries {
        samples: vec![
            v2::Sample { value: 2.0, timestamp: t, start_timestamp: t - 5_000 },
            v2::Sample { value: 3.0, timestamp: t + 10_000, start_timestamp: t + 1 },
        ],
        exemplars: vec![exemplar],
        metadata: Some(metadata),
        ..v2::TimeSeries::default()
    };
    request.push(&[("__name__", "two_total"), ("job", "b")], two);
    for (name, histogram) in [("h_float", float_histogram(t)), ("h_custom", custom_histogram(t))] {
        request
            .push(&[("__name__", name)], v2::TimeSeries { histograms: vec![histogram], ..v2::TimeSeries::default() });
    }
    let reply = node.send(V2, request.body()).await;
    assert_eq!(reply.written(), (STORED, ["2", "2", "1"]), "{}", reply.body);
}

/// Checks that all written data is returned, whether it is in heads or in blocks.
async fn check_everything(node: &TestNode, t: i64) {
    let (at, later) = (seconds(t), seconds(t + 10_000));
    let sample =
        |labels: &str, value: &str, time: &str| format!(r#"[{{"metric":{{{labels}}},{value}}}]"#).replace('@', time);
    for (query, time, expected) in [
        ("one", t, sample(r#""__name__":"one","job":"a""#, r#""value":[@,"1"]"#, &at)),
        ("one", t + 10_000, sample(r#""__name__":"one","job":"a""#, r#""value":[@,"1.5"]"#, &later)),
        (
            "two_total[20s]",
            t + 10_000,
            format!(r#"[{{"metric":{{"__name__":"two_total","job":"b"}},"values":[[{at},"2"],[{later},"3"]]}}]"#),
        ),
        ("ended", t + 9_999, sample(r#""__name__":"ended""#, r#""value":[@,"1"]"#, &seconds(t + 9_999))),
        ("ended", t + 10_000, "[]".to_owned()),
        (
            "late[30s]",
            t + 20_000,
            format!(
                r#"[{{"metric":{{"__name__":"late"}},"values":[[{at},"1"],[{later},"2"],[{},"3"]]}}]"#,
                seconds(t + 20_000)
            ),
        ),
        (
            "h_int",
            t,
            sample(
                r#""__name__":"h_int""#,
                r#""histogram":[@,{"count":"6","sum":"3.5","buckets":[[1,"-1","-0.5","2"],[3,"-0.001","0.001","1"],[0,"0.5","1","1"],[0,"1","2","2"]]}]"#,
                &at,
            ),
        ),
        (
            "h_float",
            t,
            sample(
                r#""__name__":"h_float""#,
                r#""histogram":[@,{"count":"0.75","sum":"1.5","buckets":[[0,"1","2","0.5"],[0,"4","8","0.25"]]}]"#,
                &at,
            ),
        ),
        (
            "h_custom",
            t,
            sample(
                r#""__name__":"h_custom""#,
                r#""histogram":[@,{"count":"4","sum":"20","buckets":[[3,"-Inf","1","1"],[0,"1","2.5","1"],[0,"2.5","+Inf","2"]]}]"#,
                &at,
            ),
        ),
        ("histogram_count(h_int)", t, sample("", r#""value":[@,"6"]"#, &at)),
    ] {
        assert_eq!(node.instant(query, time).await, expected, "{query}");
    }
    let metadata = node.api_get("metadata", &[]).await;
    assert_eq!(
        metadata.body,
        r#"{"status":"success","data":{"one":[{"type":"gauge","help":"The first \"one\"","unit":""}],"two_total":[{"type":"counter","help":"Counts twos","unit":"twos"}]}}"#
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_are_readable_immediately_and_after_flush_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let t = recent();
    write_version_1(&node, t).await;
    write_version_2(&node, t).await;
    // Samples out of order, but within the out-of-order window, and one of them twice.
    for (at, value) in [(t + 20_000, 3.0), (t, 1.0), (t + 10_000, 2.0), (t, 1.0)] {
        assert_eq!(node.write(vec![metric("late", &[(at, value)])]).await.written(), (STORED, ["1", "0", "0"]));
    }
    check_everything(&node, t).await;
    node.flush().await;
    check_everything(&node, t).await;
    node.stop().await;
    let node = TestNode::start(dir.path()).await;
    check_everything(&node, t).await;
    // Resend a flushed sample, first with the same value and then with another. The flushed value must remain.
    for value in [1.0, 9.0] {
        let repeated = series(&[("__name__", "one"), ("job", "a")], &[(t, value)]);
        node.write(vec![repeated]).await;
        check_everything(&node, t).await;
    }
    assert_eq!(node.write(vec![metric("after", &[(t, 1.0)])]).await.status, STORED);
    assert_eq!(
        node.instant("after", t).await,
        format!(r#"[{{"metric":{{"__name__":"after"}},"value":[{},"1"]}}]"#, seconds(t))
    );
    node.flush().await;
    check_everything(&node, t).await;
    node.stop().await;
    assert_start_timestamps_are_flushed(&dir.path().join("data/bucket"), t).await;
}

async fn assert_start_timestamps_are_flushed(bucket: &std::path::Path, t: i64) {
    let bucket = Bucket::open_dir(bucket).unwrap();
    let tables = Tables::new(bucket.clone(), store::Metrics::default());
    let table = tables.latest(&TableDir::new(&TenantId::anonymous(), DirEncoding::At)).await.unwrap();
    let mut starts = Vec::new();
    for block in table.blocks() {
        let file = |f: &store::catalog::BlockFile| FileRef {
            kind: FileKind::parse(&f.kind).unwrap(),
            path: f.key.clone(),
            size: f.size,
        };
        let files = block.files.iter().map(file).collect();
        let reader = BlockReader::open(Arc::clone(bucket.store()), files).await.unwrap();
        let mut scan = reader.read_all(100);
        while let Some(found) = scan.next().await.unwrap() {
            let matching = found.iter().filter(|s| s.labels.metric() == "two_total").map(|s| &s.samples);
            starts.extend(
                matching.flat_map(|samples| (0..samples.len()).map(|i| (samples.timestamps[i], samples.start(i)))),
            );
        }
    }
    assert_eq!(starts, [(t, t - 5_000), (t + 10_000, t + 1)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_timestamp_is_stored_as_first_sent_even_if_it_is_later_than_its_sample() {
    let (dir, t) = (tempfile::tempdir().unwrap(), recent());
    let features = [("query.features", "use-start-timestamps,promql-experimental-functions")];
    let node = TestNode::start_with(dir.path(), &features, &[]).await;
    for start_timestamp in [t + 5000, t - 5000] {
        let (mut request, sample) = (RequestV2::new(), v2::Sample { value: 1.0, timestamp: t, start_timestamp });
        request.push(&[("__name__", "m")], v2::TimeSeries { samples: vec![sample], ..v2::TimeSeries::default() });
        assert_eq!(node.send(V2, request.body()).await.status, STORED);
        let found = node.instant("start_timestamp(m) - timestamp(m)", t).await;
        assert!(found.contains("\"5\""), "{found}");
        node.flush().await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_encodings_of_vector_fluent_bit_and_older_vmagents_are_stored() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let (url, t) = (format!("{}/api/v1/write", node.url), recent());
    let message = |name: &str| {
        v1::WriteRequest { timeseries: vec![metric(name, &[(t, 1.0)])], ..Default::default() }.encode_to_vec()
    };
    let mut gzip = Vec::new();
    flate2::read::GzEncoder::new(&message("gzip")[..], Default::default()).read_to_end(&mut gzip).unwrap();
    let prometheus = ("X-Prometheus-Remote-Write-Version", "0.1.0");
    let vmagent = ("X-VictoriaMetrics-Remote-Write-Version", "1");
    for (name, encoding, version, bytes) in [
        ("gzip", "gzip", prometheus, gzip),
        // Vector streams, so its frames have no content size. Those of Fluent Bit have one.
        ("vector", "zstd", prometheus, zstd::encode_all(&message("vector")[..], 3).unwrap()),
        ("fluent_bit", "zstd", prometheus, zstd::bulk::compress(&message("fluent_bit"), 1).unwrap()),
        ("queued_by_vmagent", "zstd", vmagent, compress(&message("queued_by_vmagent"))),
    ] {
        let post = node.client.post(&url).header("Content-Type", "application/x-protobuf");
        let post = post.header("Content-Encoding", encoding).header(version.0, version.1);
        assert_eq!(post.body(bytes).send().await.unwrap().status(), STORED, "{name}");
        assert!(node.instant(name, t).await.contains(name));
    }

    let handshake = || node.client.post(format!("{url}?get_vm_proto_version=1"));
    let reply = handshake().send().await.unwrap();
    assert_eq!((reply.status().as_u16(), reply.text().await.unwrap()), (200, "1".to_owned()));
    assert_eq!(handshake().body(compress(&message("kept"))).send().await.unwrap().status(), STORED);
    assert!(node.instant("kept", t).await.contains("kept"));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_write_requests_are_rejected_entirely() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("write.max_body_bytes", "64KiB")], &[]).await;
    let good = body(vec![metric("m", &[(recent(), 1.0)])]);
    for content_type in
        ["application/json", "text/plain", "application/x-protobuf;proto=io.prometheus.write.v3.Request"]
    {
        let reply = node.send(content_type, good.clone()).await;
        assert_eq!(reply.status, 415, "{content_type}: {}", reply.body);
        assert!(reply.body.contains(content_type), "{}", reply.body);
    }
    let brotli =
        node.client.post(format!("{}/api/v1/write", node.url)).header("Content-Encoding", "br").body(good.clone());
    assert_eq!(brotli.send().await.unwrap().status(), 415);

    let inflated = [&[0xff, 0xff, 0x03][..], &[0; 10]].concat();
    for (case, bytes, fragment) in [
        ("no snappy", b"\xff\xff\xff\xff\xff\xff not snappy".to_vec(), "snappy"),
        ("an impossible declared length", inflated, "declare"),
        ("no protobuf", compress(b"\x0a\xff\xff\xff\xff\x0f"), "decode write request"),
        ("a long body", vec![0; (64 << 10) + 1], "write.max_body_bytes (65536)"),
        ("a body that is too long after decompression", compress(&vec![0; 65 << 10]), "write.max_body_bytes (65536)"),
    ] {
        let reply = node.send("application/x-protobuf", bytes).await;
        assert_eq!(reply.status, 400, "{case}: {}", reply.body);
        assert!(reply.body.contains(fragment), "{case}: {}", reply.body);
    }
    assert_eq!(node.instant(r#"{__name__=~".+"}"#, now_ms()).await, "[]");
    // The alternative write endpoints also work.
    for path in ["push", "receive"] {
        let post = node.client.post(format!("{}/api/v1/{path}", node.url)).body(good.clone());
        assert_eq!(post.send().await.unwrap().status(), STORED, "{path}");
    }
    let reply = node.get("/api/v1/write").await;
    assert_eq!(reply.status, 405);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_samples_are_reported_and_valid_ones_are_stored() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [("limits.max_label_names_per_series", "3"), ("limits.max_label_value_length", "40")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let t = recent();
    assert_eq!(node.write(vec![metric("old", &[(t, 1.0)])]).await.status, STORED);
    let many_labels: Vec<(&str, &str)> = vec![("__name__", "many"), ("a", "1"), ("b", "1"), ("c", "1")];
    let long = "x".repeat(41);
    let future = now_ms() + 660_000;
    let too_old = t - 5 * 3_600_000;
    for (bad, reason, example) in [
        (series(&[("job", "x")], &[(t, 1.0)]), "missing_metric_name", "{job=\"x\"} has no metric name"),
        (series(&many_labels, &[(t, 1.0)]), "max_label_names_per_series", "has 4 labels, the limit is 3"),
        (
            series(&[("__name__", "m"), ("l", &long)], &[(t, 1.0)]),
            "label_value_too_long",
            "of 41 bytes, the limit is 40",
        ),
        (series(&[("__name__", "m"), ("a", "1"), ("a", "2")], &[(t, 1.0)]), "duplicate_label_names", "a"),
        (metric("future", &[(future, 1.0)]), "too_far_in_future", "more than 600 s ahead"),
        (metric("old", &[(too_old, 1.0)]), "sample_too_old", "is older than 4h behind the tenant's newest"),
        (metric("late", &[(too_old, 1.0)]), "sample_too_old", "is older than 4h behind the tenant's newest"),
        (metric("old", &[(t, 2.0)]), "new_value_for_timestamp", "another value is stored for this timestamp of old"),
    ] {
        // The good sample follows the bad one: processing must continue after a rejection.
        let name = format!("good_{reason}");
        let reply = node.write(vec![bad, metric(&name, &[(t, 7.0)])]).await;
        assert_eq!(reply.written(), (400, ["1", "0", "0"]), "{reason}: {}", reply.body);
        let expected = format!("1 sample rejected (1 {reason}); first: ");
        assert!(reply.body.starts_with(&expected) && reply.body.contains(example), "{reason}: {}", reply.body);
        assert!(reply.body.contains("(err-mimir-"), "{}", reply.body);
        assert_eq!(node.instant(&format!("{name} == 7"), t).await.matches("good_").count(), 1, "{reason}");
    }
    let at = seconds(t);
    assert_eq!(node.instant("old", t).await, format!(r#"[{{"metric":{{"__name__":"old"}},"value":[{at},"1"]}}]"#));
    let reply =
        node.write(vec![metric("far", &[(future, 1.0), (future, 2.0), (t, 1.0)]), series(&[], &[(t, 1.0)])]).await;
    assert_eq!(reply.written(), (400, ["1", "0", "0"]), "{}", reply.body);
    assert!(
        reply.body.starts_with("3 samples rejected (1 missing_metric_name, 2 too_far_in_future)"),
        "{}",
        reply.body
    );
    assert_invalid_v2_series_are_reported(&node, t).await;
    let metrics = node.get("/metrics").await.body;
    assert!(node.get("/api/v1/series?match[]=late").await.body.ends_with(r#""data":[]}"#), "a series without a sample");
    let expected = r#"metrolith_rejected_samples_total{reason="sample_too_old",tenant="anonymous"} 2"#;
    assert!(metrics.contains(expected), "{expected}");
    node.stop().await;
}

/// Sends a histogram with inconsistent buckets, a label with an invalid symbol reference, and a valid series.
async fn assert_invalid_v2_series_are_reported(node: &TestNode, t: i64) {
    let with_histogram = |h: v2::Histogram| v2::TimeSeries { histograms: vec![h], ..v2::TimeSeries::default() };
    let sample = v2::Sample { value: 1.0, timestamp: t, start_timestamp: 0 };
    let mut request = RequestV2::new();
    request.push(
        &[("__name__", "h_bad")],
        with_histogram(v2::Histogram { positive_deltas: vec![1], ..custom_histogram(t) }),
    );
    request.push_raw(v2::TimeSeries { labels_refs: vec![90, 91], samples: vec![sample], ..v2::TimeSeries::default() });
    request.push(&[("__name__", "h_good")], with_histogram(custom_histogram(t)));
    let reply = node.send(V2, request.body()).await;
    assert_eq!(reply.written(), (400, ["0", "1", "0"]), "{}", reply.body);
    let expected = "2 samples rejected (1 label_invalid, 1 native_histogram_invalid); first: ";
    assert!(reply.body.starts_with(expected), "{}", reply.body);
    assert_eq!(node.instant("count({__name__=~\"h_.*\"})", t).await.matches(r#","1"]"#).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_are_isolated_and_series_limits_are_exact() {
    let dir = tempfile::tempdir().unwrap();
    let limited = Limits { max_global_series_per_user: 10, ..Limits::default() };
    let node = TestNode::start_with(dir.path(), &[], &[("limited", limited)]).await;
    let t = recent();
    for (tenant, value) in [("team-a", 1.0), ("team-b", 2.0)] {
        assert_eq!(node.write_as(tenant, vec![metric("m", &[(t, value)])]).await.status, STORED);
    }
    let at = seconds(t);
    let result_with = |value: &str| format!(r#"[{{"metric":{{"__name__":"m"}},"value":[{at},"{value}"]}}]"#);
    assert_eq!(node.instant_as(Some("team-a"), "m", t).await, result_with("1"));
    assert_eq!(node.instant_as(Some("team-b"), "m", t).await, result_with("2"));
    assert_eq!(node.instant("m", t).await, "[]");
    let reply = node.api_get_as(Some("team-a"), "label/__name__/values", &[]).await;
    assert_eq!(reply.body, r#"{"status":"success","data":["m"]}"#);
    for bad in ["a/b", "..", "a|b", ""] {
        let reply = node.api_get_as(Some(bad), "query", &[("query", "1")]).await;
        assert_eq!(reply.status, 400, "{bad:?}");
        assert!(reply.json()["error"].as_str().unwrap().starts_with("X-Scope-OrgID: tenant id"), "{}", reply.body);
        assert_eq!(node.write_as(bad, vec![metric("m", &[(t, 1.0)])]).await.status, 400, "{bad:?}");
    }

    // Of 25 series in five concurrent requests exactly ten are admitted, whichever shards they hash to.
    let names: Vec<String> = (0..25).map(|i| i.to_string()).collect();
    let requests = names.chunks(5).map(|part| {
        let series = part.iter().map(|n| series(&[("__name__", "s"), ("n", n)], &[(t, 1.0)])).collect();
        node.write_as("limited", series)
    });
    let replies = join_all(requests).await;
    let mut stored = 0;
    for reply in &replies {
        let (status, [samples, ..]) = reply.written();
        let samples: u64 = samples.parse().unwrap();
        stored += samples;
        if status == 400 {
            let expected = format!(
                "{} rejected (",
                if samples == 4 { "1 sample".into() } else { format!("{} samples", 5 - samples) }
            );
            assert!(
                reply.body.starts_with(&expected) && reply.body.contains("per_user_series_limit"),
                "{}",
                reply.body
            );
        } else {
            assert_eq!((status, samples), (STORED, 5), "{}", reply.body);
        }
    }
    assert_eq!(stored, 10);
    assert!(node.instant_as(Some("limited"), "count(s)", t).await.contains(r#""10"]"#));
    // Existing series still accept samples.
    let known: serde_json::Value = serde_json::from_str(&node.instant_as(Some("limited"), "s", t).await).unwrap();
    let known = known[0]["metric"]["n"].as_str().unwrap();
    let more = vec![series(&[("__name__", "s"), ("n", known)], &[(t + 1000, 2.0)])];
    assert_eq!(node.write_as("limited", more).await.status, STORED);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_paths_behave_as_clients_of_victoriametrics_expect() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    assert_eq!(node.get("/health").await.status, 200);
    let url = format!("{}/api/v1/import/prometheus?extra_label=a=b&extra_label=a=", node.url);
    let response = node.client.put(url).body("m 1 1700000000\nbroken{\nm 2 1700000001000\n").send().await.unwrap();
    let (status, body) = (response.status().as_u16(), response.text().await.unwrap());
    assert!(status == 400 && body.contains("line 2") && body.contains("2 samples are stored"), "{status} {body}");
    assert!(node.instant("sum_over_time(m{a='b'}[1m])", 1_700_000_001_000).await.contains("\"3\""));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_with_a_wrong_checksum_stores_nothing_and_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let (node, t) = (TestNode::start(dir.path()).await, recent());
    let (text, mut good) = (format!("m{{i=\"1\"}} 1111 {t}\nm{{i=\"2\"}} 1111 {t}\n"), Vec::new());
    flate2::read::GzEncoder::new(text.as_bytes(), flate2::Compression::none()).read_to_end(&mut good).unwrap();
    let mut damaged = good.clone();
    damaged[good.windows(6).position(|bytes| bytes == b"} 1111").unwrap() + 2] = b'9';
    let post = |body| node.client.post(format!("{}/api/v1/import/prometheus", node.url)).body(body).send();
    let response = post(damaged).await.unwrap();
    let (status, body) = (response.status().as_u16(), response.text().await.unwrap());
    assert!(status == 400 && body.contains("0 samples are stored: send the whole body again"), "{status} {body}");
    assert_eq!(post(good).await.unwrap().status(), STORED);
    assert!(node.instant("sum(m)", t).await.contains("\"2222\""));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_of_several_batches_stores_all_or_ends_with_the_refusal_of_its_first() {
    let dir = tempfile::tempdir().unwrap();
    let slow = Limits { ingestion_rate: 0.001, ..Limits::default() };
    let (node, t) = (TestNode::start_with(dir.path(), &[], &[("slow", slow)]).await, recent());
    assert_eq!(node.write_as("slow", vec![metric("first", &[(t, 1.0)])]).await.status, STORED);
    // Two series take turns, so each line adds its labels to the batch.
    let long = "x".repeat(2000);
    let body: String = (0..5000).map(|n| format!("m{{n=\"{}{long}\"}} 1 {}\n", n % 2, t - n)).collect();
    for (tenant, status, count) in [("free", STORED, "5000"), ("slow", 503, "0")] {
        let request = node.client.post(format!("{}/api/v1/import/prometheus", node.url));
        assert_eq!(request.header("X-Scope-OrgID", tenant).body(body.clone()).send().await.unwrap().status(), status);
        let answer = node.instant_as(Some(tenant), "sum(count_over_time(m[1m])) or vector(0)", t).await;
        assert!(answer.contains(&format!("\"{count}\"")), "{tenant}: {answer}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_lines_get_the_tenant_and_the_extra_labels_of_their_own_request() {
    let dir = tempfile::tempdir().unwrap();
    let (node, start) = (TestNode::start(dir.path()).await, recent());
    let cache_bytes = || async {
        let metrics = node.get("/metrics").await.body;
        metrics.lines().find_map(|line| line.strip_prefix("metrolith_write_series_cache_bytes ")?.parse::<u64>().ok())
    };
    let mut sizes = vec![cache_bytes().await.unwrap()];
    for t in [start, start + 1000] {
        for (tenant, site, v) in [("a", "x", 1), ("a", "y", 2), ("b", "x", 4)] {
            for (path, line) in [
                ("write", format!("m,way=influx v={v} {t}")),
                ("api/v1/import/prometheus", format!("m_v{{way=\"text\"}} {v} {t}")),
                ("api/v1/import", format!(r#"{{"metric":{{"__name__":"m_v"}},"values":[{v}],"timestamps":[{t}]}}"#)),
            ] {
                let request = node.client.post(format!("{}/{path}?extra_label=site={site}", node.url));
                assert_eq!(request.header("X-Scope-OrgID", tenant).body(line).send().await.unwrap().status(), STORED);
            }
        }
        sizes.push(cache_bytes().await.unwrap());
    }
    assert!(sizes[0] == 0 && sizes[1] > 0 && sizes[2] == sizes[1], "the second round learns nothing: {sizes:?}");
    for (tenant, site, sum) in [("a", "x", 6), ("a", "y", 12), ("b", "x", 24)] {
        let query = format!("sum(sum_over_time(m_v{{site='{site}'}}[1m]))");
        let answer = node.instant_as(Some(tenant), &query, start + 1000).await;
        assert!(answer.contains(&format!("\"{sum}\"")), "{tenant}, {site}: {answer}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_heads_shrink_their_sealed_chunks_and_give_the_same_results() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("flush.check_interval", "1h")], &[]).await;
    let head_bytes = || async {
        let metrics = node.get("/metrics").await.body;
        metrics.lines().find_map(|line| line.strip_prefix("metrolith_head_bytes ")?.parse::<u64>().ok()).unwrap()
    };
    // A busy counter takes three bytes per sample as it is appended, and less than one in columns.
    let window_end = now_ms() / 7_200_000 * 7_200_000;
    let samples: Vec<(i64, f64)> =
        (0..=500).map(|i| (window_end - (500 - i) * 1000, (1000 * i + i % 3) as f64)).collect();
    let write = async |samples: &[(i64, f64)]| {
        let series = (0..50).map(|n| series(&[("__name__", "m"), ("n", &n.to_string())], samples));
        assert_eq!(node.write(series.collect()).await.status, STORED);
    };
    // The periodic update of the gauge can overwrite one reading with an older value.
    let current_bytes = async || head_bytes().await.max(head_bytes().await);
    let query = "sum(changes(m[10m])) + sum(sum_over_time(m[10m]))";
    // Full chunks may be repacked at any moment, so the size to compare with is read before there are any.
    write(&samples[..1]).await;
    // The query waits until all shards have applied the write.
    node.instant(query, window_end - 1).await;
    let bytes = current_bytes().await;
    write(&samples[1..500]).await;
    let result = node.instant(query, window_end - 1).await;
    // The first sample of the next window seals the chunks.
    write(&samples[500..]).await;
    let has_shrunk = async {
        while current_bytes().await > bytes + 50 * 500 {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), has_shrunk).await.unwrap();
    assert_eq!(node.instant(query, window_end - 1).await, result);
    node.stop().await;
    let node = TestNode::start(dir.path()).await;
    assert_eq!(node.instant(query, window_end - 1).await, result);
    node.stop().await;
}
