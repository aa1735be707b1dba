//! Serving the web UI, and the redirects from the pages of Prometheus.

use std::path::Path;

use reqwest::Client;
use reqwest::redirect::Policy;

use crate::{Reply, TestNode};

const BROWSER_ACCEPT: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";

/// Fetches `path` without following redirects or decompressing.
async fn fetch(node: &TestNode, path: &str, headers: &[(&str, &str)]) -> Reply {
    let client = Client::builder().no_proxy().no_gzip().redirect(Policy::none()).build().unwrap();
    let request = client.get(format!("{}{path}", node.url));
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    Reply::of(request.send().await.unwrap()).await
}

fn source(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("ui").join(path)).unwrap()
}

fn assert_protected(reply: &Reply) {
    let policy = reply.header("content-security-policy");
    assert!(policy.starts_with("default-src 'none'; script-src 'self'; style-src 'self';"), "{policy}");
    assert!(policy.ends_with("; require-trusted-types-for 'script'; trusted-types metrolith"), "{policy}");
    assert_eq!((reply.header("x-content-type-options"), reply.header("referrer-policy")), ("nosniff", "same-origin"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_names_its_assets_by_their_hash() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let page = node.get("/ui/").await;
    assert_eq!((page.status, page.header("content-type")), (200, "text/html; charset=utf-8"));
    assert_eq!(page.header("cache-control"), "no-cache");
    assert_protected(&page);
    assert_eq!(node.get("/ui/alerts?t=a").await.body, page.body);
    assert_eq!(node.get("/prometheus/ui/explore").await.body, page.body);
    for (prefix, has_admin_api) in [("", true), ("/prometheus", false)] {
        let session = node.get(&format!("{prefix}/api/v1/status/session")).await.json();
        assert_eq!(session["data"]["adminApi"], has_admin_api, "{prefix}");
    }
    let hash = &page.body[source("index.html").find("__HASH__").unwrap()..][..16];
    assert_eq!(page.body, source("index.html").replace("__HASH__", hash));

    for (path, content_type) in [("app.js", "text/javascript"), ("app.css", "text/css")] {
        let url = format!("/ui/a/{hash}/{path}");
        let asset = node.get(&url).await;
        assert_eq!((asset.status, &asset.body), (200, &source(path)));
        assert_eq!(asset.header("content-type"), format!("{content_type}; charset=utf-8"));
        assert_eq!(asset.header("cache-control"), "max-age=31536000, immutable");
        assert_protected(&asset);
        assert_eq!(node.get(&format!("/prometheus{url}")).await.body, asset.body);
        assert_eq!(fetch(&node, &url, &[("Accept-Encoding", "gzip")]).await.header("content-encoding"), "gzip");
    }
    let other_version = node.get("/ui/a/0000000000000000/app.js").await;
    assert_eq!((other_version.status, other_version.header("cache-control")), (404, "no-store"));
    let tests = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/ui/tests")).unwrap();
    let tests = tests.map(|entry| format!("tests/{}", entry.unwrap().file_name().display()));
    for path in tests.chain(["package.json", "index.html", "none.js", "..%2Fui%2Fapp.js"].map(String::from)) {
        assert_eq!(node.get(&format!("/ui/a/{hash}/{path}")).await.status, 404, "{path}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_browsers_are_redirected_from_the_pages_of_prometheus() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    // The server passes long query strings around hyper.
    let long_query = format!("?g0.expr={}", "a".repeat(62_000));
    let (long_link, long_target) = (format!("/graph{long_query}"), format!("ui/explore{long_query}"));
    for (path, target, status_for_others) in [
        ("/", "ui/", 200),
        ("/graph?g0.expr=up{a=%22b+c%22}&g0.tab=1", "ui/explore?g0.expr=up{a=%22b+c%22}&g0.tab=1", 200),
        (&long_link, &long_target, 200),
        ("/prometheus/graph?g0.expr=up", "ui/explore?g0.expr=up", 200),
        ("/classic/graph?g0.expr=up", "../ui/explore?g0.expr=up", 404),
        ("/alerts?search=a", "ui/alerts?search=a", 404),
        ("/rules", "ui/rules", 404),
        ("/tsdb-status", "ui/storage", 404),
        ("/config", "ui/config", 200),
    ] {
        let reply = fetch(&node, path, &[("Accept", BROWSER_ACCEPT)]).await;
        assert_eq!((reply.status, reply.header("location"), reply.header("vary")), (302, target, "Accept"));
        for accept in ["*/*", "text/html;q=0, text/plain"] {
            assert_eq!(fetch(&node, path, &[("Accept", accept)]).await.status, status_for_others, "{path} {accept}");
        }
    }
    assert_eq!(fetch(&node, "/ui?t=a", &[]).await.header("location"), "ui/?t=a");
    for path in ["/ui/explore/?q=up", "/prometheus/ui/explore/?q=up"] {
        assert_eq!(fetch(&node, path, &[]).await.header("location"), "../explore?q=up");
        assert_eq!(node.get(path).await.body, node.get("/ui/").await.body);
    }
    for path in ["/metrics", "/api/v1/rules", "/prometheus/api/v1/alerts"] {
        assert_eq!(fetch(&node, path, &[("Accept", BROWSER_ACCEPT)]).await.status, 200, "{path}");
    }
    node.stop().await;
}
