//! On every route, a restricted reader gets what a tenant with only its series gets, or a refusal.

use metrolith::model::Labels;
use metrolith::model::matcher::all_match;
use metrolith::promql::parse_selector;
use metrolith::proto::prometheus::label_matcher::Type;
use metrolith::proto::prometheus::read_request::ResponseType;
use metrolith::proto::prometheus::{Exemplar, MetricMetadata, WriteRequest};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use prost::Message;
use reqwest::RequestBuilder;
use serde_json::json;
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64;

use super::access_matrix::{allowed_roles, operations};
use super::requests::series;
use super::{Reply, TestNode, federation, now_ms, seconds};

const CASES: u8 = 6;
const HOUR: i64 = 3_600_000;
const MATCHERS: [&str; 8] =
    ["team='a'", "team!='b'", "team=~'b|c'", "env=''", "env!~'p.*'", "env='prod'", "__name__='m'", "n=~'1.*'"];
const QUERIES: [&str; 4] =
    ["m", "sum({n!=''})", "sum by (team) (count_over_time(m[9h]))", "absent(only_b) or m{team='b'}"];

/// Up to three selectors, which often overlap.
fn selectors(case: u8) -> Vec<String> {
    let matcher = |at, side| MATCHERS[xxh3_64(&[case, at, side]) as usize % MATCHERS.len()];
    (0..=case % 3).map(|at| format!("{{{},{}}}", matcher(at, 0), matcher(at, 1))).collect()
}

fn compressed(message: &impl Message) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(&message.encode_to_vec()).unwrap()
}

async fn write(node: &TestNode, tenant: &str, selectors: &[String], t: i64) {
    let mut request = WriteRequest::default();
    for n in 0..24 {
        let (team, env) = (["a", "b", "c", ""][n % 4], ["prod", "dev", ""][n % 3]);
        let name = if n < 12 { "m".to_owned() } else { format!("only_{team}") };
        let labels = Labels::from_pairs([("__name__", &*name), ("team", team), ("env", env), ("n", &n.to_string())]);
        if selectors.iter().any(|text| all_match(&parse_selector(text).unwrap(), labels.canonical())) {
            let mut row = series(&Vec::from_iter(labels.iter()), &[(t, n as f64)]);
            row.exemplars.push(Exemplar { labels: series(&[("id", "x")], &[]).labels, value: 1.0, timestamp: t });
            request.timeseries.push(row);
            request.metadata.push(MetricMetadata { metric_family_name: name, help: "h".into(), ..Default::default() });
        }
    }
    let post = node.post_write("application/x-protobuf", compressed(&request)).header("X-Scope-OrgID", tenant);
    assert_eq!(post.bearer_auth("root").send().await.unwrap().status(), 204);
}

fn request(node: &TestNode, (method, path): (&str, &str), variant: usize, now: i64) -> RequestBuilder {
    let url = node.url.clone() + &path.replace("{name}", "n").replace(['{', '}'], "");
    let request = node.client.request(method.parse().unwrap(), url);
    if path.ends_with("/read") {
        let kind = [ResponseType::Samples, ResponseType::StreamedXorChunks][variant % 2];
        return request.body(compressed(&federation::request(&[(Type::Re, "n", ".+")], (0, now), &[kind])));
    }
    let (start, end) = (seconds(now - 8 * HOUR), seconds(now));
    let all = [
        ("match[]", "{n!=''}"),
        ("query", QUERIES[variant]),
        ("start", &start),
        ("end", &end),
        ("time", &end),
        ("step", "3600"),
        ("label", "n"),
        ("label_names[]", "n"),
    ];
    if method == "POST" { request.form(&all[variant % 2..]) } else { request.query(&all[variant % 2..]) }
}

async fn answer(request: RequestBuilder, token: &str, tenant: &str) -> (u16, String) {
    let reply = Reply::of(request.bearer_auth(token).header("X-Scope-OrgID", tenant).send().await.unwrap()).await;
    (reply.status, reply.body)
}

