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

use super::Served;
use compare::{Answer, judge};
use metrolith::testkit::shared;

/// The contents of `http_answers.json`.
#[derive(Deserialize)]
struct Recorded {
    data: Vec<data::Series>,
    metadata: Vec<data::Metadata>,
    requests: Vec<Question>,
}

/// A request and Prometheus' response to it.
#[derive(Deserialize)]
struct Question {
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
async fn every_answer_is_that_of_prometheus_or_differs_for_a_reason() {
    let Some(shared) = shared() else { return };
    let text = std::fs::read_to_string(shared.join("promql/http_answers.json")).unwrap();
    let Recorded { data, metadata, requests } = serde_json::from_str(&text).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let features = [("query.features", "promql-experimental-functions,promql-duration-expr")];
    let node = Served::start_with(dir.path(), &features, &[]).await;
    let written = node.send("application/x-protobuf", data::request(&data, &metadata)).await;
    assert_eq!(written.status, 204, "{}", written.body);

    let mut known = differences::by_name();
    let mut wrong = Vec::new();
    for question in &requests {
        let expected = Answer {
            status: question.status,
            content_type: question.content_type.clone(),
            location: question.location.clone(),
            body: question.body.clone(),
        };
        let given = ask(&node, question).await;
        if let Err(problem) = judge(&expected, &given, &question.ignore, known.remove(question.name.as_str())) {
            let wanted = serde_json::to_string(&expected.body).unwrap();
            wrong.push(format!(
                "{}: {problem}\n  Prometheus: {} {:?} {wanted}\n  Metrolith:  {given}",
                question.name, expected.status, expected.location
            ));
        }
    }
    wrong.extend(known.keys().map(|name| format!("{name}: a difference is listed, but there is no such request")));
    node.stop().await;
    assert!(wrong.is_empty(), "{} of {} responses differ\n{}", wrong.len(), requests.len(), wrong.join("\n"));
}

/// Sends a request exactly as recorded: a client library would normalise paths and query strings.
async fn ask(node: &Served, question: &Question) -> Answer {
    let Question { method, path, query, form, headers, .. } = question;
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
    let mut answer = Vec::new();
    socket.read_to_end(&mut answer).await.unwrap();
    Answer::parse(&answer)
}
