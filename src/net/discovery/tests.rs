//! Sources against files and scripted servers. `tests/e2e/discovery` has the real Kubernetes and Consul.

mod machines;

use std::fs;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use proptest::prelude::*;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};

use super::*;
use metrolith_config::alerting::Alertmanagers;
use metrolith_env::work::spawn;
use metrolith_model::Labels;

fn config(yaml: &str) -> SourceConfig {
    metrolith_config::syntax::parse::<Alertmanagers>(yaml).unwrap().sources().remove(0)
}

/// The values of a label in all targets.
fn values(state: &SourceState, label: &str) -> String {
    let targets = state.groups.values().flat_map(TargetGroup::targets);
    targets.map(|target| target.get(label).to_owned()).collect::<Vec<_>>().join(" ")
}

async fn next(source: &mut Source) -> Arc<SourceState> {
    tokio::time::timeout(Duration::from_secs(60), source.changed()).await.unwrap();
    source.state()
}

/// A server whose requests the test answers one by one.
struct Server {
    url: String,
    requests: mpsc::UnboundedReceiver<(String, oneshot::Sender<Response>)>,
}

impl Server {
    async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (url, (sender, requests)) =
            (format!("http://{}", listener.local_addr().unwrap()), mpsc::unbounded_channel());
        let router = axum::Router::new().fallback(move |request: Request| {
            let (respond, response) = oneshot::channel::<Response>();
            sender.send((format!("{} {:?}", request.uri(), request.headers()), respond)).ok();
            response.map(Result::unwrap_or_default)
        });
        // As for an account with rights in some namespaces only.
        let router = router.route("/api/v1/nodes", axum::routing::get(async || axum::http::StatusCode::FORBIDDEN));
        spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { url, requests }
    }

    /// Answers the next request, whose URL or headers must contain `expected`. The body arrives in small pieces.
    async fn answer(&mut self, expected: &str, status: u16, lines: &[Value]) {
        let (request, respond) =
            tokio::time::timeout(Duration::from_secs(60), self.requests.recv()).await.unwrap().unwrap();
        assert!(request.contains(expected), "{request} lacks {expected}");
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        let pieces: Vec<_> = text.as_bytes().chunks(50).map(|piece| Ok::<_, !>(piece.to_vec())).collect();
        let head =
            Response::builder().status(status).header("content-type", "application/json").header("x-consul-index", 7);
        respond.send(head.body(Body::from_stream(futures::stream::iter(pieces))).unwrap()).ok();
    }
}

#[tokio::test]
async fn targets_have_the_labels_of_their_source() {
    let discovery = Discovery::default();
    let list = discovery.subscribe(&config("static_configs: [{targets: ['a:1'], labels: {zone: z}}]")).state();
    assert_eq!([ADDRESS_LABEL, "zone"].map(|label| values(&list, label)), ["a:1", "z"]);
    // An address resolves to itself, without a name server.
    let dns = next(&mut discovery.subscribe(&config("dns_sd_configs: [{names: [127.0.0.1], type: A, port: 2}]"))).await;
    assert_eq!([ADDRESS_LABEL, "__meta_dns_name"].map(|label| values(&dns, label)), ["127.0.0.1:2", "127.0.0.1"]);
    assert!(list.is_complete && dns.is_complete);
}

#[test]
fn invalid_sources_are_named_without_their_secrets() {
    for (kind, settings, expected) in [
        ("file", "files: [a.txt]", "must end with .json"),
        ("file", "files: ['*/a.json']", "only in its last element"),
        ("http", "url: 'u:hunter2@a'", "url: expected a URL"),
        ("dns", "names: [a], type: MX", "a port is required"),
        ("kubernetes", "", "role is required"),
        ("kubernetes", "role: pod, bearer_token: hunter2", "need api_server"),
        ("kubernetes", "role: pod, api_server: a, kubeconfig_file: b", "at most one"),
        ("kubernetes", "role: pod, api_server: a, namespaces: {own_namespace: true}", "only inside"),
        ("kubernetes", "role: node, selectors: [{role: pod}]", "takes none for pod"),
        ("kubernetes", "role: pod, selectors: [{role: pod}, {role: pod}]", "two for pod"),
        ("consul", "token: hunter2, authorization: {}", "at most one"),
        ("consul", "server: ''", "server: expected"),
        ("docker", "", "host: expected unix://"),
        ("docker", "host: 'ssh://u:hunter2@a'", "host: expected"),
        ("ec2", "secret_key: hunter2", "must be set together"),
        ("ec2", "region: a.example.com/", "region: expected"),
        ("ec2", "external_id: hunter2", "needs role_arn"),
        ("ec2", "filters: [{name: a}]", "has no values"),
    ] {
        let config = config(&format!("{kind}_sd_configs: [{{{settings}}}]"));
        let error = config.validate().unwrap_err();
        assert!(error.starts_with(kind) && error.contains(expected), "{error}");
        assert!(!format!("{error} {config:?} {}", config.upstream()).contains("hunter2"));
    }
}

