//! The settings reference matches the code, and invalid settings are rejected with helpful messages.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

#[test]
fn the_settings_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/configuration.md");
    let page = std::fs::read_to_string(path).unwrap_or_default();
    assert!(page == metrolith::config::docs::markdown(), "docs/configuration.md is out of date: run `make fix`");
}

/// Runs the program; returns the first line of stderr that is not its log, and the exit code.
fn run(dir: &Path, variables: &[(&str, &str)], args: &[&str]) -> (String, Option<i32>) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    let output = command.args(args).envs(variables.iter().copied()).current_dir(dir).output().unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    (message.lines().find(|line| !line.starts_with("ts=")).unwrap_or_default().to_owned(), output.status.code())
}

/// Invalid configuration files, and the errors expected from `config check` and `serve`.
const FILES: [(&str, &str); 18] = [
    ("join: node-1", "line 1: join: expected a gRPC address such as node-1:9095"),
    ("grpc: 127.0.0.1:9009", "line 1: grpc: must differ from the address of http"),
    ("shards: 0", "line 1: shards: must be from 1 to 4096, is 0"),
    ("query: {timeout: soon}", "line 1: query.timeout: expected a duration such as 15s or 1h30m, got \"soon\""),
    (
        "query: {max_bytes: 64MB}",
        "line 1: query.max_bytes: expected a number of bytes such as 1048576 or 64MiB, got \"64MB\"",
    ),
    ("query: {max_byte: 1GiB}", "line 1: unknown key \"query.max_byte\", did you mean \"query.max_bytes\"?"),
    ("query: {timeout: [1m]}", "line 1: query.timeout: expected a string"),
    ("http: 9009", "line 1: http: expected an address such as 127.0.0.1:9009, got \"9009\""),
    ("log: {level: debugg}", "line 1: log.level: expected error, warn, info, debug, trace or off"),
    ("log: {format: text}", "line 1: log.format: expected logfmt or json, got \"text\""),
    ("zone: a\nzone: b", "line 2: zone: this key is already set in line 1"),
    ("zone: ${NOT_SET}", "line 1: zone: environment variable NOT_SET is not set"),
    ("overrides: {a: {max_label_names_per_series: 0}}", "line 1: overrides.a.max_label_names_per_series: must be from"),
    ("alerting: {alertmanagers: [{api_version: v1}]}", "line 1: alerting: api_version: only v2 is supported"),
    (
        "external_url: metrics",
        "line 1: external_url: expected a URL such as https://metrics.example.com/, got \"metrics\"",
    ),
    (
        "query: {max_bytes: 3GiB}",
        "line 1: query.max_bytes: must not exceed query.max_total_bytes (3GiB > 2GiB, before defaults are scaled): lower it, or raise that",
    ),
    ("ui: {trace_url: 'javascript:open()'}", "line 1: ui.trace_url: expected an http or https URL"),
    ("ui: {user_header: 'X User'}", "line 1: ui.user_header: expected a header name, got \"X User\""),
];

#[test]
fn invalid_settings_are_reported_with_their_location() {
    let dir = tempfile::tempdir().unwrap();
    for (text, expected) in FILES {
        std::fs::write(dir.path().join("m.yaml"), format!("{text}\n")).unwrap();
        for args in [&["config", "check", "m.yaml"][..], &["serve", "--config", "m.yaml"]] {
            let (message, code) = run(dir.path(), &[], args);
            assert!(
                message.starts_with("error: configuration m.yaml: ") && message.contains(expected),
                "{text}: {message}"
            );
            assert_eq!(code, Some(2), "{text}");
        }
    }
}

