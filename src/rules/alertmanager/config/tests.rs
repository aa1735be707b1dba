//! Configurations load, route and fail as upstream's do, and uploads reach nothing that they should not.

use std::path::Path;

use serde_json::{Value, json};

use super::*;
use crate::alertmanager::matcher::format_list;
use crate::alertmanager::route::Route;
use crate::alertmanager::section;
use metrolith_config::{ByteSize, Limits};
use metrolith_model::{Labels, TenantId};

const MINIMAL: &str = "route: {receiver: r}\nreceivers:\n- name: r\n";

fn compile_as(trust: &Trust, text: &str) -> Result<Config, String> {
    Config::compile(&Source { text: text.into(), templates: Vec::new() }, trust)
}

fn compile(text: &str) -> Result<Config, String> {
    compile_as(&Trust::operator(None), text)
}

fn tenant(limits: &Limits) -> Trust {
    Trust::tenant(&TenantId::new("a").unwrap(), limits)
}

fn with_routes(routes: &str) -> String {
    format!("receivers: [{{name: r}}, {{name: s}}]\nroute: {{receiver: r, routes: [{routes}]}}")
}

fn with_http(settings: &str) -> String {
    format!("{MINIMAL}  webhook_configs: [{{url: 'http://127.0.0.1/', http_config: {{{settings}}}}}]")
}

fn cases(file: &str, key: &str) -> Vec<Value> {
    let Some(shared) = metrolith_fixtures::shared() else { return Vec::new() };
    let file = std::fs::read(shared.join("rules/testdata").join(file)).unwrap();
    serde_json::from_slice::<Value>(&file).unwrap()[key].as_array().unwrap().clone()
}

/// Compiles a routing tree with the receivers that it names.
fn compile_tree(route: &Value) -> Config {
    let text = route.to_string();
    let names = text.split("\"receiver\":\"").skip(1).filter_map(|rest| rest.split('"').next());
    let receivers: Value = std::collections::BTreeSet::from_iter(names).iter().map(|n| json!({"name": n})).collect();
    compile(&json!({"route": route, "receivers": receivers}).to_string()).unwrap()
}

#[test]
fn upstream_configurations() {
    let unknown = regex::Regex::new(r"(?s).*(line \d+): field (\w+) not found.*").unwrap();
    for case in cases("alertmanager_configs.json", "cases") {
        let (name, text) = (&case["name"], case["config"].as_str().unwrap());
        let error = compile(text).err().unwrap_or_default();
        match case["error"].as_str() {
            None => assert_eq!(error, "", "{name}"),
            Some(expected) => {
                assert!(error.contains(&*unknown.replace(expected, "$1: unknown key \"$2\"")), "{name}: {error}");
                assert!(text.is_empty() || error.starts_with("line "), "{name}: {error}");
            }
        }
    }
}

#[test]
fn upstream_routing() {
    let describe = |route: &Route| {
        json!({
            "receiver": *route.receiver, "group_by": *route.group_by, "group_by_all": route.group_by_all,
            "group_wait": route.group_wait_ms / 1000, "group_interval": route.group_interval_ms / 1000,
            "repeat_interval": route.repeat_interval_ms / 1000, "key": route.key,
        })
    };
    for case in cases("routing.json", "cases") {
        let routes = compile_tree(&case["config"]).routes;
        for test in case["tests"].as_array().unwrap() {
            let pairs = test["labels"].as_object().unwrap().iter().map(|(name, value)| (name, value.as_str().unwrap()));
            let found: Value = routes.matching(&Labels::from_pairs(pairs)).into_iter().map(describe).collect();
            assert_eq!(found, test["routes"]);
        }
    }
    // Upstream's ids spell out the shape of the tree.
    for case in cases("routing.json", "ids") {
        let routes = compile_tree(&case["config"]).routes;
        let mut ids = vec!["{}".to_owned(); routes.all().len()];
        for route in routes.all() {
            assert_eq!(routes.all().iter().filter(|other| other.identity == route.identity).count(), 1);
            for (at, &child) in route.children.iter().enumerate() {
                ids[child] = format!("{}/{}/{at}", ids[route.index], format_list(&routes.all()[child].matchers));
            }
        }
        assert_eq!(json!(ids), case["ids"]);
    }
}

#[test]
fn routes_with_equal_keys_keep_distinct_identities_when_others_are_added() {
    let identities = |before: &str| {
        let twin = "{matchers: [a=b], continue: true}";
        let routes = compile(&with_routes(&format!("{before} {twin}, {twin}"))).unwrap().routes;
        Vec::from_iter(routes.matching(&Labels::from_pairs([("a", "b")])).iter().map(|route| route.identity))
    };
    assert_eq!(identities(""), [9112672179717267503, 9112672179717267504], "stored groups depend on these values");
    assert_eq!(identities("{matchers: [c=d]}, {matchers: [a=b], receiver: s, continue: true},")[1..], identities(""));
}