/// The cases take turns in how they are restricted.
async fn restricted(request: RequestBuilder, case: u8) -> (u16, String) {
    let all = selectors(case).into_iter();
    match case / 2 {
        0 => answer(request.query(&Vec::from_iter(all.map(|text| ("extra_filters[]", text)))), "root", "all").await,
        1 => answer(request, &case.to_string(), "all").await,
        _ => {
            let policy =
                Vec::from_iter(all.map(|text| format!("all:{}", utf8_percent_encode(&text, NON_ALPHANUMERIC))));
            answer(request.header("X-Prom-Label-Policy", policy.join(",")), "root", "all").await
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-long"]
async fn every_route_applies_a_restriction_or_refuses() {
    let (dir, now) = (tempfile::tempdir().unwrap(), now_ms());
    let hash = |token: &str| String::from_iter(Sha256::digest(token).iter().map(|byte| format!("{byte:02x}")));
    let (mut web, file) = (json!({"bearer_tokens": {"root": hash("root")}}), dir.path().join("web.yml"));
    web["access"]["root"] = json!({"roles": ["read", "write", "admin"], "all_tenants": true});
    for (case, name) in (0..CASES).map(|case| (case, case.to_string())) {
        web["bearer_tokens"][&name] = hash(&name).into();
        web["access"][&name] =
            json!({"roles": ["read", "write", "admin"], "all_tenants": true, "selectors": selectors(case)});
    }
    std::fs::write(&file, web.to_string()).unwrap();
    let settings = [
        ("web_config_file", file.to_str().unwrap()),
        ("alertmanager.enabled", "true"),
        ("query.lookback_delta", "30m"),
    ];
    let nodes = TestNode::with_querier(dir.path(), &settings, "root").await;
    for t in [now - 6 * HOUR, now] {
        assert_eq!(
            answer(nodes[0].client.post(format!("{}/api/v1/admin/flush", nodes[0].url)), "root", "all").await.0,
            204
        );
        write(&nodes[0], "all", &["{n!=''}".into()], t).await;
        for case in 0..CASES {
            write(&nodes[0], &case.to_string(), &selectors(case), t).await;
        }
    }
    let mut narrowed = std::collections::BTreeSet::new();
    for (method, path) in operations() {
        // The session and the build's features depend on the caller. `team_access` covers them, and the routes that write.
        if allowed_roles(&method, &path).contains(&"push") || path.ends_with("/session") || path.ends_with("/buildinfo")
        {
            continue;
        }
        for (node, case) in nodes.iter().flat_map(|node| (0..CASES).map(move |case| (node, case))) {
            for variant in 0..if path.contains("/query") { QUERIES.len() } else { 2 } {
                let request = || request(node, (&method, &path), variant, now);
                // A team may use more routes than a gateway's client. `team_access` checks those.
                let is_team = case / 2 == 1;
                if is_team && restricted(request(), 0).await.0 == 403 {
                    break;
                }
                let first = restricted(request(), case).await;
                if first.0 == 403 {
                    break;
                }
                let (whole, alone) =
                    (answer(request(), "root", "all").await, answer(request(), "root", &case.to_string()).await);
                for got in [first, restricted(request(), case).await] {
                    assert_eq!(got, alone, "{method} {path}, variant {variant}, {:?}", selectors(case));
                }
                narrowed.extend((whole != alone).then(|| path.clone()));
            }
        }
    }
    assert!(narrowed.len() >= 14, "{narrowed:?}");
    for node in nodes.into_iter().rev() {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_widen_the_filter_of_its_gateway() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    write(&node, "anonymous", &["m".into()], now_ms()).await;
    for gateway in ["extra_label=team=a", "extra_filters[]={team='a'}"] {
        let reply =
            node.post_form(&format!("query?{gateway}"), &[("query", "sum(m)"), ("extra_filters[]", "{n!='4'}")]).await;
        assert_eq!(reply.json()["data"]["result"][0]["value"][1], "8");
    }
    let pushed = WriteRequest {
        timeseries: vec![series(&[("__name__", "w"), ("team", "b")], &[(now_ms(), 1.0)])],
        ..Default::default()
    };
    node.post_write("application/x-protobuf", compressed(&pushed))
        .query(&[("extra_label", "team=a")])
        .send()
        .await
        .unwrap();
    assert_eq!(node.data_as(None, "label/team/values", &[("match[]", "w")]).await, json!(["a"]));
    for (rest, status) in [
        ("team", 400),
        ("team=a&extra_filters[]={}", 400),
        ("team=a;", 400),
        ("team=a&extra_label[]=b=c", 400),
        ("team=a&extra_filter=m", 400),
        ("__tenant_id__=a", 400),
        ("team=a&explain=true", 403),
    ] {
        assert_eq!(node.get(&format!("/api/v1/query?query=m&extra_label={rest}")).await.status, status, "{rest}");
    }
    assert_eq!(node.get("/api/v1/search/metric_names?include_stats=1&extra_label=team=a").await.status, 403);
    let session = || node.client.get(format!("{}/api/v1/status/session", node.url));
    for (request, is_restricted) in [
        (session(), false),
        (session().query(&[("extra_label", "team=a")]), true),
        (session().header("X-Prom-Label-Policy", "anonymous:{team='a'}"), true),
    ] {
        let body = request.send().await.unwrap().text().await.unwrap();
        assert_eq!(body.contains(r#""gatewayRestricted":true"#), is_restricted, "{body}");
    }
    node.stop().await;
}
