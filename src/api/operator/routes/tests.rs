//! AlertmanagerConfigs, from their `spec` to the compiled configuration. `tests/e2e/discovery/routing.rs` compares
//! notifications with those of the Alertmanager.

use std::sync::Arc;

use super::*;
use metrolith_config::Limits;
use metrolith_model::Labels;
use metrolith_net::discovery::kubernetes::documents::Document;
use metrolith_rules::alertmanager::config::{Config, Object, ObjectTrust, Rights, Trust};

const BASE: &str = "
global:
  slack_api_url: http://10.0.0.1/hook
  opsgenie_api_key: key
  telegram_bot_token: token
  victorops_api_key: key
  smtp_smarthost: 10.0.0.1:25
  smtp_from: a@example.org
route: {receiver: default, group_by: [job], routes: [{receiver: pager, matchers: [severity=page]}]}
receivers: [{name: default}, {name: pager}, {name: copied/c/r}]
";
const PLAIN: &str = "{route: {receiver: r}, receivers: [{name: r}]}";

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(&text.replace("SECRET", "{name: s, key: k}")).unwrap()
}

fn translate(name: &str, spec: &Value, root: Option<&RootObject>) -> Result<Source, String> {
    source(name, spec, root, &mut |_: &str, name: &str, _: &str| Ok((name == "s").then(|| "https://hidden/".into())))
}

fn object(name: &str, spec: &str, rights: Rights) -> Object {
    Object { source: Arc::new(translate(name, &yaml(spec), None).unwrap()), rights }
}

fn merge(objects: &[(&str, &Object)]) -> Config {
    let trusted = Trust::operator(None);
    let trust = ObjectTrust { trusted: trusted.clone(), others: Trust::object(&Limits::default()) };
    Config::compile_with(&Source { text: BASE.into(), templates: Vec::new() }, &trusted, objects, &trust).unwrap()
}

fn receivers_of(config: &Config, namespace: &str) -> String {
    let labels = Labels::from_pairs([("namespace", namespace), ("severity", "page")]);
    Vec::from_iter(config.routes.matching(&labels).iter().map(|route| &*route.receiver)).join(" ")
}

/// Whether the integration has an address guard, or why it is refused.
fn is_guarded(integration: &str, rights: Rights) -> Result<bool, String> {
    let spec = format!("receivers: [{{name: r, {integration}}}]");
    let mut config = merge(&[("shop/c", &object("shop/c", &spec, rights))]);
    match config.rejected.remove("shop/c") {
        Some(reason) => Err(reason),
        None => Ok(config.receiver("shop/c/r").unwrap().integrations[0].guard.is_some()),
    }
}

#[test]
fn every_field_of_the_receivers_is_read_and_no_secret_is_shown() {
    let object = object("shop/c", include_str!("receivers.yaml"), Rights::default());
    let config = merge(&[("shop/c", &object)]);
    assert_eq!(config.rejected.get("shop/c"), None);
    assert_eq!(config.receiver("shop/c/all").unwrap().integrations.len(), 16);
    assert!(config.redacted.contains("shop/c/all") && !config.redacted.contains("hidden"), "{}", config.redacted);
    let settings: Value = object.source.text.parse().unwrap();
    for (pointer, expected) in [
        ("webhook_configs/0/url", json!("https://hidden/")),
        ("email_configs/0/html", json!("")),
        ("email_configs/0/headers", json!({"Reply-To": "b@example.org"})),
        ("pagerduty_configs/0/links/0/text", json!("a")),
        ("sns_configs/0/attributes", json!({"key": "a", "teamName": "b"})),
    ] {
        assert_eq!(settings["receivers"][0].pointer(&format!("/{pointer}")), Some(&expected), "{pointer}");
    }
}

