//! The log tells who was refused, and who changed what.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use crate::support::node::Setup;
use crate::support::until;

const SILENCE: &str = r#"{"matchers": [{"name": "a", "value": "b", "isRegex": false}], "createdBy": "somebody",
    "comment": "c", "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2200-01-01T00:00:00Z"}"#;
const RECEIVERS: &str = "alertmanager_config: '{route: {receiver: s3cret}, receivers: [{name: s3cret}]}'";

/// Method, path, body, and the kind and details in the log.
const CHANGES: [[&str; 5]; 9] = [
    ["POST", "/api/v1/import/prometheus", "x 1\n", "import", ""],
    ["POST", "/config/v1/rules/n", "{name: g, rules: [{record: r, expr: x}]}", "rules", "group=g"],
    ["DELETE", "/api/prom/rules/n/g", "", "rules", ""],
    ["PUT", "/api/v1/admin/tenants/a/limits", r#"{"request_rate": 500}"#, "limits", "request_rate=500"],
    ["POST", "/api/v1/alerts", RECEIVERS, "receivers", ""],
    ["POST", "/mimir/alertmanager/api/v2/silences", SILENCE, "silences", "silence="],
    ["POST", "/api/v1/admin/tsdb/%64elete_series?match[]=x", "", "delete", "match[]=x"],
    ["DELETE", "/metrics/job/j", "", "delete", ""],
    ["POST", "/api/v1/admin/cluster/activate?node=1", "", "cluster", "node=1"],
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_and_changes_are_logged_with_their_caller_and_without_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let (file, hash) = (dir.path().join("web.yml"), bcrypt::hash("s3cret", 4).unwrap());
    let access = json!({"ada": {"roles": ["read", "write", "admin"], "all_tenants": true}, "bob": {"roles": ["read", "write"], "tenants": ["b"]}});
    let web = json!({"basic_auth_users": {"ada": hash, "bob": hash}, "access": access});
    std::fs::write(&file, web.to_string()).unwrap();
    let setup = Setup::new(dir.path()).flag("shards", "1").flag("web-config-file", file.to_str().unwrap());
    let node =
        setup.flag("alertmanager-enabled", "true").flag("log-format", "json").flag("log-level", "warn").start().await;
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let send = async |login: &str, method: &str, path: &str, body: &'static str| {
        let request = client.request(method.parse().unwrap(), format!("{}{path}", node.api.url)).body(body);
        let request = request.header("Authorization", format!("Token {login}")).header("X-Scope-OrgID", "a");
        request.header("Content-Type", "application/json").send().await.unwrap()
    };
    let lines = |message: &str| -> Vec<Value> {
        let log = node.program.log();
        log.lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .filter(|l: &Value| l["message"] == message)
            .collect()
    };

    for login in ["s3cret:ada", "ada:s3cret2", "bob:s3cret"].repeat(3) {
        send(login, "POST", "/api/v1/import?p=s3cret", "").await;
    }
    let refused: Value =
        lines("refused a request").iter().map(|l| json!([l["code"], l["caller"], l["client"]])).collect();
    assert_eq!(refused, json!([["401", null, "127.0.0.1"], ["401", "ada", "127.0.0.1"], ["403", "bob", "127.0.0.1"]]));
    let metrics = send("ada:s3cret", "GET", "/metrics", "").await.text().await.unwrap();
    for (code, count) in [(401, 6), (403, 3)] {
        assert!(metrics.contains(&format!("metrolith_http_requests_refused_total{{code=\"{code}\"}} {count}\n")));
    }
    for path in ["/api/v1/query?query=1", "/write", "/metrics/job/import", "/alertmanager/api/v2/alerts"] {
        send("ada:s3cret", "POST", path, "").await;
    }
    let changes: Value = lines("change").iter().map(|l| json!([l["status"], l["caller"], l["outcome"]])).collect();
    let round = [json!([401, null, "refused"]), json!([401, null, "refused"]), json!([403, "bob", "refused"])];
    assert_eq!(changes, round.iter().cycle().take(9).cloned().collect::<Value>());

    for [method, path, body, kind, details] in CHANGES {
        // Bob was refused before within this minute.
        for (login, status) in [("bob:s3cret", 403), ("nobody", 401)] {
            let before = lines("change").len();
            assert_eq!(send(login, method, path, body).await.status(), status, "{path}");
            let added = lines("change").split_off(before);
            let added: Value = added.iter().map(|l| json!([l["kind"], l["status"], l["outcome"]])).collect();
            assert_eq!(added, json!([[kind, status, "refused"]]), "{path}");
        }
        let answered = async || (send("ada:s3cret", method, path, body).await.status() != 503).then_some(());
        until("the alerting group", Duration::from_secs(60), answered).await;
        let line = lines("change").pop().unwrap();
        let expected = json!([kind, method, "ada", (kind != "cluster").then_some("a"), "done"]);
        assert_eq!(json!(["kind", "method", "caller", "tenant", "outcome"].map(|key| &line[key])), expected, "{line}");
        assert!(line["details"].as_str().unwrap_or_default().starts_with(details), "{line}");
    }

    // `100 Continue` shows that the handler runs. The client then hangs up.
    let mut socket = tokio::net::TcpStream::connect(node.api.url.trim_start_matches("http://")).await.unwrap();
    let head = "POST /config/v1/rules/cut HTTP/1.1\r\nHost: h\r\nAuthorization: Token ada:s3cret\r\n\
                Expect: 100-continue\r\nContent-Length: 9\r\n\r\n";
    socket.write_all(head.as_bytes()).await.unwrap();
    socket.peek(&mut [0]).await.unwrap();
    drop(socket);
    let cut = async || lines("change").pop().filter(|line| line["path"] == "/config/v1/rules/cut");
    assert_ne!(until("the line of the cut request", Duration::from_secs(60), cut).await["outcome"], "done");
    assert!(!node.program.log().contains("s3cret"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_is_logged_while_the_admin_api_is_off() {
    let dir = tempfile::tempdir().unwrap();
    let node = Setup::new(dir.path()).flag("shards", "1").flag("enable-admin-api", "false").start().await;
    for path in ["/api/v1/admin/tsdb/delete_series", "/compactor/delete_tenant"] {
        assert_eq!(node.api.post(path, &[], Vec::new()).await.unwrap().0, 500);
        assert!(node.program.log().lines().any(|line| line.contains(path) && line.contains("refused")), "{path}");
    }
}
