//! Users, tokens and TLS, configured in a web configuration file.

use reqwest::header::AUTHORIZATION;
use sha2::{Digest, Sha256};

use super::*;

/// Starts a node with a web configuration file; the client has no credentials.
async fn start(dir: &Path, text: &str) -> TestNode {
    let file = dir.join("web.yml");
    std::fs::write(&file, text).unwrap();
    TestNode::start_with(dir, &[("web_config_file", &file.display().to_string())], &[]).await
}

/// Sends a request with the given `Authorization` and tenant headers, omitting empty ones.
async fn request_as(node: &TestNode, login: &str, tenant: &str, method: &str, path: &str) -> Reply {
    let url = format!("{}{path}", node.url);
    let mut request = node.client.request(method.parse().unwrap(), url);
    for (name, text) in [(AUTHORIZATION.as_str(), login), ("X-Scope-OrgID", tenant)] {
        if !text.is_empty() {
            request = request.header(name, text);
        }
    }
    Reply::of(request.send().await.unwrap()).await
}

fn basic(user: &str, password: &str) -> String {
    use base64::Engine;
    format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}")))
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_and_tenants_restrict_access() {
    let dir = tempfile::tempdir().unwrap();
    let hash = bcrypt::hash("a:secret", 4).unwrap();
    let token: String = Sha256::digest("t0ken").iter().map(|byte| format!("{byte:02x}")).collect();
    let text = format!(
        "basic_auth_users: {{root: '{hash}', reader: '{hash}', pusher: '{hash}', owner: '{hash}', former: '{hash}'}}\n\
         bearer_tokens: {{sender: {token}}}\nhttp_server_config:\n  headers: \
         {{X-Frame-Options: deny}}\naccess:\n  reader: {{tenants: [a, b], roles: [read]}}\n  sender: {{tenants: [a], roles: [write]}}\n  \
         pusher: {{roles: [write], all_tenants: true}}\n  owner: {{tenants: [a], roles: [admin]}}\n  \
         former: {{tenants: [], roles: [read, write]}}\n  root: {{roles: [read, write, admin], all_tenants: true}}\n"
    );
    let node = start(dir.path(), &text).await;
    let (root, reader) = (basic("root", "a:secret"), basic("reader", "a:secret"));
    let (pusher, owner) = (basic("pusher", "a:secret"), basic("owner", "a:secret"));
    let former = basic("former", "a:secret");
    let (query, write, sender) = ("/api/v1/query?query=vector(1)", "/api/v1/write", "Bearer t0ken");
    let invalid_logins =
        [basic("root", "secret"), basic("nobody", "a:secret"), "Bearer token".to_owned(), "Digest x".to_owned()];
    for (login, tenant, method, path, status) in [
        ("", "", "GET", "/-/ready", 200),
        ("", "", "GET", "/-/healthy", 200),
        ("", "", "GET", query, 401),
        ("", "", "GET", "/no/such/path", 401),
        ("", "", "GET", "/ui/explore", 401),
        (&reader, "", "GET", "/ui/explore", 200),
        (&invalid_logins[0], "", "GET", query, 401),
        (&invalid_logins[1], "", "GET", query, 401),
        (&invalid_logins[2], "", "GET", query, 401),
        (&invalid_logins[3], "", "GET", query, 401),
        (&root, "", "GET", query, 200),
        (&root, "any", "GET", query, 200),
        (&root, "", "GET", "/config", 200),
        (&root, "", "POST", "/api/v1/admin/flush", 204),
        (&reader, "a", "GET", query, 200),
        (&reader, "c", "GET", query, 403),
        (&reader, "", "GET", query, 403),
        (&reader, "a", "GET", "/metrics", 403),
        (&reader, "a", "GET", "/prometheus/api/v1/status/config", 403),
        (&reader, "a", "GET", "/api/v1/status/settings", 403),
        (&reader, "a", "POST", write, 403),
        (&reader, "a", "PUT", "/metrics/job/j", 403),
        (&reader, "a", "DELETE", "/metrics/job@base64/ag", 403),
        (&reader, "c", "GET", "/api/v1/metrics", 403),
        (sender, "b", "POST", "/metrics/job/j", 403),
        (&reader, "a", "POST", "/prometheus/config/v1/rules/n", 403),
        (&reader, "a", "POST", "/api/v1//admin/flush", 403),
        (&reader, "a", "POST", "/api/v1/admin/flush", 403),
        (&reader, "a", "POST", "/-/reload", 403),
        (&root, "", "GET", "/api/v1/admin/active_queries", 200),
        (&owner, "a", "GET", "/api/v1/admin/active_queries", 403),
        (&owner, "a", "DELETE", "/api/v1/admin/active_queries/1", 403),
        (&owner, "a", "GET", "/api/v1/admin/top_queries", 403),
        (&owner, "a", "GET", "/api/v1/admin/tenants", 403),
        (&owner, "a", "PUT", "/api/v1/admin/tenants/a/limits", 403),
        (&pusher, "", "DELETE", "/api/v1/admin/tenants/a/limits", 403),
        (&root, "", "GET", "/api/v1/admin/tenants/a/limits", 200),
        (&owner, "b", "POST", "/api/v1/admin/deletes", 403),
        (&owner, "a", "POST", "/api/v1/admin/cluster/replication?copies=1", 403),
        (&owner, "a", "POST", "/api/v1/admin/flush", 403),
        (&owner, "a", "POST", "/-/reload", 403),
        (&reader, "a", "GET", "/api/v1/status/settings/differences", 403),
        (&reader, "c", "GET", "/api/v1/status/top_queries", 403),
        (&reader, "c", "GET", "/api/v1/targets", 403),
        (&reader, "c", "GET", "/api/v1/targets/metadata", 403),
        (&reader, "c", "GET", "/api/v1/targets/relabel_steps", 403),
        (&reader, "c", "GET", "/api/v1/scrape_pools", 403),
        (&reader, "c", "GET", "/api/v1/status/targets", 403),
        (&reader, "c", "GET", "/api/v1/status/tenant", 403),
        (&reader, "c", "GET", "/api/v1/status/session", 403),
        (&reader, "c", "GET", "/api/v1/events", 403),
        (&reader, "a", "GET", "/api/v1/events?topic=cluster", 403),
        (&root, "", "GET", "/api/v1/admin/usage", 200),
        (&owner, "a", "GET", "/api/v1/admin/usage", 403),
        (&reader, "a", "GET", "/api/v1/status/usage", 200),
        (&reader, "c", "GET", "/api/v1/status/usage", 403),
        (&reader, "c", "GET", "/api/v1/alerting/alerts", 403),
        (&reader, "c", "POST", "/api/v1/alerting/try", 403),
        (&reader, "c", "GET", "/api/v1/alertmanager/story", 403),
        // The Alertmanager is off.
        (&reader, "a", "GET", "/alertmanager/api/v2/alerts", 404),
        ("Token t0ken", "", "POST", "/api/v2/write?org=b&bucket=b", 204),
        ("Token t0ken", "b", "POST", "/api/v2/write", 403),
        ("Token token", "", "POST", "/api/v2/write", 401),
        ("Token pusher:a:secret", "", "POST", "/write", 204),
        ("Token pusher:secret", "", "POST", "/write", 401),
        (&reader, "a", "POST", "/write", 403),
        (&reader, "a", "GET", "/ping", 403),
        (&reader, "a", "GET", "/query", 403),
        (&former, "a", "GET", query, 403),
        (&former, "a", "POST", write, 403),
        (sender, "", "GET", query, 403),
        // The 400 for the empty body shows that the request was authorised.
        (sender, "", "POST", write, 400),
        (sender, "b", "POST", write, 403),
    ] {
        let reply = request_as(&node, login, tenant, method, path).await;
        assert_eq!(
            (reply.status, reply.header("x-frame-options")),
            (status, "deny"),
            "{login} {tenant} {path}: {}",
            reply.body
        );
        assert_eq!(reply.header("www-authenticate"), if status == 401 { "Basic" } else { "" }, "{path}");
    }
    let browser = node.client.get(format!("{}/ui/explore", node.url)).header("Accept", "text/html");
    let page = Reply::of(browser.header(AUTHORIZATION, &pusher).send().await.unwrap()).await;
    assert_eq!((page.status, page.header("content-type")), (403, "text/html; charset=utf-8"));
    assert!(page.body.contains("needs the role <code>read</code>"), "{page:?}");
    assert_eq!(request_as(&node, &pusher, "", "GET", "/ui/explore").await.json()["errorType"], "forbidden");
    // A write-only user gets 403 on all documented GET routes but the public ones and Influx's, so none is left open.
    let api: serde_json::Value = serde_saphyr::from_str(include_str!("../../src/api/http/openapi.yaml")).unwrap();
    let pages = api["paths"].as_object().unwrap().iter().filter(|(_, methods)| methods.get("get").is_some());
    let mut open_paths = Vec::new();
    for (path, _) in pages {
        if request_as(&node, &pusher, "", "GET", &path.replace(['{', '}'], "")).await.status != 403 {
            open_paths.push(path.as_str());
        }
    }
    open_paths.sort_unstable();
    assert_eq!(
        open_paths,
        [
            "/",
            "/-/healthy",
            "/-/ready",
            "/alertmanager/-/healthy",
            "/alertmanager/-/ready",
            "/health",
            "/influx/ping",
            "/influx/query",
            "/ping",
            "/query",
            "/ready"
        ]
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restricted_caller_learns_only_of_its_own_tenants() {
    let dir = tempfile::tempdir().unwrap();
    let hash = bcrypt::hash("secret", 4).unwrap();
    let text = format!("basic_auth_users: {{ada: '{hash}'}}\naccess: {{ada: {{tenants: [b, a], roles: [read]}}}}\n");
    let (node, login) = (start(dir.path(), &text).await, basic("ada", "secret"));
    let session = request_as(&node, &login, "", "GET", "/api/v1/status/session").await.json()["data"].take();
    let fields = ["user", "roles", "allTenants", "defaultTenant", "tenants"].map(|name| &session[name]);
    assert_eq!(serde_json::json!(fields), serde_json::json!(["ada", ["read"], false, null, ["a", "b"]]));

    request_as(&node, &login, "a", "GET", "/api/v1/query?query=1").await;
    let top = request_as(&node, &login, "a", "GET", "/api/v1/status/top_queries").await.json();
    assert_eq!(top["data"]["queries"][0]["caller"], "ada");

    let request = node.client.get(format!("{}/api/v1/events", node.url)).header(AUTHORIZATION, login);
    let events = request.header("X-Scope-OrgID", "a").send().await.unwrap();
    let mut events = crate::events::EventStream::of(events);
    for topic in ["alerts", "rules", "queries"] {
        assert_eq!(events.next().await.unwrap().0, topic);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_serves_tls_and_rejects_plain_http() {
    let dir = tempfile::tempdir().unwrap();
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    std::fs::write(dir.path().join("cert.pem"), generated.cert.pem()).unwrap();
    std::fs::write(dir.path().join("key.pem"), generated.signing_key.serialize_pem()).unwrap();
    let node = start(dir.path(), "tls_server_config: {cert_file: cert.pem, key_file: key.pem}\n").await;
    let plain = node.get("/-/ready").await;
    assert_eq!((plain.status, plain.body.as_str()), (400, "Client sent an HTTP request to an HTTPS server.\n"));
    let root = reqwest::Certificate::from_pem(generated.cert.pem().as_bytes()).unwrap();
    let client = Client::builder().no_proxy().tls_certs_only([root]).build().unwrap();
    let url = node.url.replace("http://127.0.0.1", "https://localhost");
    let reply = Reply::of(client.get(format!("{url}/api/v1/query?query=vector(1)")).send().await.unwrap()).await;
    assert_eq!(reply.status, 200, "{}", reply.body);
    node.stop().await;
}

#[test]
fn an_invalid_web_config_is_rejected_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("web.yml");
    for (text, expected) in [
        ("basic_auth_users: {a: secret}", "basic_auth_users.a: expected a bcrypt hash"),
        ("bearer_tokens: {a: secret}", "bearer_tokens.a: expected the SHA-256 of the token"),
        ("access: {a: {roles: [read]}}", "there is no user and no token"),
        ("tls_server_config: {cert_file: c, key_file: k}", "tls_server_config.cert_file: "),
        ("tls_server_config: {cipher_suites: [A]}", "cipher_suites"),
        ("rate_limit: {interval: 1d}", "rate_limit.interval"),
        ("http_server_config: {headers: {'a b': c}}", "\"a b\" is invalid"),
    ] {
        std::fs::write(&file, text).unwrap();
        let message = metrolith::api::http::WebConfig::open(&file.display().to_string()).err().unwrap().to_string();
        assert!(message.contains(expected) && message.contains("web.yml"), "{message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_fail_on_a_wrong_path_and_hide_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(dir.path(), &[], &[]).await;
    std::fs::write(dir.path().join("r.yml"), "groups: [{name: g, rules: [{record: a, expr: up}]}]").unwrap();
    let url = format!("{}/wrong", node.url.replace("://", "://user:s3cret@"));
    for command in ["rules sync r.yml", "rules backfill --start -1h", "query up", "cluster status"] {
        let mut program = tokio::process::Command::new(env!("CARGO_BIN_EXE_metrolith"));
        let output = program.args(command.split(' ')).args(["--url", &url]).current_dir(&dir).output().await.unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(1) && !printed.contains("s3cret"), "{command}: {printed}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_applies_the_web_configuration_or_says_why_not() {
    let dir = tempfile::tempdir().unwrap();
    let (hash, root) = (bcrypt::hash("secret", 4).unwrap(), basic("root", "secret"));
    let users = format!("basic_auth_users: {{root: '{hash}', ada: '{hash}'}}\n");
    let (node, ada) = (start(dir.path(), &users).await, basic("ada", "secret"));
    let events = node.client.get(format!("{}/api/v1/events", node.url)).header(AUTHORIZATION, &ada);
    let events = events.timeout(Duration::from_secs(120)).send().await.unwrap();
    for (entry, status, message, ada_status) in [
        ("{", 500, "web.yml", 200),
        ("ada: {roles: [write], all_tenants: true}", 200, "Reloaded", 403),
        ("", 500, "access.ada is missing", 403),
    ] {
        let access = format!("access: {{root: {{roles: [read, admin], all_tenants: true}}, {entry}}}");
        std::fs::write(dir.path().join("web.yml"), users.clone() + &access).unwrap();
        let reply = request_as(&node, &root, "", "POST", "/-/reload").await;
        assert!(reply.status == status && reply.body.contains(message), "{reply:?}");
        assert_eq!(request_as(&node, &ada, "", "GET", "/api/v1/query?query=1").await.status, ada_status);
        let metrics = request_as(&node, &root, "", "GET", "/metrics").await.body;
        for prefix in ["metrolith_web", "prometheus"] {
            let line = format!("{prefix}_config_last_reload_successful {}", u8::from(status == 200));
            assert!(metrics.contains(&line), "{line}");
        }
    }
    assert!(events.text().await.is_ok(), "a stream ends when the file changes");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_role_push_only_sends_samples() {
    let dir = tempfile::tempdir().unwrap();
    let hash = bcrypt::hash("secret", 4).unwrap();
    let text =
        format!("basic_auth_users: {{ada: '{hash}'}}\naccess: {{ada: {{roles: [push], tenants: [anonymous]}}}}\n");
    let (node, login) = (start(dir.path(), &text).await, basic("ada", "secret"));
    for (path, status) in [
        // The 400 for the empty body shows that the request was authorised.
        ("/api/v1/write", 400),
        ("/api/v1/query", 403),
        ("/config/v1/rules/n", 403),
        ("/api/v1/backfills", 403),
        ("/api/v1/admin/flush", 403),
    ] {
        assert_eq!(request_as(&node, &login, "", "POST", path).await.status, status, "{path}");
    }
    node.stop().await;
}
