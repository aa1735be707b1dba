//! A metric explodes on three nodes, and a service account of a real API server reads its namespace.

use std::ops::Range;
use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};

use crate::discovery::{kubernetes, send};
use crate::support::cluster::Cluster;
use crate::support::http::Api;
use crate::support::node::Setup;
use crate::support::until;

const PATIENCE: Duration = Duration::from_secs(180);

async fn push(api: &Api, series: &str, values: Range<usize>) -> (u16, String) {
    let lines: String = values.map(|n| format!("{series}={n} v=1\n")).collect();
    until("a write", PATIENCE, || async {
        api.post("/write", &[], lines.clone().into()).await.ok().filter(|reply| reply.0 != 503)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn an_explosion_during_a_rollout_hits_only_itself() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, &[("limits-max-global-series-per-user", "20000")]).await;
    let (apis, mut refusal) = (cluster.apis(), String::new());
    for round in 0..25 {
        // One of them is the coordinator.
        if (8..11).contains(&round) {
            cluster.kill9(round % 3);
            push(&apis[(round + 1) % 3], "requests,job=shop,path", 0..10_000).await;
            cluster.restart(round % 3).await;
        }
        if round == 12 {
            (0..3).for_each(|node| cluster.kill9(node));
            cluster.restart_all(&[0, 1, 2]).await;
        }
        if round >= 5 {
            refusal = push(&apis[round % 3], "requests,job=shop,path", round * 10_000..(round + 1) * 10_000).await.1;
        }
        // A query waits for the node's replicas, from which it tells what explodes.
        for api in &apis {
            until("a query", PATIENCE, || async {
                api.get("/api/v1/query?query=up").await.ok().filter(|reply| reply.0 == 200)
            })
            .await;
        }
        for metric in ["cpu", "memory", "ready"] {
            let reply = push(&apis[(round + 1) % 3], &format!("{metric},pod"), 0..500 + round * 40).await;
            assert_eq!(reply.0, 204, "round {round}: {}", reply.1);
        }
    }
    let names_all = |text: &str| ["requests_v", "label path", "job shop"].iter().all(|part| text.contains(part));
    assert!(names_all(&refusal), "{refusal}");
    until("the finding", PATIENCE, || async { names_all(&apis[0].get("/api/v1/cluster").await.ok()?.1).then_some(()) })
        .await;
}

#[tokio::test]
async fn a_service_account_reads_its_namespace() {
    let Some(cluster) = kubernetes::Cluster::start().await else { return };
    let accounts = "/api/v1/namespaces/shop/serviceaccounts";
    for (path, name) in [("/api/v1/namespaces", "shop"), (accounts, "app")] {
        send(cluster.request(Method::POST, path).json(&json!({"metadata": {"name": name}}))).await;
    }
    let token = async |audience: &str| {
        let request = cluster
            .request(Method::POST, &format!("{accounts}/app/token"))
            .json(&json!({"spec": {"audiences": [audience]}}));
        request.send().await.unwrap().json::<Value>().await.unwrap()["status"]["token"].as_str().unwrap().to_owned()
    };
    let (own, other, file) = (token("store").await, token("other").await, cluster.dir.path().join("web.yml"));
    let web = json!({"jwt_issuers": [{
        "issuer": cluster.url, "audiences": ["store", "loader"], "algorithms": ["ES256", "ES384"],
        "http_config": {"tls_config": {"ca_file": "cert"}, "bearer_token": "admin-token"},
        "access": [{
            "claims": {"aud": "store"}, "roles": ["read", "push"], "tenants": ["apps"],
            "label_claims": {"namespace": "/kubernetes.io/namespace"},
        }, {"claims": {"aud": "loader"}, "roles": ["push"], "tenants": ["apps"]}],
    }]});
    let loader = token("loader").await;
    std::fs::write(&file, web.to_string()).unwrap();
    let node = Setup::new(cluster.dir.path()).flag("web-config-file", file.to_str().unwrap()).start().await;
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let write = |token: &str| {
        let body = "m,namespace=shop v=1\nm,namespace=bank v=1";
        client.post(format!("{}/write", node.api.url)).bearer_auth(token).body(body).send()
    };
    assert_eq!(write(&own).await.unwrap().status(), 400);
    assert_eq!(write(&loader).await.unwrap().status(), 204);
    let read =
        |token: &str| client.get(format!("{}/api/v1/label/namespace/values", node.api.url)).bearer_auth(token).send();
    assert_eq!(read(&own).await.unwrap().json::<Value>().await.unwrap()["data"], json!(["shop"]));
    assert_eq!(read(&other).await.unwrap().status(), 401);
}