#[test]
fn credentials_of_the_base_go_only_to_its_own_addresses() {
    let trusted = Rights { is_trusted: true, ..Rights::default() };
    for inheriting in [
        "slackConfigs: [{channel: a}]",
        "slackConfigs: [{httpConfig: {authorization: {credentials: SECRET}}}]",
        "opsgenieConfigs: [{}]",
        "emailConfigs: [{to: a@example.org, requireTLS: false}]",
    ] {
        assert_eq!(is_guarded(inheriting, Rights::default()), Ok(false), "{inheriting}");
    }
    for own in [
        "slackConfigs: [{apiURL: SECRET}]",
        "opsgenieConfigs: [{apiURL: 'http://a/', apiKey: SECRET}]",
        "emailConfigs: [{to: a@example.org, smarthost: 'a:25'}]",
        "webhookConfigs: [{url: 'http://a/'}]",
    ] {
        assert_eq!((is_guarded(own, Rights::default()), is_guarded(own, trusted)), (Ok(true), Ok(false)), "{own}");
    }
    for (refused, reason) in [
        ("opsgenieConfigs: [{apiURL: 'http://a/'}]", "inherits no credential"),
        ("telegramConfigs: [{apiURL: 'http://a/', chatID: 1}]", "inherits no credential"),
        ("victoropsConfigs: [{apiUrl: 'http://a/', routingKey: a}]", "inherits no credential"),
        ("slackConfigs: [{httpConfig: {tlsConfig: {insecureSkipVerify: true}}}]", "inherits no credential"),
        ("slackConfigs: [{httpConfig: {proxyURL: 'http://a/'}}]", "inherits no credential"),
        ("webhookConfigs: [{url: 'http://a/', httpConfig: {proxyFromEnvironment: true}}]", "is not allowed"),
        ("telegramConfigs: [{botTokenFile: /token, chatID: 1}]", "operator.trusted_namespaces"),
        ("snsConfigs: [{topicARN: a, sigv4: {region: a}}]", "the node's AWS settings"),
    ] {
        let error = is_guarded(refused, Rights::default()).unwrap_err();
        assert!(error.starts_with("receivers[0]: ") && error.contains(reason), "{refused}: {error}");
        assert_eq!(is_guarded(refused, trusted), Ok(false), "{refused}");
    }
}

#[test]
fn an_object_gets_only_its_namespace_and_moves_no_other_group() {
    let greedy = r"
route: {receiver: r, groupBy: [], continue: false, matchers: [{name: namespace, value: '.*|\d', regex: true}]}
receivers: [{name: r}]
inhibitRules: [{}]";
    let (first, second) = (object("a/c", greedy, Rights::default()), object("b/c", PLAIN, Rights::default()));
    let (before, after) = (merge(&[("b/c", &second)]), merge(&[("a/c", &first), ("b/c", &second)]));
    assert_eq!(["a", "b", "c"].map(|ns| receivers_of(&after, ns)), ["a/c/r pager", "b/c/r pager", "pager"]);
    assert_eq!(*after.routes.all()[1].group_by, ["job"]);
    assert_eq!([after.inhibit_rules[0].source.len(), after.inhibit_rules[0].target.len()], [1, 1]);
    let is_kept = |identity| after.routes.all().iter().any(|route| route.identity == identity);
    assert!(before.routes.all().iter().all(|route| is_kept(route.identity)));
    let shown = Config::compile(&Source { text: after.redacted.clone(), ..Source::default() }, &Trust::operator(None));
    assert!(shown.unwrap_err().contains("<secret>"), "only the hidden secrets keep the status from loading");

    let wide = object("a/c", greedy, Rights { is_cluster_wide: true, ..Rights::default() });
    assert_eq!(receivers_of(&merge(&[("a/c", &wide)]), "b"), "a/c/r pager");
}

