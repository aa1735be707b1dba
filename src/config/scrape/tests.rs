//! Tests of a prometheus.yml as the configuration file.

use std::time::Duration;

use crate::{Config, LiveConfig, LoadedConfig};

/// Loads `text` beside other files. The variable `V` is `v`.
fn load_with(text: &str, others: &[(&str, &str)], flags: &[(String, String)]) -> Result<LoadedConfig, String> {
    let dir = tempfile::Builder::new().prefix("[x]").tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("jobs/..data")).unwrap();
    for (name, text) in [("prometheus.yml", text)].iter().chain(others) {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let variables = |name: &str| (name == "V").then(|| "v".to_owned());
    Config::load(Some(&dir.path().join("prometheus.yml")), &variables, flags).map_err(|e| e.to_string())
}

fn load(text: &str) -> Result<LoadedConfig, String> {
    load_with(text, &[], &[])
}

#[test]
fn keys_without_a_value_load() {
    let text = "
global:
  external_labels:
  scrape_timeout:
alerting:
  alert_relabel_configs:
  alertmanagers:
  - static_configs:
    - targets:
      # - alertmanager:9093
rule_files:
remote_write:
scrape_config_files:
scrape_configs:
- job_name: a
  params: {module: }
  tls_config: {server_name: }
  oauth2: {client_id: a, client_secret: , token_url: 'http://a', scopes: }
  static_configs:
  metric_relabel_configs:
  relabel_configs: [{source_labels: , target_label: a, replacement: }]
";
    let loaded = load(text).unwrap();
    assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
    assert_eq!(loaded.config.scraping.jobs[0].relabel_configs[0].replacement, "");
}

#[test]
fn what_promtool_accepts_loads() {
    for (job, name) in [
        ("job_name: \"a\"# note", "a"),
        ("job_name: \"a\nb\"", "a b"),
        ("job_name: \"it\\'s\"", "it's"),
        ("{\u{2028}job_name: a}", "a"),
        ("{job_name: a:}", "a:"),
        ("{job_name: a, params: {module: [\nb:, ~\n]}}", "a"),
        ("{job_name: a, sample_limit: 0x10, honor_timestamps: }", "a"),
    ] {
        assert_eq!(load(&format!("scrape_configs:\n- {job}\n")).unwrap().config.scraping.jobs[0].job_name, name);
    }
}

#[test]
fn a_second_document_is_a_warning_in_a_file_for_prometheus_and_an_error_in_any_other() {
    let warnings = load("global: {}\n---\nscrape_configs: [").unwrap().warnings;
    assert!(warnings.concat().starts_with("line 3: only the first YAML document"), "{warnings:?}");
    for text in
        [" limits: {retention: 1d}\nglobal: {}", "global: {}\n---\n overrides: {}", " global: {}\noverrides: {}"]
    {
        assert!(load(text).unwrap_err().contains("only the first YAML document"), "{text}");
    }
}

#[test]
fn global_sets_the_top_level_keys() {
    let text = "evaluation_interval: 120s\nglobal:\n  evaluation_interval: 2m\n  rule_query_offset: 0s\n  \
                external_labels: {a: '$V-${V}-$$V-$(V)', b: $NONE}";
    let LoadedConfig { config, warnings, origins } = load(text).unwrap();
    assert_eq!(config.evaluation_interval, Duration::from_secs(120));
    assert!(origins.contains_key("rule_query_offset"));
    assert_eq!(Vec::from_iter(config.external_labels.values()), ["v-v-$V-$(V)"]);
    assert_eq!(warnings, ["line 2: global: external_labels: b: environment variable NONE is not set"]);
}

#[test]
fn sections_without_effect_give_a_warning_each() {
    let text = "storage: {exemplars: {max_exemplars: 1}}\nremote_write: [{url: 'http://a', queue_config: {capacity: 1}}]\n\
                tracing: {}\nruntime: {gogc: 50}\nglobal: {query_log_file: q}\n\
                scrape_configs: [{job_name: a, scrape_failure_log_file: f}]";
    let warnings = load(text).unwrap().warnings;
    assert!(warnings.len() == 6 && warnings.iter().all(|text| text.contains("has no effect")), "{warnings:?}");
}

