//! Clusters with logins: who may join, how they get a secret while running, and what they remember of their files.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::http::Api;
use crate::support::node::{Node, Setup};
use crate::support::writer::Ledger;
use crate::support::{now_ms, until};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Writes a web configuration in which `root` may do everything, and `team` has `entry`.
fn write_web_file(dir: &Path, entry: &Value) {
    let hash = bcrypt::hash("secret", 4).unwrap();
    let access = json!({"root": {"roles": ["read", "write", "admin"], "all_tenants": true}, "team": entry});
    let web = json!({"basic_auth_users": {"root": hash, "team": hash}, "access": access});
    std::fs::write(dir.join("web.yml"), web.to_string()).unwrap();
}

fn setup(dir: &Path, name: &str) -> Setup {
    std::fs::create_dir_all(dir.join(name)).unwrap();
    let bucket = format!("file://{}", dir.join("bucket").display());
    Setup::new(&dir.join(name)).flag("node-name", name).flag("bucket", &bucket).flag("shards", "2")
}

fn with_logins(setup: &Setup, dir: &Path) -> Setup {
    setup.clone().flag("web-config-file", dir.join("web.yml").to_str().unwrap())
}

fn with_secret(setup: &Setup, dir: &Path) -> Setup {
    let file = dir.join("cluster.secret");
    if !file.exists() {
        std::fs::write(&file, "0123456789abcdef".repeat(2)).unwrap();
    }
    setup.clone().env("METROLITH_CLUSTER_SECRET_FILE", file.to_str().unwrap())
}

fn as_user(user: &str, node: &Node) -> Api {
    Api::new(&node.api.url.replace("://", &format!("://{user}:secret@")))
}

async fn data(api: &Api, path: &str) -> Value {
    let (_, body) = api.get(path).await.unwrap();
    serde_json::from_str::<Value>(&body).unwrap_or_else(|e| panic!("{e}: {body}"))["data"].take()
}

async fn until_logged(node: &Node, text: &str) {
    until(text, TIMEOUT, || async { node.program.log().contains(text).then_some(()) }).await;
}

/// Starts a node without credentials, and waits until it says why it cannot join.
async fn assert_refuses_a_stranger(member: &Setup, dir: &Path) {
    let home = tempfile::tempdir_in(dir).unwrap();
    let stranger = Setup::new(home.path()).flag("roles", "query").flag("join", &member.grpc()).run();
    let is_refused = || async { stranger.log().contains("cluster_secret_file").then_some(()) };
    until("the stranger to be refused", TIMEOUT, is_refused).await;
    assert!(!stranger.log().contains("joined a cluster"), "{}", stranger.tail());
}

/// Restarts the last node with a secret of its own, and then with the right one.
async fn assert_reports_another_secret(nodes: &mut Vec<Node>, setup: &Setup, dir: &Path) {
    let file = dir.join("other.secret");
    std::fs::write(&file, "x".repeat(32)).unwrap();
    nodes.pop().unwrap().stop().await;
    nodes.push(setup.clone().env("METROLITH_CLUSTER_SECRET_FILE", file.to_str().unwrap()).start().await);
    let differs =
        async || data(&as_user("root", &nodes[0]), "/api/v1/cluster").await.to_string().contains("differs from");
    until("the secrets to differ", TIMEOUT, || async { differs().await.then_some(()) }).await;
    std::fs::copy(dir.join("cluster.secret"), file).unwrap();
    until("the secrets to agree", TIMEOUT, || async { (!differs().await).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_with_logins_admits_only_nodes_with_its_secret_and_its_restrictions() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    write_web_file(dir, &json!({"roles": ["read"], "tenants": ["a"], "selectors": ["up"]}));
    let first = with_logins(&setup(dir, "first"), dir);
    let node = first.start().await;
    assert_eq!(data(&as_user("root", &node), "/api/v1/cluster").await["nodeAuthentication"], "closed");
    assert_refuses_a_stranger(&first, dir).await;
    let second = with_logins(&setup(dir, "second"), dir).flag("roles", "query").flag("join", &first.grpc());
    assert!(second.start_expecting_failure().await.contains("openssl rand -hex 32"));
    node.stop().await;

    let node = with_secret(&first, dir).start().await;
    assert_refuses_a_stranger(&first, dir).await;
    let open = with_secret(&setup(dir, "open"), dir).flag("roles", "query").flag("join", &first.grpc());
    assert!(open.start_expecting_failure().await.contains("give the new node the same web_config_file"));
    // The second node never sees the selectors.
    write_web_file(dir, &json!({"roles": ["read"], "tenants": ["a"]}));
    let querier = with_secret(&second, dir).start().await;
    let session = data(&as_user("team", &querier), "/api/v1/status/session").await;
    assert_eq!(session["selectors"], json!(["{__name__=\"up\"}"]));
    querier.stop().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-long"]
async fn a_running_cluster_gets_logins_and_a_secret_without_failing_a_write() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    std::fs::write(dir.join("web.yml"), "http_server_config: {http2: true}").unwrap();
    let mut setups = vec![with_logins(&setup(dir, "n0"), dir)];
    let mut nodes = vec![setups[0].start().await];
    for name in ["n1", "n2"] {
        setups.push(with_logins(&setup(dir, name), dir).flag("join", &setups[0].grpc()));
        nodes.push(setups[setups.len() - 1].start().await);
    }
    let status = async |node: &Node| data(&as_user("root", node), "/api/v1/cluster?members=all").await;
    until("three copies", TIMEOUT, || async { (status(&nodes[0]).await["settled"] == true).then_some(()) }).await;
    write_web_file(dir, &json!({"roles": []}));
    let is_reported = || async { status(&nodes[0]).await.to_string().contains("nodes_unauthenticated").then_some(()) };
    until("the finding", TIMEOUT, is_reported).await;
    assert_refuses_a_stranger(&setups[0], dir).await;

    let (mut ledger, base) = (Ledger::default(), now_ms() - 60_000);
    for (step, setup) in (0..).zip(&setups) {
        nodes.remove(0).stop().await;
        assert!(setup.start_expecting_failure().await.contains("setting cluster_secret_file"));
        assert!(ledger.write(&as_user("root", &nodes[0]), "m", 0..50, base + step * 10).await);
        nodes.push(with_secret(setup, dir).start().await);
        if step == 1 {
            assert_reports_another_secret(&mut nodes, setup, dir).await;
        }
        for (n, node) in (1..).zip(&nodes) {
            assert!(ledger.write(&as_user("root", node), "m", 0..50, base + step * 10 + n).await);
        }
    }
    for (setup, node) in setups.iter().zip(&nodes) {
        until_logged(node, "now refuses nodes that do not authenticate").await;
        assert_refuses_a_stranger(setup, dir).await;
        ledger.check(&as_user("root", node), "m", base, base + 30).await.unwrap();
    }

    // A recovery has no secret, and must notice the running members all the same.
    nodes[0].program.kill9();
    let mut recover = std::process::Command::new(env!("CARGO_BIN_EXE_metrolith"));
    recover.args(["cluster", "recover", "--data-dir"]).arg(setups[0].dir.join("data"));
    assert!(String::from_utf8_lossy(&recover.output().unwrap().stderr).contains("other members are running: n1, n2"));
    nodes[1..].iter_mut().for_each(|node| node.program.kill9());
    assert!(recover.status().unwrap().success());

    // Without a majority, a node cannot learn anew that all members authenticate.
    let _alone = with_secret(&setups[0], dir).run();
    assert_refuses_a_stranger(&setups[0], dir).await;
}
