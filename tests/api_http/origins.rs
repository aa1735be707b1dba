//! What web pages may do: those of other origins, and those whose own name leads to the node.

use reqwest::Method;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{Reply, TestNode};

/// Sends a request as a browser does for a page of `origin`.
async fn send(node: &TestNode, method: &Method, path: &str, origin: &str) -> Reply {
    let request = node.client.request(method.clone(), format!("{}{path}", node.url));
    Reply::of(request.header("Origin", origin).form(&[("query", "1")]).send().await.unwrap()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cross_origin_requests_cannot_modify_state() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [("external_url", "https://m.example/store"), ("cors_origin", "http://(evil|good).example")];
    let node = TestNode::start_with(dir.path(), &settings, &[]).await;
    let own_origin = node.url.clone();
    for (method, path) in [
        (Method::POST, "/api/v1/admin/cluster/remove"),
        (Method::POST, "/api/v1/admin/cluster/%72emove"),
        (Method::POST, "/api/v1/admin/flush"),
        (Method::DELETE, "/api/v1/admin/active_queries/none"),
        (Method::DELETE, "/api/v1/status/active_queries/none"),
        (Method::DELETE, "/prometheus/api/v1/status/active_queries/none"),
        (Method::POST, "/api/v1/write"),
        (Method::POST, "/api/v1/push"),
        (Method::POST, "/api/prom/push"),
    ] {
        for origin in ["http://evil.example", "https://m.example:8443", "null"] {
            let reply = send(&node, &method, path, origin).await;
            assert_eq!(reply.status, 403, "{method} {path} for {origin}: {reply:?}");
            assert!(reply.body.contains("set external_url (--external-url)"), "{reply:?}");
        }
        for origin in [own_origin.as_str(), "https://m.example"] {
            let reply = send(&node, &method, path, origin).await;
            assert_ne!(reply.status, 403, "{method} {path} for {origin}: {reply:?}");
        }
    }
    for path in ["query", "format_query", "labels"] {
        let reply = send(&node, &Method::POST, &format!("/api/v1/{path}"), "http://evil.example").await;
        assert_eq!((reply.status, reply.header("access-control-allow-origin")), (200, "http://evil.example"), "{path}");
    }
    let longer = send(&node, &Method::GET, "/api/v1/labels", "http://good.example.net").await;
    assert_eq!(longer.header("access-control-allow-origin"), "");
    let preflight = send(&node, &Method::OPTIONS, "/api/v1/query", "http://good.example").await;
    assert_eq!((preflight.status, preflight.header("access-control-allow-methods")), (204, "GET, POST, OPTIONS"));
    let session = send(&node, &Method::GET, "/api/v1/status/session", "http://evil.example").await;
    assert_eq!((session.status, session.header("access-control-allow-origin")), (200, ""));
    assert_eq!(send(&node, &Method::GET, "/metrics", "http://evil.example").await.status, 200);
    node.stop().await;
}

/// The status of a read under the name `host`, with further headers.
async fn read_as(node: &TestNode, path: &str, host: &str, headers: &[(&str, &str)]) -> u16 {
    let request = node.client.get(format!("{}{path}", node.url)).header("Host", host);
    let request = headers.iter().fold(request, |request, (name, text)| request.header(*name, *text));
    request.send().await.unwrap().status().as_u16()
}

const BROWSER: (&str, &str) = ("Accept-Language", "en");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_loopback_serves_no_page_under_a_foreign_name() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("external_url", "https://m.example/store")], &[]).await;
    for path in ["/api/v1/labels", "/store/api/v1/labels", "/metrics", "/ui/"] {
        assert_eq!(read_as(&node, path, "evil.example:9009", &[BROWSER]).await, 403, "{path}");
        let forged = [BROWSER, ("X-Forwarded-Host", "m.example")];
        assert_eq!(read_as(&node, path, "evil.example:9009", &forged).await, 403, "{path}");
        assert_eq!(read_as(&node, path, "alias.example:9009", &[]).await, 200, "a program: {path}");
        for host in ["localhost:1234", "127.0.0.1:9009", "m.example"] {
            assert_eq!(read_as(&node, path, host, &[BROWSER]).await, 200, "{host}{path}");
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_holds_under_any_name() {
    let dir = tempfile::tempdir().unwrap();
    let web = dir.path().join("web.yml");
    let hash = String::from_iter(Sha256::digest("ada").iter().map(|byte| format!("{byte:02x}")));
    let access = json!({"ada": {"roles": ["read"], "tenants": ["a"]}});
    std::fs::write(&web, json!({"bearer_tokens": {"ada": hash}, "access": access}).to_string()).unwrap();
    let node = TestNode::start_with(dir.path(), &[("web_config_file", web.to_str().unwrap())], &[]).await;
    assert_eq!(read_as(&node, "/api/v1/labels", "proxy.example", &[BROWSER]).await, 401);
    let logged_in = [BROWSER, ("Authorization", "Bearer ada")];
    assert_eq!(read_as(&node, "/api/v1/labels", "proxy.example", &logged_in).await, 200);
    node.stop().await;
}