#[test]
fn invalid_flags_variables_and_buckets_exit_with_code_2() {
    let dir = tempfile::tempdir().unwrap();
    let serve = |variables: &[(&str, &str)], flags: &[&str]| run(dir.path(), variables, &[&["serve"], flags].concat());
    for (variables, flags, expected) in [
        (&[][..], &["--shards", "0"][..], "flag --shards: must be from 1 to 4096, is 0"),
        (&[], &["--enable-admin-api", "--shards", "0"], "flag --shards: must be from 1"),
        (&[], &["--log-level", "loud"], "flag --log-level: expected error, warn"),
        (&[("METROLITH_HTTP", "x")], &[], "environment variable METROLITH_HTTP: expected an address such as"),
        (&[(concat!("METROLITH", "_WEB_CONFIG"), "x")], &[], "did you mean METROLITH_WEB_CONFIG_FILE?"),
        (&[], &["--bucket", "s3:/metrics"], "setting bucket: open bucket \"s3:/metrics\": no scheme"),
        (&[], &["--bucket", "ftp://metrics"], "unknown scheme \"ftp\", expected file, s3, gs, az or memory"),
        (&[], &["--shrads", "1"], "unexpected argument '--shrads' found"),
    ] {
        let (message, code) = serve(variables, flags);
        assert!(message.contains(expected) && code == Some(2), "{flags:?}: {code:?} {message}");
    }
    let (message, code) = run(dir.path(), &[], &["query", "--url", "ftp://a", "up"]);
    assert!(message.contains("expected a server such as http://127.0.0.1:9009") && code == Some(2), "{message}");
    std::fs::write(dir.path().join("m.yaml"), "bucket: s3:/metrics\n").unwrap();
    let (message, code) = run(dir.path(), &[], &["config", "check", "m.yaml"]);
    assert!(message.contains("setting bucket: open bucket") && code == Some(2), "{message}");
    std::fs::write(dir.path().join("m.yaml"), "bucket: ./history\nlog: {level: Warning}\nhttp: localhost:9009\n")
        .unwrap();
    // Kubernetes sets this variable for a service named metrolith.
    let (message, code) = run(dir.path(), &[("METROLITH_PORT", "tcp://10.0.0.1:9009")], &["config", "check", "m.yaml"]);
    assert_eq!((message.as_str(), code), ("", Some(0)));
}

/// Adds the names of the variables that the files below `path` mention.
fn find_variables(path: &Path, found: &mut BTreeSet<String>) {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        let is_skipped = |path: &Path| ["node_modules", "misspelling_tests.rs"].iter().any(|name| path.ends_with(name));
        return entries.filter(|path| !is_skipped(path)).for_each(|path| find_variables(&path, found));
    }
    let text = String::from_utf8_lossy(&std::fs::read(path).unwrap()).into_owned();
    let words = text.split(|c: char| !c.is_ascii_uppercase() && !c.is_ascii_digit() && c != '_');
    found.extend(words.filter(|word| word.starts_with("METROLITH_") && !word.ends_with('_')).map(str::to_owned));
}

#[test]
fn no_variable_of_the_project_stops_a_node() {
    let (dir, mut found) = (tempfile::tempdir().unwrap(), BTreeSet::new());
    for part in "Makefile .ci .github benches chaos/src deploy docs examples scripts src tests ui/tests".split(' ') {
        find_variables(&crate::support::root().join(part), &mut found);
    }
    let flags = metrolith::config::docs::flags();
    let settings = Vec::from_iter(flags.iter().map(|(_, flag, _)| flag.replace('-', "_").to_uppercase()));
    found.retain(|name| !settings.iter().any(|setting| name.strip_prefix("METROLITH_") == Some(setting)));
    let variables = Vec::from_iter(found.iter().map(|name| (name.as_str(), "tcp://10.0.0.1:9009")));
    std::fs::write(dir.path().join("m.yaml"), "").unwrap();
    let outcome = run(dir.path(), &variables, &["config", "check", "m.yaml"]);
    assert_eq!(outcome, (String::new(), Some(0)), "add the variable to src/config/strays.rs");
}

#[test]
fn help_does_not_show_the_password_of_the_url_variable() {
    for command in ["query", "load", "cluster", "rules ls"] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_metrolith"));
        program.args(command.split(' ')).arg("--help").env("METROLITH_URL", "http://a:s3cret@localhost");
        let help = String::from_utf8(program.output().unwrap().stdout).unwrap();
        assert!(help.contains("METROLITH_URL") && !help.contains("s3cret"), "{help}");
    }
}

