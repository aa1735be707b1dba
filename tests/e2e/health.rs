//! Findings appear alike in the API, `cluster status` and the metrics, and clear again.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::writer::{encode, send};
use crate::support::{now_ms, until};

const TIMEOUT: Duration = Duration::from_secs(180);
/// These depend on the machine that runs the tests.
const AMBIENT: [&str; 3] = ["disk_low", "disk_slow", "network_degraded"];

/// Waits until the node has exactly these kinds of finding, and returns the output of `cluster status`.
async fn expect_findings(api: &Api, kinds: &[&str]) -> String {
    let is_expected = |found: Vec<&str>| {
        let found: BTreeSet<&str> = found.into_iter().filter(|kind| !AMBIENT.contains(kind)).collect();
        println!("{found:?}");
        found == kinds.iter().copied().collect()
    };
    until(&format!("the findings {kinds:?}"), TIMEOUT, async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let status: Value = serde_json::from_str(&api.get("/api/v1/cluster").await.ok()?.1).ok()?;
        let in_api = status["data"]["findings"].as_array()?.iter().filter_map(|finding| finding["kind"].as_str());
        is_expected(in_api.collect()).then_some(())?;
        let page = api.get("/metrics").await.ok()?.1;
        let raised = page.lines().filter(|line| line.ends_with(" 1.0"));
        let in_metrics =
            raised.filter_map(|line| line.strip_prefix("metrolith_health_finding{kind=\"")?.split('"').next());
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_metrolith"));
        let text =
            String::from_utf8(command.args(["cluster", "status", "--url", &api.url]).output().unwrap().stdout).unwrap();
        let in_text = text
            .lines()
            .filter_map(|line| line.strip_prefix("WARNING ").or(line.strip_prefix("CRITICAL "))?.split(':').next());
        (is_expected(in_metrics.collect()) && is_expected(in_text.collect())).then(|| text.clone())
    })
    .await
}

async fn gauge(api: &Api, series: &str) -> Option<f64> {
    api.get("/metrics").await.ok()?.1.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_node_reports_its_bucket_files_rules_notifications_targets_and_tenants() {
    let dir = tempfile::tempdir().unwrap();
    let [config, rules, bucket, moved] =
        ["config.yml", "rules.yml", "history", "moved"].map(|name| dir.path().join(name));
    let setup = Setup::new(dir.path()).flag("shards", "1").flag("config", config.to_str().unwrap());
    let setup = setup.flag("bucket", &format!("file://{}", bucket.display()));
    let setup = setup.flag("limits-max-global-series-per-user", "1500000");
    // The node itself stands in for a target and an Alertmanager that answer with errors.
    let itself = json!([{"targets": [setup.api().url.trim_start_matches("http://")]}]);
    let job = json!({"job_name": "j", "scrape_interval": "5s", "metrics_path": "/none", "static_configs": itself});
    let alerting = json!({"alertmanagers": [{"path_prefix": "/none", "static_configs": itself}]});
    std::fs::write(&config, json!({"rule_files": [rules], "scrape_configs": [job], "alerting": alerting}).to_string())
        .unwrap();
    let ambiguous = r#"vector(1) + on () (vector(1) or label_replace(vector(1), "a", "b", "", ""))"#;
    let group = json!({"name": "g", "interval": "5s", "rules": [{"alert": "A", "expr": "vector(1)"}, {"record": "r", "expr": ambiguous}]});
    std::fs::write(&rules, json!({"groups": [group]}).to_string()).unwrap();
    let node = setup.start().await;
    let rows: Vec<_> =
        ["a", "b"].iter().map(|name| (vec![("__name__", name.to_string())], vec![(now_ms(), 1.0)])).collect();
    assert_eq!(send(&node.api, encode(&rows)).await.unwrap().0, 204);
    std::fs::rename(&bucket, &moved).unwrap();
    std::fs::write(&config, "no_such_setting: [").unwrap();
    let reload = async || node.api.post("/-/reload", &[], Vec::new()).await.unwrap().0;
    assert_ne!(reload().await, 200);
    for name in ["active_series", "samples_per_second", "requests_per_second"] {
        let series = format!("metrolith_tenant_{name}{{tenant=\"anonymous\"}}");
        until(&series, TIMEOUT, async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            gauge(&node.api, &series).await.filter(|value| *value > 0.0)
        })
        .await;
    }
    let limit = r#"metrolith_tenant_limit{tenant="anonymous",limit="max_global_series_per_user"}"#;
    assert_eq!(gauge(&node.api, limit).await, Some(1.5e6));

    let kinds =
        ["bucket_unavailable", "configuration_rejected", "rules_failing", "notifications_failing", "targets_down"];
    let text = expect_findings(&node.api, &kinds).await;
    assert!(
        text.starts_with("CRITICAL") && text.contains("is the directory mounted?") && text.contains("1 of 1 in job j"),
        "{text}"
    );
    let own = r#"metrolith_health_own_finding{kind="bucket_unavailable"}"#;
    assert_eq!(gauge(&node.api, own).await, Some(1.0));

    std::fs::rename(&moved, &bucket).unwrap();
    std::fs::write(&rules, "groups: []").unwrap();
    std::fs::write(&config, json!({"rule_files": [rules]}).to_string()).unwrap();
    assert_eq!(reload().await, 200);
    expect_findings(&node.api, &[]).await;
    assert_eq!(gauge(&node.api, own).await, Some(0.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn all_nodes_share_a_verdict_and_one_without_a_majority_reaches_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, &[("shards", "1")]).await;
    cluster.wait_until_converged().await;
    cluster.stop(2).await;
    cluster.set(2, "limits-ingestion-rate", "5");
    cluster.restart(2).await;
    let apis = cluster.apis();
    for api in &apis {
        let text = expect_findings(api, &["settings_differ"]).await;
        assert!(text.contains("limits.ingestion_rate"), "{text}");
    }
    cluster.kill9(0);
    cluster.kill9(2);
    expect_findings(&apis[1], &["majority_lost", "node_unreachable"]).await;
    assert_eq!(gauge(&apis[1], r#"metrolith_cluster_nodes{state="unreachable"}"#).await, Some(2.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_is_reported_until_it_is_renewed() {
    let (dir, key) = (tempfile::tempdir().unwrap(), rcgen::KeyPair::generate().unwrap());
    let [soon, late] = [2, 200].map(|days: u64| {
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.not_after =
            rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now_ms() as u64 / 1000 + days * 86_400);
        params.self_signed(&key).unwrap().pem()
    });
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write("key.pem", &key.serialize_pem());
    write("cert.pem", &soon);
    write("web.yml", "tls_server_config: {cert_file: cert.pem, key_file: key.pem}");
    let setup = Setup::new(dir.path())
        .flag("shards", "1")
        .flag("web-config-file", dir.path().join("web.yml").to_str().unwrap());
    let (_node, url) = (setup.run(), setup.api().url.replace("http:", "https:") + "/api/v1/cluster");
    let root = reqwest::Certificate::from_pem(soon.as_bytes()).unwrap();
    let client = reqwest::Client::builder().no_proxy().tls_certs_only([root]).build().unwrap();
    let is_reported = async || {
        let response = client.get(&url).send().await.ok()?.error_for_status().ok()?;
        Some(response.text().await.ok()?.contains("certificate_expiring"))
    };
    until("the finding", TIMEOUT, async || is_reported().await.filter(|is| *is)).await;
    write("cert.pem", &late);
    until("the finding to clear", TIMEOUT, async || is_reported().await.filter(|is| !*is)).await;
}
