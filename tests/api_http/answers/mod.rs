//! Replays a thousand requests recorded from Prometheus (`promql/http_answers.json` in the shared data) against a node
//! with the same samples. Every response must be equal, or listed in [`differences`] with a reason.

mod compare;
mod data;
mod differences;

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::TestNode;
use compare::{ComparedResponse, check_response};
use metrolith::testkit::shared;

/// The contents of `http_answers.json`.
#[derive(Deserialize)]
struct Recorded {
    data: Vec<data::Series>,
    metadata: Vec<data::Metadata>,
    requests: Vec<RecordedExchange>,
}

/// A request and Prometheus' response to it.
#[derive(Deserialize)]
struct RecordedExchange {
    name: String,
    method: String,
    path: String,
    query: Option<String>,
    form: Option<String>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    /// JSON pointers to values that vary between runs.
    #[serde(default)]
    ignore: Vec<String>,
    status: u16,
    content_type: Option<String>,
    location: Option<String>,
    body: Value,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_match_prometheus_except_for_listed_differences() {
    let Some(shared) = shared() else { return };
    let text = std::fs::read_to_string(shared.join("promql/http_answers.json")).unwrap();
    let Recorded { data, metadata, requests } = serde_json::from_str(&text).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let features = [("query.features", "promql-experimental-functions,promql-duration-expr")];
    let node = TestNode::start_with(dir.path(), &features, &[]).await;
    let write_reply = node.send("application/x-protobuf", data::request(&data, &metadata)).await;
    assert_eq!(write_reply.status, 204, "{}", write_reply.body);

    let mut known = differences::by_name();
    let mut failures = Vec::new();
    for exchange in &requests {
        let expected = ComparedResponse {
            status: exchange.status,
            content_type: exchange.content_type.clone(),
            location: exchange.location.clone(),
            body: exchange.body.clone(),
        };
        let actual = replay(&node, exchange).await;
        if let Err(problem) = check_response(&expected, &actual, &exchange.ignore, known.remove(exchange.name.as_str()))
        {
            let expected_body = serde_json::to_string(&expected.body).unwrap();
            failures.push(format!(
                "{}: {problem}\n  Prometheus: {} {:?} {expected_body}\n  Metrolith:  {actual}",
                exchange.name, expected.status, expected.location
            ));
        }
    }
    failures.extend(known.keys().map(|name| format!("{name}: a difference is listed, but there is no such request")));
    node.stop().await;
    assert!(failures.is_empty(), "{} of {} responses differ\n{}", failures.len(), requests.len(), failures.join("\n"));
}

/// Sends a request exactly as recorded: a client library would normalise paths and query strings.
async fn replay(node: &TestNode, exchange: &RecordedExchange) -> ComparedResponse {
    let RecordedExchange { method, path, query, form, headers, .. } = exchange;
    let query = query.as_ref().map_or_else(String::new, |query| format!("?{query}"));
    let mut request = format!("{method} {path}{query} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
    for (name, value) in headers {
        request.push_str(&format!("{name}: {value}\r\n"));
    }
    if let Some(form) = form {
        request.push_str(&format!("Content-Length: {}\r\n", form.len()));
    }
    request.push_str("\r\n");
    request.push_str(form.as_deref().unwrap_or_default());
    let mut socket = TcpStream::connect(node.node.address()).await.unwrap();
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).await.unwrap();
    ComparedResponse::parse(&response)
}