#[test]
fn a_list_that_does_not_fit_keeps_the_last_targets_until_there_is_room() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.json");
    let mut files = file::Files::new(std::slice::from_ref(&path));
    files.memory = metrolith_env::memory::testing::with_room(400, metrolith_env::memory::Need::Routine);
    fs::write(&path, r#"[{"targets": ["a:1"]}]"#).unwrap();
    assert_eq!(files.poll().unwrap().error, None);
    fs::write(&path, r#"[{"targets": ["b:1", "c:1"]}]"#).unwrap();
    let state = files.poll().unwrap();
    assert_eq!(values(&state, ADDRESS_LABEL), "a:1");
    assert!(state.error.unwrap().contains("memory_limit_bytes"));
    files.memory = metrolith_env::memory::Memory::default();
    assert_eq!(values(&files.poll().unwrap(), ADDRESS_LABEL), "b:1 c:1");
}

#[test]
fn a_broken_file_keeps_its_targets_and_a_deleted_one_loses_them() {
    let dir = tempfile::tempdir().unwrap();
    let [json, yaml, pattern] = ["a.json", "b.yml", "*.json"].map(|name| dir.path().join(name));
    let mut files = file::Files::new(&[pattern, yaml.clone()]);
    fs::write(&json, "\u{feff}[{\"targets\": [\"a:1\"], \"labels\": null}]").unwrap();
    fs::write(&yaml, "- target: [b:1]").unwrap();
    let state = files.poll().unwrap();
    assert_eq!(values(&state, "__meta_filepath"), json.to_str().unwrap());
    assert!(!state.is_complete && state.error.unwrap().contains("b.yml: line 1: unknown"));
    assert_eq!(files.poll(), None);

    fs::write(&json, "[{").unwrap();
    fs::write(&yaml, "- targets: [b:1]\n  labels: {rack: 007, on: yes, empty: }\n- targets:\n").unwrap();
    let state = files.poll().unwrap();
    assert_eq!([ADDRESS_LABEL, "rack", "on"].map(|label| values(&state, label)), ["a:1 b:1", " 007", " yes"]);
    assert!(state.is_complete && state.error.unwrap().contains("line 1"));

    fs::remove_file(&json).unwrap();
    fs::write(&yaml, "# none yet\n").unwrap();
    assert_eq!(files.poll(), Some(SourceState { is_complete: true, files: 1, ..SourceState::default() }));
}

#[tokio::test]
async fn a_failing_source_keeps_its_targets_and_is_counted() {
    let (mut server, mut registry) = (Server::start().await, Registry::default());
    let discovery = Discovery::register(&mut registry);
    let failing = |count: u8| {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text.contains(&format!("discovery_failing_sources{{mechanism=\"http\"}} {count}"))
    };
    let url = server.url.replace("//", "//user:hunter2@");
    let config = config(&format!("http_sd_configs: [{{url: '{url}/sd', refresh_interval: 1h}}]"));
    let mut source = discovery.subscribe(&config);
    let skip_interval = async || {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(3600)).await;
        tokio::time::resume();
    };
    server.answer("refresh-interval-seconds\": \"3600", 200, &[json!([{"targets": ["a:1"]}])]).await;
    assert_eq!(values(&*next(&mut source).await, "__meta_url"), format!("{}/sd", server.url));
    for (status, body, expected) in [(500, json!([]), "answered 500"), (200, json!({}), "expected a sequence")] {
        skip_interval().await;
        server.answer("/sd", status, &[body]).await;
        let state = next(&mut source).await;
        assert!(failing(1) && state.is_complete && state.error.as_ref().unwrap().contains(expected), "{state:?}");
        assert_eq!(values(&discovery.subscribe(&config).state(), ADDRESS_LABEL), "a:1");
    }
    skip_interval().await;
    server.answer("/sd", 200, &[json!([])]).await;
    assert!(next(&mut source).await.groups.is_empty() && failing(0));
    drop(source);
    assert!(!discovery.subscribe(&config).state().is_complete, "the task outlived its subscribers");
}