#[test]
fn errors_name_their_place_and_no_secret() {
    let job = |settings: &str| format!("scrape_configs:\n- job_name: a\n- {{job_name: b, {settings}}}");
    for (text, expected) in [
        (job("azure_sd_configs: [{client_secret: hunter2}]"), "line 3: azure_sd_configs is not supported, only"),
        (job("scrape_intervall: 1s"), "line 3: unknown key \"scrape_intervall\", did you mean \"scrape_interval\""),
        (job("basic_auth: {password:hunter2}"), "line 3: expected a colon and a space"),
        (job("basic_auth: {password: hunter2, password_file: f}"), "line 3: job \"b\": basic_auth: at most one"),
        (job("bearer_token: 'hunter2${NONE}'"), "line 3: job \"b\": environment variable NONE"),
        (job("basic_auth: {password: a,hunter2}"), "line 3: unknown key, expected one of username"),
        (job("tls_config: {min_version: TLS12 key:hunter2}"), "line 3: min_version: expected one of TLS10"),
        (job("bearer_token: @hunter2"), "quote a value that starts with @"),
        (job("bearer_token: 'hunter2"), "close the quote"),
        (job("bearer_token: *hunter2"), "line 3: unknown anchor"),
        (job("bearer_token_file: ~/token"), "~ is not expanded"),
        (job("static_configs: [{targets: a}]"), "line 3: targets: expected a list such as [a, b]"),
        (job("tenant: a/b"), "line 3: job \"b\": tenant: "),
        (job("scrape_interval: 5"), "line 3"),
        (job("metric_relabel_configs: [{action: drop}, {}]"), "metric_relabel_configs: rule 2: "),
        ("otlp: {ignore_resource_attributes: [a]}".into(), "line 1: otlp: "),
        ("remote_write: [{url: 'http://u:hunter2@a', azuread: {}}]".into(), "line 1: unknown key \"azuread\""),
        ("remote_write: [{url: '${NONE}'}]".into(), "line 1: remote_write: environment variable NONE"),
        ("storage: {tsdb: {retention: {percentage: 101}}}".into(), "line 1: percentage: expected a number from"),
        (
            "storage: {tsdb: {out_of_order_time_window: 2d}}\nlimits: {out_of_order_time_window: 1d}".into(),
            "line 1: storage.tsdb.out_of_order_time_window is 2d, but limits.out_of_order_time_window only 1d",
        ),
        ("scrape_tenant: a/b".into(), "line 1: scrape_tenant: "),
        ("global: {evaluation_interval: 1s}\nevaluation_interval: 2s".into(), "another value in line 2"),
        ("global: {external_labels: {a: b}}\nexternal_labels: {a: c}".into(), "another value in line 2"),
    ] {
        let error = load(&text).err().unwrap_or_default();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{text}: {error}");
    }
}

#[test]
fn variables_are_expanded_except_in_relabelling() {
    let rules = "[{regex: '(?P<V>.)(?P<name>.)', target_label: '${V}', replacement: '${1}${name}'}]";
    let text = format!(
        "scrape_configs: [{{job_name: a, bearer_token: 'hunter2${{V}}', static_configs: [{{targets: ['${{V}}:1']}}], \
         relabel_configs: {rules}, metric_relabel_configs: {rules}}}]"
    );
    let loaded = load(&text).unwrap();
    let job = &loaded.config.scraping.jobs[0];
    assert_eq!([&job.http_config().bearer_token.0, &job.static_configs[0].targets[0]], ["hunter2v", "v:1"]);
    for rule in job.relabel_configs.iter().chain(&job.metric_relabel_configs) {
        assert_eq!([&rule.target_label, &rule.replacement], ["${V}", "${1}${name}"]);
    }
    assert!(!format!("{loaded:?}{}", loaded.to_yaml()).contains("hunter2"));
}

#[test]
fn jobs_of_other_files_inherit_and_have_paths_relative_to_their_file() {
    let text =
        "global: {sample_limit: 1e+06}\nscrape_config_files: [jobs/*]\nscrape_configs: [{job_name: a, tenant: t}]";
    let files = [("jobs/b.yml", "scrape_configs: [{job_name: b, bearer_token_file: f}]"), ("jobs/c.yml", "# none")];
    let jobs = load_with(text, &files, &[("scrape_tenant".into(), "ops".into())]).unwrap().config.scraping.jobs;
    assert_eq!((jobs[0].tenant.as_str(), jobs[1].tenant.as_str(), jobs[1].sample_limit), ("t", "ops", 1_000_000));
    assert!(jobs[1].http_config().bearer_token_file.unwrap().ends_with("jobs/f"));
    assert_eq!(load_with(text, &[("jobs/b.yml", "- job_name: b")], &[]).unwrap().config.scraping.jobs[1].job_name, "b");
    let error = load_with(text, &[("jobs/a.yml", "scrape_configs: [{job_name: a}]")], &[]).unwrap_err();
    assert!(error.contains("a.yml: line 1: job \"a\"") && error.contains("prometheus.yml:3 has the same"), "{error}");
    assert_eq!(load(text).unwrap().warnings, ["line 2: scrape_config_files: no file matches \"jobs/*\""]);
}

#[test]
fn many_jobs_may_share_an_anchor() {
    let copies: String = (0..120).map(|n| format!("- <<: *first\n  job_name: j{n}\n")).collect();
    let text = format!("scrape_configs:\n- &first {{job_name: a, bearer_token: 007}}\n{copies}");
    let last = load(&text).unwrap().config.scraping.jobs.pop().unwrap();
    assert_eq!([&last.job_name, &last.http_config().bearer_token.0], ["j119", "007"]);
}

#[test]
fn the_digest_ignores_secrets_and_directories() {
    let [first, same, other] = ["bearer_token: a", "bearer_token: b", "sample_limit: 1"].map(|setting| {
        let text = format!("scrape_configs: [{{job_name: a, tls_config: {{ca_file: ca}}, {setting}}}]");
        load(&text).unwrap().config.scraping.jobs[0].digest()
    });
    assert!(first == same && first != other);
}

#[test]
fn a_reload_replaces_the_jobs_and_wakes_those_who_wait() {
    let next = load("scrape_tenant: t\nscrape_configs: [{job_name: a}]\notlp: {promote_scope_metadata: true}").unwrap();
    let live = LiveConfig::new(LoadedConfig::default(), Box::new(move || Ok(next.clone())), Box::new(|_| {}));
    let (reloads, reload) = (live.reloads(), live.prepare_reload().unwrap());
    assert!(!reloads.has_changed().unwrap());
    reload.apply();
    assert!(reloads.has_changed().unwrap());
    assert_eq!(live.reloaded().config.scraping.jobs[0].tenant, "t");
    assert_eq!(live.reloaded().config.otlp.promote_scope_metadata, Some(true));
}