#[test]
fn an_invalid_object_is_left_out_with_its_field() {
    let valid = object("z/c", PLAIN, Rights::default());
    for (name, spec, reason) in [
        ("a/c", "route: {receiver: pager}", r#"route: undefined receiver "a/c/pager""#),
        ("a/c", "route: {groupWait: 1s}", "route: the first route must name a receiver"),
        ("a/c", "muteTimeIntervals: [{name: a}, {name: b, timeIntervals: [{months: [x]}]}]", "muteTimeIntervals[1]: "),
        ("a/c", "receivers: [{name: r}, {name: s, msteamsConfigs: [{}]}]", "receivers[1]: "),
        ("copied/c", PLAIN, "the Alertmanager's configuration already has"),
    ] {
        let config = merge(&[(name, &object(name, spec, Rights::default())), ("z/c", &valid)]);
        assert!(config.rejected[name].starts_with(reason), "{}", config.rejected[name]);
        assert_eq!((config.receivers.len(), receivers_of(&config, "z")), (4, "z/c/r pager".into()));
    }
    for (spec, reason) in [
        ("global: {resolveTimeout: 1s}", "unknown field"),
        ("receivers: [{slackConfigs: [{apiURL: {name: s, key: k, namespace: other}}]}]", "in the same namespace"),
        (
            "receivers: [{slackConfigs: [{apiURL: {name: t, key: k}}]}]",
            "receivers[0]: slackConfigs: apiURL: there is no",
        ),
    ] {
        assert!(translate("a/c", &yaml(spec), None).unwrap_err().contains(reason), "{spec}");
    }
    let deep = format!(r#"[{{"spec": {}{}}}]"#, r#"{"routes": ["#.repeat(100), "]}".repeat(100));
    let list: Vec<Document> = serde_json::from_str(&deep).unwrap();
    assert!(translate("a/c", &list[0].spec, None).unwrap_err().starts_with("cannot read its spec"));
}

#[test]
fn the_objects_of_a_namespace_share_one_limit_of_memory() {
    let large = |name| {
        let spec = json!({"inhibitRules": vec![json!({}); 5000]});
        Object { source: Arc::new(translate(name, &spec, None).unwrap()), rights: Rights::default() }
    };
    let config = merge(&[("a/c", &large("a/c")), ("a/d", &large("a/d")), ("b/c", &large("b/c"))]);
    assert_eq!(Vec::from_iter(config.rejected.keys()), ["a/d"]);
}

#[test]
fn the_root_object_replaces_the_file_with_its_global_settings_and_templates() {
    let root: RootObject = serde_json::from_value(yaml(
        "
namespace: main
name: c
templates: [{configMap: {name: s, key: a.tmpl}}]
global:
  resolveTimeout: 1m
  slackApiUrl: SECRET
  opsGenieApiUrl: SECRET
  opsGenieApiKey: SECRET
  pagerdutyUrl: 'http://a/'
  httpConfig: {basicAuth: {username: SECRET, password: SECRET}}
  smtp: {from: a@example.org, smartHost: {host: a, port: 25}, authPassword: SECRET, requireTLS: false}
  rocketChat: {apiURL: 'http://a/', token: SECRET, tokenID: SECRET}
  wechat: {apiURL: 'http://a/', apiSecret: SECRET, apiCorpID: a}
  victorops: {apiURL: 'http://a/', apiKey: SECRET}
  telegram: {apiURL: 'http://a/', botToken: SECRET}
  mattermost: {webhookURL: SECRET}
  jira: {apiURL: 'http://a/'}
  webex: {apiURL: 'http://a/'}",
    ))
    .unwrap();
    let source = Arc::new(translate("main/c", &yaml(PLAIN), Some(&root)).unwrap());
    assert_eq!(source.templates, [("a.tmpl".into(), "https://hidden/".into())]);
    let rights = Rights { is_root: true, ..Rights::default() };
    let team = object("a/c", "{route: {receiver: r}, receivers: [{name: r, wechatConfigs: [{}]}]}", Rights::default());
    let config = merge(&[("a/c", &team), ("main/c", &Object { source, rights })]);
    assert!(config.rejected.is_empty(), "{:?}", config.rejected);
    assert_eq!(["a", "b"].map(|namespace| receivers_of(&config, namespace)), ["a/c/r", "main/c/r"]);
    assert!(config.resolve_timeout_ms == 60_000 && !config.redacted.contains("hidden"));

    let config = merge(&[("main/c", &object("main/c", "receivers: [{name: r}]", rights))]);
    assert_eq!((config.rejected.len(), receivers_of(&config, "b")), (1, "pager".into()));
}