#[tokio::test]
async fn a_shared_watch_pages_resumes_and_lists_again() {
    let (mut server, discovery) = (Server::start().await, Discovery::default());
    let [mut source, other] = ["", "attach_metadata: {job: true}"].map(|more| {
        discovery.subscribe(&config(&format!(
            "kubernetes_sd_configs: [{{role: pod, api_server: '{}', {more}}}]",
            server.url
        )))
    });
    let pod = |name: &str| {
        let metadata = json!({"name": name, "resourceVersion": "2"});
        json!({"metadata": metadata, "spec": {"containers": [{}]}, "status": {"podIP": "127.0.0.1"}})
    };
    let page = |name, next| [json!({"metadata": {"resourceVersion": "1", "continue": next}, "items": [pod(name)]})];
    let event = |kind, object| json!({"type": kind, "object": object});
    let names = |state: Arc<SourceState>| (values(&state, "__meta_kubernetes_pod_name"), state.error.is_some());
    server.answer("limit=500", 200, &page("a", "more")).await;
    server.answer("continue=more", 200, &page("b", "")).await;
    assert_eq!(names(next(&mut source).await), ("a b".into(), false));
    let bookmark = event("BOOKMARK", json!({"metadata": {"resourceVersion": "3"}, "spec": {"containers": null}}));
    server.answer("resourceVersion=1", 200, &[event("DELETED", pod("a")), bookmark]).await;
    assert_eq!(names(next(&mut source).await), ("b".into(), false));

    server.answer("resourceVersion=3", 200, &[event("ERROR", json!({"status": "Failure", "code": 410}))]).await;
    server.answer("limit=500", 200, &page("c", "more")).await;
    assert_eq!(names(source.state()), ("b".into(), false));
    server.answer("continue=more", 503, &[]).await;
    assert_eq!(names(next(&mut source).await), ("b".into(), true));
    server.answer("limit=500", 200, &page("c", "")).await;
    server.answer("resourceVersion=1", 200, &[]).await;
    for mut source in [source, other] {
        while names(next(&mut source).await) != ("c".into(), false) {}
    }
}

#[tokio::test]
async fn consul_queries_block_except_after_a_failure() {
    let mut server = Server::start().await;
    let settings =
        "services: [a b], datacenter: d, namespace: n, path_prefix: /c/, token: hunter2, refresh_interval: 1s";
    let config = config(&format!("consul_sd_configs: [{{server: '{}', {settings}}}]", server.url));
    let mut source = Discovery::default().subscribe(&config);
    let instances = [json!([{"Node": {"Node": "n", "Address": "::1"}, "Service": {"Port": 1}}])];
    server.answer("/c/v1/health/service/a%20b?dc=d&ns=n&stale= ", 200, &instances).await;
    let first = next(&mut source).await;
    assert_eq!([ADDRESS_LABEL, "__meta_consul_tags"].map(|label| values(&first, label)), ["[::1]:1", ",,"]);
    server.answer("index=7&wait=120s", 403, &[json!("no hunter2")]).await;
    let failed = next(&mut source).await;
    assert!(failed.groups == first.groups && failed.error.as_ref().unwrap().contains("no <secret>"));
    server.answer("stale= ", 200, &instances).await;
    assert_eq!(next(&mut source).await, first);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(64) })]

    #[test]
    fn a_list_gives_valid_labels_and_no_beginning_of_it_parses(name in "[ -~é]{0,3}", value in "[ -~é]{0,9}", cut: usize) {
        let bytes = json!([{"targets": [value], "labels": {name: value}}]).to_string().into_bytes();
        let lists = list::parse_json(&bytes).unwrap();
        prop_assert_eq!(&list::parse_yaml(&bytes).unwrap(), &lists);
        for mut target in list::groups(&lists, None).values().flat_map(TargetGroup::targets) {
            prop_assert!(Labels::from_canonical(target.build().canonical()).is_some());
        }
        prop_assert!(list::parse_json(&bytes[..cut % bytes.len()]).is_err());
    }
}

#[test]
fn consul_takes_its_token_from_the_environment() {
    let with = |set: &str| super::consul::token_of(|name| Some(if name == set { "t\n" } else { "" }.to_owned()));
    assert_eq!(with("CONSUL_HTTP_TOKEN").unwrap().secrets[0].0, "t");
    assert_eq!(with("CONSUL_HTTP_TOKEN_FILE").unwrap().files, [std::path::Path::new("t")]);
    assert_eq!(with(""), None);
}