#[test]
fn unusable_certificates_are_invalid_settings() {
    let dir = tempfile::tempdir().unwrap();
    let text = "http: 127.0.0.1:0\ngrpc_tls: {cert_file: a.crt, key_file: a.key, ca_file: ca.crt}\n";
    std::fs::write(dir.path().join("m.yaml"), text).unwrap();
    for args in [&["config", "check", "m.yaml"][..], &["serve", "--config", "m.yaml", "--log-level", "error"]] {
        let (message, code) = run(dir.path(), &[], args);
        assert!(message.contains("setting grpc_tls.") && code == Some(2), "{args:?}: {code:?}, {message}");
    }
}

#[test]
fn check_finds_the_usual_mistakes_of_a_prometheus_file() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("bad.json"), "[{},]").unwrap();
    let job = |setting: &str| format!("scrape_configs: [{{job_name: a, {setting}}}]\n---\n");
    for (text, expected, expected_code) in [
        (job("file_sd_configs: [{files: [bad.json]}]"), "bad.json: trailing comma at line 1", 2),
        (job("bearer_token_file: token"), "token does not exist", 0),
        ("scrape_interval: 15s".to_owned(), "belongs into global", 2),
    ] {
        std::fs::write(dir.path().join("m.yaml"), text).unwrap();
        let (message, code) = run(dir.path(), &[], &["config", "check", "m.yaml"]);
        assert!(message.contains(expected) && code == Some(expected_code), "{code:?}: {message}");
    }
}

#[test]
fn an_alertmanager_file_is_checked_alone_and_with_its_node() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name, text| std::fs::write(dir.path().join(name), text).unwrap();
    write("m.yaml", "alertmanager: {config_file: am.yml}");
    write("am.yml", "receivers: [{name: a}]\nroute: {receiver: b}");
    for args in [["alertmanager", "check", "am.yml"], ["config", "check", "m.yaml"]] {
        let expected = "error: configuration am.yml: line 2: undefined receiver \"b\" used in route";
        assert_eq!(run(dir.path(), &[], &args), (expected.to_owned(), Some(2)));
    }
    write("am.yml", "receivers: [{name: a}]\nroute: {receiver: a, group_by: [job]}");
    let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    let output = command.args(["alertmanager", "check", "am.yml", "job=db"]).current_dir(&dir).output().unwrap();
    assert!(output.stdout.starts_with(b"am.yml is valid\na: notifies nobody\n  group {}:{job=\"db\"}\n"), "{output:?}");
}

#[test]
fn the_check_of_an_alertmanager_file_warns_of_what_would_fail_later() {
    let dir = tempfile::tempdir().unwrap();
    let text = "templates: [lost.tmpl]
route: {receiver: a, routes: [{matchers: ['a==x']}]}
receivers:
- name: a
  slack_configs: [{api_url_file: lost.url, text: '{{ .Labels.a }}'}]
  pagerduty_configs: [{routing_key: '${KEY}'}]";
    std::fs::write(dir.path().join("am.yml"), text).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_metrolith"));
    let output = command.args(["alertmanager", "check", "am.yml"]).current_dir(&dir).output().unwrap();
    let warnings = String::from_utf8(output.stderr).unwrap();
    for expected in ["lost.tmpl does not", "instead of ==", "lost.url does not", "slack[0] fails", "is not expanded"] {
        assert!(output.status.success() && warnings.contains(expected), "{expected}: {warnings}");
    }
}

#[test]
fn plain_http_needs_no_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let (bundle, (note_read, reads)) = (dir.path().join("bundle"), std::sync::mpsc::channel());
    assert!(Command::new("mkfifo").arg(&bundle).status().unwrap().success());
    // Opening waits for a reader, which in turn waits for the close.
    std::thread::spawn(move || {
        while let Ok(_pipe) = std::fs::File::options().write(true).open(&bundle) {
            note_read.send(()).unwrap();
        }
    });
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let variables = [("SSL_CERT_FILE", "bundle"), ("SSL_CERT_DIR", ".")];
    let (message, _) = run(dir.path(), &variables, &["query", "--url", &closed, "up"]);
    assert!(message.contains("Connection refused"), "{message}");
    assert_eq!(reads.try_iter().count(), 0);
}
