//! The program in the place of Prometheus, and in a container.

use std::process::Command;
use std::time::Duration;

use serde_json::json;

use crate::support::free_port;
use crate::support::node::Setup;
use crate::support::program::Program;

const BINARY: &str = env!("CARGO_BIN_EXE_metrolith");

#[tokio::test]
async fn the_flags_of_prometheus_run_a_node_whose_health_check_needs_no_login() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    std::fs::write(dir.path().join("prometheus.yml"), "global: {scrape_interval: 15s}").unwrap();
    std::fs::write(dir.path().join("web.yml"), json!({"bearer_tokens": {"admin": "ab".repeat(32)}}).to_string())
        .unwrap();
    let ready = |urls: String| Command::new(BINARY).args(["ready", "--url", &urls]).output().unwrap().status.code();
    assert_eq!(ready(format!(":{port}")), Some(1));

    let flags = format!(
        "--config.file=prometheus.yml --web.config.file=web.yml --storage.tsdb.path=tsdb --web.enable-lifecycle \
         --web.listen-address=127.0.0.1:{port} --web.console.templates=consoles"
    );
    let mut command = Command::new(BINARY);
    command.args(flags.split(' ')).current_dir(dir.path());
    command.env("METROLITH_DEFAULT_GRPC", format!("127.0.0.1:{}", free_port()));
    let mut node = Program::start("metrolith", dir.path(), command);
    node.ready(&format!("http://127.0.0.1:{port}/-/ready"), Duration::from_secs(120)).await;
    assert_eq!(ready(format!(":{},:{port}", free_port())), Some(0));
    assert!(dir.path().join("tsdb/node.json").exists() && !dir.path().join("data").exists());
    assert!(node.log().contains("--web.console.templates has no effect"), "{}", node.tail());
}

#[tokio::test]
async fn only_a_querier_starts_without_the_files_of_its_alertmanagers() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let alertmanager = json!({"scheme": "https", "tls_config": {"ca_file": "absent.crt"}});
    let file = dirs[0].path().join("metrolith.yaml");
    std::fs::write(&file, json!({"alerting": {"alertmanagers": [alertmanager]}}).to_string()).unwrap();
    let [first, querier, ruler] = dirs.each_ref().map(|dir| Setup::new(dir.path()));
    let _first = first.start().await;
    let querier = querier.flag("config", file.to_str().unwrap()).flag("roles", "query").flag("node-name", "querier");
    querier.flag("join", &first.grpc()).start().await;
    let mut ruler = ruler.flag("config", file.to_str().unwrap()).run();
    assert!(!ruler.wait_for_exit(Duration::from_secs(120)).await.success());
    assert!(ruler.log().contains("absent.crt"), "{}", ruler.tail());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_health_check_takes_no_prometheus_for_a_node() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let prometheus = axum::Router::new().fallback(|| async { "Prometheus Server is Ready.\n" });
    tokio::spawn(async move { axum::serve(listener, prometheus).await });
    let output = Command::new(BINARY).args(["ready", "--url", &url]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("is not a Metrolith node"), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
}
