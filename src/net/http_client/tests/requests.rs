//! Tests of redirects and of the bounds on a request.

use std::sync::Arc;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::super::transport::may_get_credentials;
use super::server::Server;
use super::{Request, client, post};

/// Answers `/STATUS?LOCATION` with that redirect, and `/` with 200.
async fn redirector() -> Arc<Server> {
    Server::answering(|r| (r.head.uri.path()[1..].parse().unwrap_or(200), r.head.uri.query().unwrap_or("").into()))
        .await
}

#[tokio::test]
async fn credentials_follow_redirects_only_within_their_host() {
    let (home, other) = (redirector().await, redirector().await);
    let client = client("bearer_token: t, http_headers: {A: {secrets: [s]}}");
    let elsewhere = other.url.replace("127.0.0.1", "localhost");
    let detour = format!("{elsewhere}307?{}", home.url);
    for (location, server, expected) in [
        ("/", &home, ["Bearer t", "s"]),
        (&other.url, &other, ["Bearer t", "s"]),
        (&elsewhere, &other, ["", ""]),
        (&detour, &home, ["", ""]),
    ] {
        assert_eq!(post(&client, &format!("{}307?{location}", home.url)).await.unwrap().status, 200);
        let request = server.last();
        assert_eq!([request.header("authorization"), request.header("a")], expected, "{location}");
    }
}

#[tokio::test]
async fn a_redirect_never_turns_a_post_into_a_get() {
    let server = redirector().await;
    for (status, expected) in [(301, 200), (302, 302), (303, 303), (307, 200), (308, 200)] {
        let url = format!("{}{status}?/", server.url);
        assert_eq!(post(&client(""), &url).await.unwrap().status, expected);
        assert_eq!(post(&client("follow_redirects: false"), &url).await.unwrap().status, status);
    }
    assert!(server.received.lock().iter().all(|request| request.head.method == "POST" && request.body == "alerts"));
    let circle = Server::answering(|_| (307, "/".into())).await;
    assert_eq!(post(&client(""), &circle.url).await.err().unwrap(), "stopped after 10 redirects");
}

#[tokio::test]
async fn a_response_and_its_description_are_bounded() {
    let server = Server::answering(|_| (500, "é".repeat(5000))).await;
    let mut request = Request::post(&server.url, "text/plain", "").unwrap();
    request.max_response_bytes = 10_000;
    let response = client("").send(&request).await.unwrap();
    assert_eq!((response.describe().matches('é').count(), response.body.unwrap().len()), (512, 10_000));
    request.max_response_bytes -= 1;
    let described = client("").send(&request).await.unwrap().describe();
    assert_eq!(described, "answered 500 Internal Server Error: the response is larger than 9999 bytes");
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_times_out() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let error = post(&client(""), &format!("http://{}", silent.local_addr().unwrap())).await.err().unwrap();
    assert!(error.contains("timed out"), "{error}");
}

#[test]
fn credentials_never_leave_tls() {
    let [plain, secure] = ["http://a", "https://a"].map(|url| url.parse().unwrap());
    assert!(may_get_credentials(&plain, &secure) && !may_get_credentials(&secure, &plain));
}

#[tokio::test]
async fn a_get_reaches_an_old_server_that_hangs_up_on_reused_connections() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let request = Request::get(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let (mut socket, mut head) = (BufReader::new(socket), String::new());
            tokio::spawn(async move {
                while socket.read_line(&mut head).await? > 2 {}
                assert!(head.contains("\nUser-Agent: "), "{head}");
                socket.write_all(b"HTTP/1.1 200 OK\r\nA: b\r\n c\r\nContent-Length: 0\r\n\r\n").await?;
                socket.read_line(&mut head).await
            });
        }
    });
    let client = client("");
    for _ in 0..4 {
        assert_eq!(client.send(&request).await.unwrap().headers["a"], "b c");
    }
}
