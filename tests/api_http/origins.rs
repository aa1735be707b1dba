//! Cross-origin requests may read but not modify.

use reqwest::Method;

use crate::{Reply, TestNode};

/// Sends a request as a browser does for a page of `origin`.
async fn send(node: &TestNode, method: &Method, path: &str, origin: &str) -> Reply {
    let request = node.client.request(method.clone(), format!("{}{path}", node.url));
    Reply::of(request.header("Origin", origin).form(&[("query", "1")]).send().await.unwrap()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cross_origin_requests_cannot_modify_state() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[("external_url", "https://m.example/store")], &[]).await;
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
    let session = send(&node, &Method::GET, "/api/v1/status/session", "http://evil.example").await;
    assert_eq!((session.status, session.header("access-control-allow-origin")), (200, ""));
    assert_eq!(send(&node, &Method::GET, "/metrics", "http://evil.example").await.status, 200);
    node.stop().await;
}
