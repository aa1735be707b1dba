//! The routes that receive samples.

use metrolith::proto::prometheus::{MetricMetadata, WriteRequest};
use prost::Message;
use serde_json::json;

use super::{TEAMS, get, request, send, serve, start, wait_for};
use crate::access_matrix::{allowed_roles, operations};
use crate::requests::{body, compress, series};
use crate::{Reply, TestNode, now_ms};

const REMOTE_WRITE: (&str, &str) = ("POST", "/api/v1/write");
const GROUP: (&str, &str) = ("PUT", "/metrics/job/");

pub(super) fn receives_samples(method: &str, path: &str) -> bool {
    method != "GET" && allowed_roles(method, path).contains(&"push") && !path.ends_with("/query")
}

/// Sends one sample of the metric `m` in the protocol of the route.
async fn write(node: &TestNode, token: &str, (method, path): (&str, &str), labels: &[(&str, &str)]) -> Reply {
    let joined =
        |form: fn(&str, &str) -> String| String::from_iter(labels.iter().map(|(name, value)| form(name, value)));
    let (to, now) = (|path: &str| request(node, token, method, path), now_ms());
    let request = if path.starts_with("/metrics/job") {
        let job = if path.contains('@') { "job@base64/ag" } else { "job/j" };
        to(&format!("/metrics/{job}{}", joined(|name, value| format!("/{name}/{value}")))).body("m 1\n")
    } else if path.ends_with("/metrics") || path.ends_with("/Export") {
        let attributes =
            Vec::from_iter(labels.iter().map(|(key, text)| json!({"key": key, "value": {"stringValue": text}})));
        let point = json!({"attributes": attributes, "timeUnixNano": format!("{now}000000"), "asDouble": 1});
        let metric = json!({"name": "m", "gauge": {"dataPoints": [point]}});
        to(path).json(&json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": [metric]}]}]}))
    } else if path.contains("influx") || ["/write", "/api/v2/write"].contains(&path) {
        to(path).body(format!("m{} value=1\n", joined(|name, value| format!(",{name}={value}"))))
    } else if path.ends_with("/import") {
        let pairs = joined(|name, value| format!(",{name:?}:{value:?}"));
        to(path).body(format!(r#"{{"metric":{{"__name__":"m"{pairs}}},"values":[1],"timestamps":[{now}]}}"#))
    } else if path.contains("/import/") {
        to(&path.replace("{format}", "prometheus"))
            .body(format!("m{{{}}} 1\n", joined(|name, value| format!("{name}={value:?},"))))
    } else {
        let labels = [&[("__name__", "m")][..], labels].concat();
        let post = to(path).header("Content-Type", "application/x-protobuf").header("Content-Encoding", "snappy");
        post.body(body(vec![series(&labels, &[(now, 1.0)])]))
    };
    send(request).await
}

/// All series and pushed groups.
async fn stored(node: &TestNode) -> String {
    get(node, "root", "/api/v1/series?match[]={team!=''}").await.body + &get(node, "root", "/api/v1/metrics").await.body
}

#[tokio::test(flavor = "multi_thread")]
async fn every_protocol_stores_only_the_series_of_the_team() {
    let dir = tempfile::tempdir().unwrap();
    let rule = json!({"source_labels": ["owner"], "regex": "(.+)", "target_label": "team"});
    let node = start(dir.path(), json!({"limits": {"metric_relabel_configs": [rule]}})).await;
    let routes = operations().into_iter().filter(|(method, path)| receives_samples(method, path));
    let mut expected = Vec::new();
    for (n, (method, path)) in routes.enumerate() {
        for (token, _) in TEAMS {
            let (route, id) = ((method.as_str(), path.as_str()), format!("{token}_{n}_"));
            for foreign in [&[("team", "foreign")][..], &[("owner", "foreign"), ("team", "ours")][..]] {
                let reply = write(&node, token, route, foreign).await;
                assert!(reply.body.contains("the sender's selectors"), "{token}: {route:?}: {reply:?}");
            }
            let reply = write(&node, token, route, &[("id", id.as_str()), ("owner", "ours")]).await;
            assert!(reply.status < 300, "{token}: {route:?}: {reply:?}");
            expected.extend((method != "DELETE").then_some(id));
        }
    }
    let all = stored(&node).await;
    assert!(expected.len() > 60 && expected.iter().all(|id| all.contains(id)) && !all.contains("foreign"), "{all}");

    // This key is the team's, but the series is not.
    for (token, method, status) in [("negative", "PUT", 403), ("root", "PUT", 200), ("negative", "DELETE", 403)] {
        let push = request(&node, token, method, "/metrics/job/shared").body("m{team=\"foreign\"} 1\n");
        assert_eq!(send(push).await.status, status, "{token}: {method}");
    }
    assert_eq!(write(&node, "root", GROUP, &[("team", "foreign")]).await.status, 200);
    let probe = send(request(&node, "negative", "PUT", "/metrics/job/j").body("m{team=\"foreign\"} 1\n")).await;
    assert_eq!(probe.status, 403, "a conflict would show that the series exists: {}", probe.body);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_wins_no_election_of_another_and_a_limit_names_none() {
    let dir = tempfile::tempdir().unwrap();
    let limits = json!({"accept_ha_samples": true, "max_global_series_per_metric": 5});
    let node = start(dir.path(), json!({"limits": limits})).await;
    for (token, replica, team, id, status, is_stored) in [
        ("equal", "1", "ours", "elected", 204, true),
        ("equal", "2", "ours", "standby", 204, false),
        ("equal", "1", "foreign", "forged", 400, false),
        // It is no standby, and keeps its samples for a retry.
        ("root", "3", "foreign", "neighbour", 503, false),
        // The pair's selectors change, and the standby is the first to send.
        ("several", "2", "ours", "early", 503, false),
        ("several", "1", "ours", "moved", 204, true),
        ("several", "2", "ours", "retried", 204, false),
    ] {
        let labels = [("__replica__", replica), ("cluster", "c"), ("id", id), ("team", team)];
        let reply = write(&node, token, REMOTE_WRITE, &labels).await;
        assert_eq!((reply.status, stored(&node).await.contains(id)), (status, is_stored), "{id}");
    }
    for n in 0..10 {
        write(&node, "root", REMOTE_WRITE, &[("foreign", n.to_string().as_str()), ("job", "foreign")]).await;
    }
    for (token, route) in [("root", REMOTE_WRITE), ("equal", REMOTE_WRITE), ("equal", GROUP)] {
        let reply = write(&node, token, route, &[("team", "ours")]).await;
        assert_eq!((reply.status, reply.body.contains("foreign")), (400, token == "root"), "{reply:?}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn selectors_and_the_role_mirror_hold_without_a_setting() {
    let (dir, url) = (tempfile::tempdir().unwrap(), format!("http://{}", serve("").await));
    let node = start(dir.path(), json!({"remote_write": [{"url": url, "mirror": true}]})).await;
    let mirror = |token: &str| {
        let post =
            node.post_write("application/x-protobuf", body(vec![series(&[("__name__", token)], &[(now_ms(), 1.0)])]));
        send(post.bearer_auth(token).header("X-Metrolith-Mirror", "unchanged"))
    };
    let replies = [
        get(&node, "equal", "/api/v1/alerts").await,
        write(&node, "equal", REMOTE_WRITE, &[("team", "foreign")]).await,
        mirror("sender").await,
        mirror("mirror").await,
    ];
    assert_eq!(replies.map(|reply| reply.status), [200, 400, 412, 204]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_changes_the_metadata_only_of_metrics_that_nobody_else_has() {
    let (dir, counter, gauge) = (tempfile::tempdir().unwrap(), 1, 2);
    let node = start(dir.path(), json!({"pushgateway": {"interval": "1s"}})).await;
    for (token, team, name, family, kind, help, is_stored) in [
        ("root", "foreign", "shared_total", "shared", counter, "original", true),
        ("equal", "ours", "shared", "shared", gauge, "wrong family", false),
        ("several", "ours", "shared_total", "shared_total", gauge, "wrong series", false),
        ("negative", "ours", "shared_total", "shared", counter, "wrong help", false),
        ("equal", "ours", "own", "own", gauge, "first", true),
        ("equal", "ours", "own", "own", counter, "corrected", true),
    ] {
        let row = MetricMetadata {
            metric_family_name: family.into(),
            r#type: kind,
            help: help.into(),
            ..MetricMetadata::default()
        };
        let timeseries = vec![series(&[("__name__", name), ("id", help), ("team", team)], &[(now_ms(), 1.0)])];
        let message = compress(&WriteRequest { timeseries, metadata: vec![row] }.encode_to_vec());
        assert_eq!(send(node.post_write("application/x-protobuf", message).bearer_auth(token)).await.status, 204);
        assert!(stored(&node).await.contains(help), "{help}");
        assert_eq!(get(&node, "root", "/api/v1/metadata").await.body.contains(help), is_stored, "{help}");
    }
    let push = request(&node, "equal", "PUT", "/metrics/job/batch/team/ours");
    let text = "# HELP shared_total wrong push\nshared_total 1\n# HELP done finished\ndone 1\n";
    assert_eq!(send(push.body(text)).await.status, 200);
    wait_for(&node, "/api/v1/series?match[]=shared_total", &["batch"]).await;
    for path in ["/api/v1/targets/metadata", "/api/v1/metadata"] {
        wait_for(&node, path, &["finished"]).await;
        assert!(!get(&node, "root", path).await.body.contains("wrong"), "{path}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_that_could_not_be_checked_is_stored_when_it_comes_again() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), json!({"query": {"max_bytes": "1MiB"}})).await;
    let describe = |token: &str, team: &str, names: &[String]| {
        let mut all = WriteRequest::default();
        for name in names {
            all.timeseries.push(series(&[("__name__", name.as_str()), ("team", team)], &[(now_ms(), 1.0)]));
            all.metadata.push(MetricMetadata {
                metric_family_name: name.as_str().into(),
                help: team.into(),
                ..MetricMetadata::default()
            });
        }
        send(node.post_write("application/x-protobuf", compress(&all.encode_to_vec())).bearer_auth(token))
    };
    // The look-up of these names needs more than `query.max_bytes`.
    let mut names = Vec::from_iter((0..1100).map(|number| format!("m{number:01000}")));
    assert_eq!(describe("root", "foreign", &names).await.status, 204);
    names.insert(0, "own".to_owned());
    assert_eq!(describe("equal", "ours", &names).await.status, 204);
    let mut repeats = 0;
    while !get(&node, "root", "/api/v1/metadata?metric=own").await.body.contains("ours") {
        // On a busy machine, a look-up can also time out.
        assert!(repeats < 200, "the failure is remembered");
        assert_eq!(describe("equal", "ours", &names[..1]).await.status, 204);
        repeats += 1;
    }
    assert!(repeats > 0, "the first look-up has not failed");
    node.stop().await;
}