#[test]
fn group_keys_sort_and_quote_as_upstream_does() {
    let routes = compile(&with_routes("{matchers: ['a!=z', 'a=~x.*'], group_by: [a1, a, k8s.pod, absent]}"));
    let (routes, pairs) = (routes.unwrap().routes, [("a", "x\t\"é"), ("a1", "1"), ("k8s.pod", "p"), ("other", "o")]);
    let key = |route: &Route| route.group_key(&route.group_labels(&Labels::from_pairs(pairs)));
    assert_eq!(key(&routes.all()[0]), "{}:{}");
    assert_eq!(key(&routes.all()[1]), r#"{}/{a=~"x.*",a!="z"}:{a="x\t\"é", a1="1", k8s.pod="p"}"#);
}

#[test]
fn errors_name_the_line_and_no_secret() {
    for (text, expected) in [
        (with_http("basic_auth: hunter2"), "line 4: basic_auth: expected keys and values"),
        (with_http("bearer_token:hunter2"), "line 4: expected a colon and a space after \"bearer_token\""),
        (with_http("bearer_token: a,hunter2"), "line 4: unknown key"),
        (with_http("bearer_token: *hunter2 "), "line 4: unknown anchor"),
        (with_http("bearer_token: [hunter2]"), "line 4: bearer_token: expected a string"),
        (with_http("bearer_tokn: hunter2"), "did you mean \"bearer_token\"?"),
        (with_http("bearer_token: hunter2, bearer_token: b"), "already set in line 4"),
        (with_http("bearer_token: hunter2, basic_auth: {}"), "line 4: http_config: at most one"),
        (with_http("bearer_token: <secret>"), "put the real value back"),
        (with_http("enable_http2: hunter2"), "expected true or false"),
        (with_routes("{matchers: [a=b,\n c]}"), "line 3: bad matcher format: c"),
        (with_routes("{group_wait: 30}"), "line 2: group_wait: expected a duration"),
        (with_routes("{repeat_interval: 300y}"), "expected a duration"),
        (with_routes("null"), "routes has an empty item"),
        (
            format!("{MINIMAL}  msteams_configs: [{{a: hunter2}}]"),
            "line 4: receiver \"r\": msteams_configs is not supported",
        ),
        (format!("{MINIMAL}  slak_configs: []"), "did you mean \"slack_configs\"?"),
    ] {
        let error = compile(&text).unwrap_err();
        assert!(error.contains(expected) && !error.contains("hunter"), "{text}: {error}");
    }
}

#[test]
fn the_status_hides_every_secret_and_applies_merges() {
    let config = compile(include_str!("secrets.yml")).unwrap();
    assert!(!config.redacted.contains("hunter2"), "{}", config.redacted);
    let webhook = &section::to_json(&config.redacted).unwrap()["receivers"][0]["webhook_configs"][1];
    assert_eq!(*webhook, json!({"url": "<secret>", "max_alerts": 5, "send_resolved": false}));
    let public = "slack_api_url: https://slack.com/api/chat.postMessage";
    assert!(compile(&format!("{MINIMAL}global:\n  {public}")).unwrap().redacted.contains(public));
}

#[test]
fn settings_without_effect_give_warnings() {
    for (text, expected) in [
        (with_routes("{receiver: s},\n {matchers: [a=b]}"), "line 3: no alert reaches this route"),
        (with_routes("{repeat_interval: 1m, routes: [{}]}"), "line 2: repeat_interval is less"),
        (with_routes("{labels: {a: '{{ template \"b\" . }}'}}"), "line 2: a: "),
        (with_http("proxy_url: proxy"), "line 4: proxy_url: expected a URL"),
        (format!("{MINIMAL}---\ninhibit_rules: []"), "only the first YAML document"),
    ] {
        let warnings = compile(&text).unwrap().warnings;
        assert!(matches!(&warnings[..], [warning] if warning.starts_with(expected)), "{text}: {warnings:?}");
    }
}

#[test]
fn the_status_hides_every_secret_of_an_http_config() {
    for settings in [
        "basic_auth: {username: &u hunter2, password: *u}, tls_config: {cert: c, key: hunter2}",
        "authorization: {credentials: hunter2}, http_headers: {A: {secrets: [hunter2]}}",
        "bearer_token: hunter2, proxy_url: 'http://hunter2', proxy_connect_header: {A: [hunter2]}",
        "oauth2: {client_id: a, client_secret: hunter2, token_url: 'http://hunter2', endpoint_params: {a: hunter2}}",
    ] {
        let status = compile(&with_http(&format!("{settings}, enable_http2: no"))).unwrap().redacted;
        assert!(!status.contains("hunter2") && status.contains("enable_http2: false"), "{status}");
    }
}

#[test]
fn null_keeps_the_default_in_an_http_config() {
    let text = "http_config: {follow_redirects: , http_headers: {A: {values: [~, b]}}}";
    let http = section::read(text, &Trust::operator(None), |top| top.http_config()).unwrap().unwrap();
    assert!(http.follow_redirects && http.http_headers["A"].values == ["b"], "{http:?}");
}

#[test]
fn uploads_name_files_and_proxies_only_if_the_operator_allows_it() {
    let open = Limits { alertmanager_secrets_dir: "/s".into(), alertmanager_allow_proxies: true, ..Limits::default() };
    let oauth2 = |more: &str| with_http(&format!("oauth2: {{client_id: a, token_url: 'http://127.0.0.1', {more}}}"));
    for text in [
        with_http("bearer_token_file: f"),
        with_http("<<: {basic_auth: {username_file: f}}"),
        with_http("authorization: {credentials_file: f}"),
        with_http("http_headers: {A: {files: [f]}}"),
        with_http("proxy_url: 'http://127.0.0.1'"),
        oauth2("proxy_url: 'http://127.0.0.1'"),
        oauth2("client_secret_file: f"),
        with_http("basic_auth: {password_file: f}"),
        with_http("tls_config: {cert_file: f, key: k}"),
        with_http("tls_config: {cert: c, key_file: f}"),
        format!("{MINIMAL}global: {{smtp_tls_config: {{ca_file: f}}}}"),
        oauth2("tls_config: {ca_file: f}"),
        format!("{MINIMAL}  webhook_configs: [{{url_file: f}}]"),
        format!("{MINIMAL}global: {{smtp_auth_password_file: f}}"),
    ] {
        assert!(compile_as(&tenant(&Limits::default()), &text).unwrap_err().contains("is not allowed"), "{text}");
        compile_as(&tenant(&open), &text).unwrap();
    }
    for text in [with_http("proxy_from_environment: true"), format!("{MINIMAL}templates: [/s/a/t]")] {
        assert!(compile_as(&tenant(&open), &text).is_err() && compile(&text).is_ok(), "{text}");
    }
    let resolve = |trust, path: &str| section::read(&format!("f: {path}"), &trust, |top| top.file("f")).ok().flatten();
    for path in ["f", "./f", "/s/a/f"] {
        assert_eq!(resolve(tenant(&open), path), Some("/s/a/f".into()));
    }
    for path in ["../b/f", "/s/b/f", "/s/ab/f", "/s/a/../b/f", "/f"] {
        assert_eq!(resolve(tenant(&open), path), None, "{path}");
    }
    assert_eq!(resolve(Trust::operator(Some(Path::new("/s/am.yml"))), "f"), Some("/s/f".into()));
}

#[test]
fn a_short_upload_cannot_take_much_memory() {
    let long = "x".repeat(100_000);
    let doubling: String = (0..40).map(|n| format!(", &a{} {{routes: [*a{n}, *a{n}]}}", n + 1)).collect();
    let many = "{},".repeat(2000);
    for (text, expected) in [
        (with_routes(&format!("&a0 {{}}{doubling}")), "excessive aliasing"),
        (with_routes(&format!("{{matchers: [a={long}]}}")), "exceed 16 KiB"),
        (format!("{MINIMAL}  slack_configs: [{}]", "{},".repeat(65)), "more than 64 integrations"),
        (with_routes(&format!("{{matchers: [a={long}], routes: [{many}]}}")), "128 MiB"),
        (format!("{MINIMAL}  slack_configs: [{many}]\nglobal: {{slack_app_token: {long}}}"), "128 MiB"),
    ] {
        assert!(compile_as(&tenant(&Limits::default()), &text).unwrap_err().contains(expected));
    }
}

#[test]
fn uploads_round_trip_within_their_limits() {
    let limits = Limits {
        alertmanager_max_config_size_bytes: ByteSize(200),
        alertmanager_max_templates_count: 1,
        alertmanager_max_template_size_bytes: ByteSize(5),
        ..Limits::default()
    };
    let source = Source { text: MINIMAL.into(), templates: vec![("a.tmpl".into(), " a\n\n".into())] };
    assert_eq!(Source::from_upload(source.to_upload().unwrap().as_bytes(), &limits), Ok(source));
    for (body, expected) in [
        ("", "error validating Alertmanager config: configuration provided is empty"),
        (MINIMAL, "error marshalling YAML Alertmanager config: line 1: indent the configuration"),
        (&"#".repeat(201), "Alertmanager configuration is too big, limit: 200 bytes"),
        ("{alertmanager_config: a, template_files: {a: a, b: b}}", "templates in the configuration: 2 (limit: 1)"),
        ("{alertmanager_config: a, template_files: {a: 123456}}", "template a is too big: 6 bytes (limit: 5 bytes)"),
        ("{alertmanager_config: a, template_files: {../a: a}}", "cannot contain any path"),
    ] {
        let error = Source::from_upload(body.as_bytes(), &limits).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn template_patterns_are_relative_to_the_file_and_keep_their_order() {
    let dir = tempfile::Builder::new().prefix("[a]").tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("t/..data")).unwrap();
    let text = format!("{MINIMAL}templates: ['[^a]', 't/*', 'none/**.tmpl']");
    for (name, text) in [("am.yml", &*text), ("z", "1"), ("t/a", "2"), ("t/b", "3")] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let source = Source::read(&dir.path().join("am.yml")).unwrap();
    assert_eq!(json!(source.templates), json!([["z", "1"], ["a", "2"], ["b", "3"]]));
}
