//! The built-in Alertmanager, with the real `amtool` and a real Prometheus.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::support::node::Setup;
use crate::support::{prometheus, tool, until};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Starts a webhook, and returns its URL and the bodies that it receives.
async fn webhook() -> (String, Arc<Mutex<String>>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, received) = (format!("http://{}/", listener.local_addr().unwrap()), Arc::<Mutex<String>>::default());
    let bodies = Arc::clone(&received);
    let router = axum::Router::new().fallback(move |body: String| async move { bodies.lock().push_str(&body) });
    tokio::spawn(async move { axum::serve(listener, router).await });
    (url, received)
}

fn write(dir: &Path, name: &str, content: &Value) -> String {
    std::fs::write(dir.join(name), content.to_string()).unwrap();
    dir.join(name).display().to_string()
}

fn rule_file(dir: &Path, alert: &str) -> String {
    let group = json!({"name": "g", "interval": "1s", "rules": [{"alert": alert, "expr": "vector(1)"}]});
    write(dir, alert, &json!({"groups": [group]}))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_prometheus_and_amtool_reach_a_webhook_and_a_silence_survives_a_crash() {
    let Some(amtool) = tool("amtool") else { return };
    let (temporary, (url, received)) = (tempfile::tempdir().unwrap(), webhook().await);
    let dir = temporary.path();
    let config = json!({
        "route": {"receiver": "pager", "group_wait": "0s", "group_by": ["alertname"]},
        "receivers": [{"name": "pager", "webhook_configs": [{"url": url}]}],
    });
    let setup = Setup::new(dir).flag("shards", "1").flag("rule-files", &rule_file(dir, "FromRule"));
    let setup = setup.flag("alertmanager-config-file", &write(dir, "alertmanager.yml", &config));
    let mut node = setup.start().await;
    let target = json!({"path_prefix": "/alertmanager", "static_configs": [{"targets": [node.api.url.strip_prefix("http://")]}]});
    let config = json!({"alerting": {"alertmanagers": [target]}, "rule_files": [rule_file(dir, "FromPrometheus")]});
    let flags = ["--rules.alert.resend-delay=1s"];
    let Some(_prometheus) = prometheus::start_with(dir, &config.to_string(), &flags).await else { return };

    let expect =
        async |alert: &str| until(alert, TIMEOUT, async || received.lock().contains(alert).then_some(())).await;
    let run = |arguments: &str| {
        let url = format!("--alertmanager.url={}/alertmanager", setup.api().url);
        let output = Command::new(&amtool).arg(url).args(arguments.split(' ')).current_dir(dir).output().unwrap();
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    expect("FromRule").await;
    let id = run("silence add --author=ada --comment=disks Muted");

    node.program.kill9();
    let node = setup.start().await;
    assert_eq!(run("silence query --quiet"), id);
    run("alert add Muted");
    run("alert add FromAmtool");
    expect("FromAmtool").await;
    expect("FromPrometheus").await;
    assert!(run("alert query --silenced").contains("Muted") && !received.lock().contains("Muted"));

    // As if it came from another Alertmanager.
    let exported = run("silence query --output=json").replace(&id, "11111111-1111-4111-8111-111111111111");
    std::fs::write(dir.join("silences.json"), exported).unwrap();
    run(&format!("silence expire {id}"));
    let imported = run("silence import silences.json");
    assert!(!imported.is_empty() && imported != id);
    assert_eq!(run("silence query --quiet"), imported);

    // It has no webhook, because amtool before 0.26 cannot read a status that hides a webhook's URL.
    let config =
        "{route: {receiver: a, routes: [{matchers: [team=b], receiver: b}]}, receivers: [{name: a}, {name: b}]}";
    let upload = json!({"alertmanager_config": config}).to_string();
    assert_eq!(node.api.post("/api/v1/alerts", &[], upload.into_bytes()).await.unwrap().0, 201);
    assert_eq!(run("config routes test team=b"), "b");
    node.stop().await;
}
