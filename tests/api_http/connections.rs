//! Awkward clients: long query strings, large rejected bodies and unread responses.

use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::requests::series;
use super::{TestNode, now_ms};

async fn connect(node: &TestNode) -> TcpStream {
    TcpStream::connect(node.url.strip_prefix("http://").unwrap()).await.unwrap()
}

/// Sends a raw request on a persistent connection, because HTTP client libraries reject very long URLs. Returns the
/// status line and body.
async fn raw_get(connection: &mut TcpStream, target: &str) -> (String, String) {
    let request = format!("GET {target} HTTP/1.1\r\nHost: x\r\n\r\n");
    connection.write_all(request.as_bytes()).await.unwrap();
    read_response(connection).await
}

async fn read_response(connection: &mut TcpStream) -> (String, String) {
    let (mut connection, mut lines) = (BufReader::new(connection), Vec::new());
    loop {
        let mut line = String::new();
        connection.read_line(&mut line).await.unwrap();
        match line.trim_end() {
            "" => break,
            line => lines.push(line.to_owned()),
        }
    }
    let length = lines.iter().find_map(|line| line.strip_prefix("content-length: ")).unwrap().parse().unwrap();
    let mut body = vec![0; length];
    connection.read_exact(&mut body).await.unwrap();
    (lines.swap_remove(0), String::from_utf8(body).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_string_may_be_as_long_as_a_form() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let t = now_ms() - 60_000;
    let rows = ["pod-1", "pod-2"].map(|pod| series(&[("__name__", "up"), ("pod", pod)], &[(t, 1.0)]));
    assert_eq!(node.write(rows.into()).await.status, 204);
    // Grafana expands a multi-value variable into a GET request like this.
    let pods: String = (10..16_000).map(|i| format!("|some-deployment-with-a-name-that-is-long-{i}")).collect();
    let query = format!("up{{pod=~\"pod-1{pods}\"}}");
    assert!(query.len() > 700_000);
    let encoded: String = url::form_urlencoded::byte_serialize(query.as_bytes()).collect();
    let mut connection = connect(&node).await;
    for path in ["query?query", "series?match[]", "label/pod/values?match[]"] {
        let (status, text) = raw_get(&mut connection, &format!("/api/v1/{path}={encoded}")).await;
        assert_eq!(status, "HTTP/1.1 200 OK", "{path}: {text}");
        assert!(text.contains("pod-1") && !text.contains("pod-2"), "{path}: {text}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_sends_a_large_body_still_receives_the_rejection() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let mut connection = connect(&node).await;
    // The body exceeds the socket buffers.
    let body = vec![0; 16 << 20];
    for (path, tenant, encoding, status) in [
        ("/api/v1/write", "a", "br", "415 Unsupported Media Type"),
        ("/api/v1/write", "a|b", "snappy", "400 Bad Request"),
        ("/api/v1/writes", "a", "snappy", "404 Not Found"),
    ] {
        let head =
            format!("POST {path} HTTP/1.1\r\nHost: x\r\nX-Scope-OrgID: {tenant}\r\nContent-Encoding: {encoding}\r\n");
        let head = format!("{head}Content-Type: application/x-protobuf\r\nContent-Length: {}\r\n\r\n", body.len());
        connection.write_all(head.as_bytes()).await.unwrap();
        connection.write_all(&body).await.unwrap();
        assert_eq!(read_response(&mut connection).await.0, format!("HTTP/1.1 {status}"));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_a_query_drops_its_unread_response() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    // The response exceeds the socket buffers: 800,000 samples of twenty bytes.
    let query = "label_replace(vector(time()),%22a%22,%22b%22,%22%22,%22%22)".to_owned();
    let query = (0..80).map(|i| query.replace("%22b%22", &format!("%22{i}%22"))).collect::<Vec<_>>().join("+or+");
    let request = format!("GET /api/v1/query_range?query={query}&start=0&end=10000&step=1 HTTP/1.1\r\nHost: x\r\n\r\n");
    let mut stalled = connect(&node).await;
    stalled.write_all(request.as_bytes()).await.unwrap();
    let mut head = [0; 15];
    stalled.read_exact(&mut head).await.unwrap();
    assert_eq!(&head, b"HTTP/1.1 200 OK");
    let list_queries = async || node.api_get("status/active_queries", &[]).await.json()["data"].clone();
    let queries = list_queries().await;
    assert!(queries[0]["heldBytes"].as_u64().unwrap() > 1 << 20, "{queries}");
    let id = queries[0]["id"].as_str().unwrap();
    let path = format!("{}/api/v1/status/active_queries/{id}", node.url);
    assert_eq!(node.client.delete(&path).send().await.unwrap().status(), 204);
    while list_queries().await != serde_json::json!([]) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The client can detect that the response is truncated.
    let mut rest = Vec::new();
    let read_result = stalled.read_to_end(&mut rest).await;
    assert!(read_result.is_err() || !rest.ends_with(b"0\r\n\r\n"));
    node.stop().await;
}
