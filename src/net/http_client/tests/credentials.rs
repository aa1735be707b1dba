//! Tests of passwords, headers and OAuth 2.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::server::Server;
use super::{HttpClient, Request, client, file, post};

#[tokio::test]
async fn credentials_are_sent_and_follow_their_files() {
    let (server, secret) = (Server::plain().await, file(""));
    for (settings, header, expected) in [
        ("", "authorization", ["", ""]),
        ("basic_auth: {username: u, password: 007}", "authorization", ["Basic dTowMDc="; 2]),
        ("basic_auth: {username_file: F, password_file: F}", "authorization", ["Basic YTph", "Basic Yjpi"]),
        ("authorization: {type: Key, credentials_file: F}", "authorization", ["Key a", "Key b"]),
        ("authorization: {type: '', credentials: c}", "authorization", ["Bearer c"; 2]),
        ("bearer_token: t", "authorization", ["Bearer t"; 2]),
        ("bearer_token_file: F", "authorization", ["Bearer a", "Bearer b"]),
        ("http_headers: {X-Key: {values: [v], secrets: [s], files: [F]}}", "x-key", ["v,s,a", "v,s,b"]),
    ] {
        let client = client(&settings.replace('F', &format!("{:?}", secret.path())));
        for (content, expected) in ["a\n", " b"].into_iter().zip(expected) {
            std::fs::write(&secret, content).unwrap();
            assert_eq!(server.request_of(&client).await.header(header), expected, "{settings}");
        }
    }
    post(&client(""), &format!("http://u:00%37@{}", server.address)).await.unwrap();
    assert_eq!(server.last().header("authorization"), "Basic dTowMDc=");
}

#[tokio::test]
async fn a_configured_header_replaces_that_of_the_request() {
    let server = Server::plain().await;
    let mut request = Request::post(&server.url, "text/plain", "").unwrap();
    request.headers.insert("x-scope-orgid", "own".parse().unwrap());
    client("http_headers: {X-Scope-OrgID: {values: [fixed]}}").send(&request).await.unwrap();
    assert_eq!(server.last().header("x-scope-orgid"), "fixed");
}

#[tokio::test]
async fn errors_show_no_secret_even_if_the_server_quotes_it() {
    let echo =
        Server::answering(|r| (401, format!("{} {} {}", r.header("authorization"), r.header("a"), r.body))).await;
    let basic = client("basic_auth: {password: hunter2}, http_headers: {A: {secrets: [hunter22]}}");
    let described = post(&basic, &echo.url).await.unwrap().describe();
    assert_eq!(described, "answered 401 Unauthorized: Basic <secret> <secret> alerts");
    let two_lines = file("hunter2\nhunter2");
    for (client, expected) in [
        (oauth2(&echo, "client_secret: hunter2/"), "oauth2: token_url: answered 401"),
        (client(&format!("bearer_token_file: {:?}", two_lines.path())), "contains a line break"),
    ] {
        let error = post(&client, &echo.url).await.err().unwrap();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}

fn oauth2(issuer: &Server, settings: &str) -> HttpClient {
    client(&format!("oauth2: {{client_id: id, token_url: '{}', {settings}}}", issuer.url))
}

/// Issues the tokens 1, 2, and so on.
async fn issuer(expires_in: &'static str) -> Arc<Server> {
    let next = AtomicU32::new(1);
    Server::answering(move |_| {
        let token = next.fetch_add(1, Ordering::Relaxed);
        (200, format!(r#"{{"access_token": "{token}", "token_type": "bearer", "expires_in": {expires_in}}}"#))
    })
    .await
}

#[tokio::test]
async fn a_token_is_shared_until_the_secret_changes_or_a_server_refuses_it() {
    let (issuer, server, secret) = (issuer("3600").await, Server::plain().await, file("a/"));
    let settings =
        format!("client_secret_file: {:?}, scopes: [x, y], endpoint_params: {{audience: am}}", secret.path());
    let client = oauth2(&issuer, &settings);
    let token = async |server: &Server| server.request_of(&client).await.header("authorization");
    assert_eq!(futures::future::join_all([token(&server), token(&server)]).await, ["Bearer 1"; 2]);
    let grant = issuer.last();
    assert_eq!(grant.header("authorization"), "Basic aWQ6YSUyRg==", "id:a%2F");
    assert_eq!(grant.body, "audience=am&grant_type=client_credentials&scope=x+y");
    std::fs::write(&secret, "b").unwrap();
    assert_eq!(token(&server).await, "Bearer 2");
    let revoking = Server::answering(|r| (if r.header("authorization") == "Bearer 2" { 401 } else { 200 }, "".into()));
    assert_eq!(token(&*revoking.await).await, "Bearer 3");
}

#[tokio::test]
async fn a_token_is_replaced_shortly_before_it_expires() {
    let server = Server::plain().await;
    for (expires_in, second) in [("9", "Bearer 2"), ("\"9\"", "Bearer 2"), ("null", "Bearer 1"), ("0", "Bearer 1")] {
        let client = oauth2(&*issuer(expires_in).await, "");
        server.request_of(&client).await;
        assert_eq!(server.request_of(&client).await.header("authorization"), second, "{expires_in}");
    }
}

#[tokio::test]
async fn an_issuer_that_wants_the_secret_in_the_form_is_remembered() {
    let issuer = Server::answering(|r| match r.body.starts_with("client_id=id&client_secret=s&") {
        true => (200, "access_token=t&expires_in=1".into()),
        false => (400, String::new()),
    })
    .await;
    let (client, server) = (oauth2(&issuer, "client_secret: s"), Server::plain().await);
    for token_requests in [2, 3] {
        assert_eq!(server.request_of(&client).await.header("authorization"), "Bearer t");
        assert_eq!(issuer.received.lock().len(), token_requests);
    }
}

#[tokio::test]
async fn a_token_request_is_not_redirected_to_another_server() {
    let other = issuer("null").await;
    let location = other.url.clone();
    let issuer = Server::answering(move |_| (307, location.clone())).await;
    assert!(post(&oauth2(&issuer, "client_secret: s"), &other.url).await.is_err());
    assert!(other.received.lock().is_empty());
}

#[test]
fn secrets_are_hidden_where_they_overlap_or_are_cut_and_never_multiply() {
    use crate::http_client::redact;
    assert_eq!(redact("an abcdef z", &["abcd".into(), "cdef".into(), String::new()]), "an <secret> z");
    assert_eq!(redact("e", &vec!["e".to_owned(); 64]), "<secret>");
    assert!(redact(&("ä".repeat(510) + "hunter2 more"), &["hunter2".into()]).ends_with("ä<secret>"));
}

#[tokio::test]
async fn the_authorization_of_a_request_wins_and_stays_with_its_host() {
    let other = Server::plain().await;
    let location = other.url.replace("127.0.0.1", "localhost");
    let server = Server::answering(move |_| (307, location.clone())).await;
    let mut request = super::Request::get(&server.url).unwrap();
    request.headers.insert("authorization", "Key own".parse().unwrap());
    client("bearer_token: configured").send(&request).await.unwrap();
    assert_eq!([server, other].map(|server| server.last().header("authorization")), ["Key own", ""]);
}
