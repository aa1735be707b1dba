//! Tests of files, flags, ranges and error messages.

use crate::value::SettingValue;
use crate::*;

const NO_VARIABLES: Variables<'_> = &|_| None;

fn read(text: &str) -> Result<(Config, Vec<String>), String> {
    let mut file = file::read(text, Config::default(), NO_VARIABLES)?;
    file::apply_overrides(file.overrides, &file.config.limits.clone(), &mut file.config, &mut file.lines)?;
    Ok((file.config, file.warnings))
}

#[test]
fn defaults_are_inside_their_bounds() {
    let mut config = Config::default();
    config.fill_defaults().unwrap();
    config.validate().unwrap();
    assert!(config.bucket.starts_with("file:///") && config.bucket.ends_with("/data/bucket"), "{}", config.bucket);
    assert!(!config.node_name.is_empty());
}

#[test]
fn reads_nested_keys_and_leaves_the_rest_at_their_defaults() {
    let (config, warnings) =
        read("data_dir: /tmp/m\nnode_name: 007\nquery:\n  timeout: 30s\n  max_bytes: 64MiB\nlog: {format: json}\n")
            .unwrap();
    assert_eq!(config.data_dir, PathBuf::from("/tmp/m"));
    assert_eq!(config.node_name, "007");
    assert_eq!(config.query.timeout.as_secs(), 30);
    assert_eq!(config.query.max_bytes, ByteSize::mib(64));
    assert_eq!(config.log.format, LogFormat::Json);
    assert_eq!(config.query.max_samples, Query::default().max_samples);
    assert!(warnings.is_empty());
}

#[test]
fn all_line_endings_are_accepted() {
    for end in ["\n", "\r\n", "\r"] {
        let text = ["# where it stands", "zone: b", "log:", "  level: warn", ""].join(end);
        let config = read(&text).unwrap().0;
        assert_eq!((config.zone.as_str(), config.log.level.directives()), ("b", "warn"), "{end:?}");
    }
}

#[test]
fn an_empty_file_is_all_defaults() {
    for text in ["", "\n# nothing\n", "query:\noverrides:\n"] {
        assert_eq!(read(text).unwrap().0, Config::default(), "{text:?}");
    }
}

#[test]
fn unknown_keys_are_rejected_with_the_line_and_a_suggestion() {
    for (text, line, suggestion) in [
        ("data_dir: x\ndatadir: y\n", 2, "data_dir"),
        ("query:\n  timeout: 1s\n  max_sample: 5\n", 3, "query.max_samples"),
        ("\n\nqery:\n  timeout: 1s\n", 3, "query"),
        ("lookback_delta: 1m\n", 1, "query.lookback_delta"),
    ] {
        let message = read(text).unwrap_err();
        assert!(message.contains(&format!("line {line}")), "{message}");
        assert!(message.contains(suggestion), "{message}");
    }
    let message = read("zzzzzzzz: 1\n").unwrap_err();
    assert!(!message.contains("did you mean"), "{message}");
}

#[test]
fn values_of_the_wrong_type_are_rejected_with_the_line() {
    for (text, line) in
        [("shards: many\n", 1), ("zone: a\n  shards: 2\n", 2), ("query:\n  timeout: 30\n", 2), ("query: 5\n", 1)]
    {
        let message = read(text).unwrap_err();
        assert!(message.contains(&format!("line {line}")), "{text:?}: {message}");
    }
    assert!(read("shards: 1\nshards: 2\n").is_err(), "the same key twice");
    assert!(read("roles: querier\n").unwrap_err().contains("expected all"));
    for text in ["query: {timeout: [1m]}\n", "overrides: {a: {out_of_order_time_window: [1m]}}\n"] {
        let message = read(text).unwrap_err();
        assert!(message.contains(": expected") && message.contains("line 1"), "{message}");
    }
}

#[test]
fn features_may_be_a_string_or_a_list() {
    let names = ["promql-per-step-stats", "type-and-unit-labels"];
    for text in [format!("{}, {}", names[0], names[1]), format!("[{}, {}]", names[0], names[1])] {
        let (config, _) = read(&format!("query:\n  features: {text}\n")).unwrap();
        assert_eq!(config.query.features.show(), names.join(","));
    }
}

#[test]
fn mimir_runtime_files_load_with_harmless_limits_and_aliases() {
    let text = "overrides:\n  t:\n    ingestion_tenant_shard_size: 3\n    results_cache_ttl: 7d\n\
                \u{20}   compactor_blocks_retention_period: 30d\n";
    let (config, warnings) = read(text).unwrap();
    let retention = config.limits_of(&TenantId::new("t").unwrap()).retention_ms();
    assert_eq!((retention, warnings.len()), (Some(30 * 86_400_000), 2), "{warnings:?}");
    for section in ["limits", "overrides: {t"] {
        let end = if section == "limits" { "" } else { "}" };
        let text = format!("{section}: {{compactor_blocks_retention_period: 30d, retention: 3d}}{end}\n");
        assert!(read(&text).unwrap_err().contains("retention is already set in line 1"), "{text}");
    }
}

#[test]
fn a_retention_at_the_wrong_depth_is_an_error() {
    for (overrides, key) in [
        ("t: {limits: {retention: 10y}}", "limits"),
        ("other: {retention: 1d, t: {retention: 10y}}", "t"),
        ("tenants: {t: {<<: {compactor_blocks_retention_period: 10y}}}", "t"),
    ] {
        let error = read(&format!("limits: {{retention: 1d}}\noverrides: {{{overrides}}}\n")).unwrap_err();
        assert!(
            error.starts_with("line 2: overrides of ") && error.contains(&format!("unknown key {key:?}")),
            "{error}"
        );
    }
}

#[test]
fn overrides_inherit_the_limits_of_the_file() {
    let text = "overrides:\n  team-a:\n    max_global_series_per_user: 5\n    ruler_tenant_shard_size: 7\n\
                limits:\n  max_label_value_length: 99\n";
    let (config, warnings) = read(text).unwrap();
    let team = config.limits_of(&TenantId::new("team-a").unwrap());
    assert_eq!((team.max_global_series_per_user, team.max_label_value_length), (5, 99));
    let other = config.limits_of(&TenantId::anonymous());
    assert_eq!((other.max_global_series_per_user, other.max_label_value_length), (2_000_000, 99));
    assert!(warnings.len() == 1 && warnings[0].contains("ruler_tenant_shard_size"), "{warnings:?}");
    assert!(read("overrides:\n  a/b:\n    max_label_value_length: 1\n").unwrap_err().contains("line 3"));
}

#[test]
fn generated_overrides_load() {
    let text = "overrides:\n  a:\n    max_global_series_per_user: 3e+06\n    ingestion_rate: null\n  b: null\n";
    let config = read(text).unwrap().0;
    let limits = config.limits_of(&TenantId::new("a").unwrap());
    assert_eq!((limits.max_global_series_per_user, limits.ingestion_rate), (3_000_000, 0.0));
}

#[test]
fn flags_override_the_file_and_are_validated() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("m.yaml");
    std::fs::write(&file, "shards: 3\nzone: a\n").unwrap();
    let flag = |key: &str, text: &str| vec![(key.to_owned(), text.to_owned())];
    let loaded = Config::load(Some(&file), NO_VARIABLES, &flag("shards", "5")).unwrap();
    assert_eq!((loaded.config.shards, loaded.config.zone.as_str()), (5, "a"));
    let message = Config::load(None, NO_VARIABLES, &flag("shards", "0")).unwrap_err().to_string();
    assert_eq!(message, "flag --shards: must be from 1 to 4096, is 0");
    let message = Config::load(None, NO_VARIABLES, &flag("query.timeout", "soon")).unwrap_err().to_string();
    assert!(message.starts_with("flag --query-timeout: expected a duration"), "{message}");
    assert!(
        Config::load(None, NO_VARIABLES, &flag("query.max_bytes", "3GiB")).is_err(),
        "exceeds query.max_total_bytes"
    );
    assert!(Config::load(None, NO_VARIABLES, &flag("external_url", "https://m.example/store/")).is_ok());
    for text in ["m.example", "m.example:9009", "file:///m", "https://"] {
        let message = Config::load(None, NO_VARIABLES, &flag("external_url", text)).unwrap_err().to_string();
        assert!(message.starts_with("flag --external-url: expected a URL such as"), "{message}");
    }
    assert!(Config::load(Some(&dir.path().join("none.yaml")), NO_VARIABLES, &[]).is_err());
}

#[test]
fn flags_override_variables_which_override_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("m.yaml");
    let variables = |name: &str| match name {
        "METROLITH_QUERY_TIMEOUT" => Some("7s".to_owned()),
        "METROLITH_SHARDS" => Some("5".to_owned()),
        "METROLITH_ZONE" => Some(String::new()),
        "PASSWORD" => Some("a: '#${1}".to_owned()),
        // Kubernetes sets this for a service named metrolith.
        "METROLITH_PORT" => Some("tcp://10.0.0.1:9009".to_owned()),
        _ => None,
    };
    let alertmanager = "tls_config: {ca_file: '/${METROLITH_SHARDS}/ca'}, basic_auth: {username: u, password: '${PASSWORD}'}, alert_relabel_configs: [{target_label: a, replacement: '${PASSWORD}'}]";
    let text = format!(
        "shards: 3\nquery: {{timeout: 1s}}\nnode_name: ${{PASSWORD}}\nexternal_labels: {{a: '$${{PASSWORD}}'}}\n\
         alerting: {{alertmanagers: [{{{alertmanager}}}]}}\n"
    );
    std::fs::write(&file, text).unwrap();
    let flags = [("shards".to_owned(), "6".to_owned())];
    let config = Config::load(Some(&file), &variables, &flags).unwrap().config;
    assert_eq!((config.shards, config.query.timeout.as_secs(), config.zone.as_str()), (6, 7, ""));
    assert_eq!((config.node_name.as_str(), config.external_labels["a"].as_str()), ("a: '#${1}", "${PASSWORD}"));
    let alertmanager = &config.alerting.alertmanagers[0];
    assert_eq!(alertmanager.basic_auth.as_ref().unwrap().password.0, "a: '#${1}");
    assert_eq!(alertmanager.tls_config.ca_file.as_deref(), Some(Path::new("/5/ca")));
    assert_eq!(alertmanager.alert_relabel_configs[0].replacement, "${PASSWORD}", "a capture group");
}

fn load(text: &str, variables: Variables<'_>, flags: &[(&str, &str)]) -> Result<LoadedConfig, Error> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let flags: Vec<_> = flags.iter().map(|(key, text)| (key.to_string(), text.to_string())).collect();
    Config::load(Some(file.path()), variables, &flags)
}

#[test]
fn overrides_inherit_the_limits_of_flags_and_variables_except_retention() {
    let text = "overrides: {a: {request_rate: 1}, b: {retention: 2d}, c: {ha_max_clusters: 2}}";
    let variables = |name: &str| (name == "METROLITH_LIMITS_REQUEST_RATE").then(|| "7".to_owned());
    let LoadedConfig { config, warnings, .. } = load(text, &variables, &[("limits.retention", "1d")]).unwrap();
    let limits = config.overrides.values().map(|limits| (limits.request_rate, limits.retention.as_secs() / 86_400));
    assert_eq!(limits.collect::<Vec<_>>(), [(1.0, 0), (7.0, 2), (7.0, 0)]);
    assert!(warnings[0].contains("limits.retention") && warnings[0].ends_with(": a, c"), "{warnings:?}");
    let error = load(text, &variables, &[("limits.retention", "1d"), ("limits.retention_1h", "5y")]).map(drop);
    assert!(error.unwrap_err().to_string().contains("inherit limits.retention_1h only from the file"));
}

#[test]
fn a_variable_may_have_a_default() {
    let variables = |name: &str| name.strip_prefix("IS_").map(str::to_owned);
    let zone = |text: &str| load(&format!("zone: '{text}'"), &variables, &[]).map(|loaded| loaded.config.zone);
    assert_eq!(zone("${IS_a:-x} ${IS_:-b} ${NONE:-c:1}${NONE:-} $${NONE:-d}").unwrap(), "a b c:1 ${NONE:-d}");
    for text in ["${NONE:x}", "${IS_a:?x}", "${NONE:-${IS_a}}"] {
        assert!(zone(text).unwrap_err().to_string().contains("line 1: zone: expected ${NAME}"), "{text}");
    }
}

#[test]
fn a_path_must_not_start_with_a_tilde() {
    for text in [
        "data_dir: ~/data",
        "bucket: ~/bucket",
        "bucket: file://~/bucket",
        "web_config_file: ~ada/web.yml",
        "rule_files: [a.yml, ~/*.yml]",
        "grpc_tls: {cert_file: a, key_file: ~/b, ca_file: c}",
        "alerting: {alertmanagers: [{tls_config: {ca_file: ~/ca}}]}",
    ] {
        let message = load(text, NO_VARIABLES, &[]).map(drop).unwrap_err().to_string();
        assert!(message.contains("line 1") && message.contains("~ is not expanded"), "{message}");
    }
    assert!(load("", NO_VARIABLES, &[("data_dir", "~/data")]).is_err());
    assert!(load("data_dir: ./~/data", NO_VARIABLES, &[]).is_ok());
}

#[test]
fn errors_name_the_origin_of_the_value() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("m.yaml");
    let load = |text: &str, variables: Variables<'_>| {
        std::fs::write(&file, text).unwrap();
        Config::load(Some(&file), variables, &[]).unwrap_err().to_string()
    };
    for (text, expected) in [
        ("zone: a\nshards: 0\n", "line 2: shards: must be from 1 to 4096, is 0"),
        (
            "\noverrides:\n  a: {max_label_names_per_series: 0}\n",
            "line 3: overrides.a.max_label_names_per_series: must be",
        ),
        ("zone: ${NONE}\n", "line 1: zone: environment variable NONE is not set"),
        (
            "zone: a\nalerting: {alertmanagers: [{path_prefix: '${NONE}'}]}\n",
            "line 2: alerting: environment variable NONE",
        ),
        ("zone: a\nalerting: {alertmanagers: [{scheme: ftp}]}\n", "line 2: alerting: scheme: expected http or https"),
        ("zone: a\nzone: b\n", "line 2: zone: this key is already set in line 1"),
    ] {
        let message = load(text, NO_VARIABLES);
        assert!(message.starts_with(&format!("configuration {}: {expected}", file.display())), "{message}");
    }
    let message = load("shards: 3\n", &|name| (name == "METROLITH_SHARDS").then(|| "0".to_owned()));
    assert_eq!(message, "environment variable METROLITH_SHARDS: must be from 1 to 4096, is 0");
}

#[test]
fn a_bucket_directory_becomes_a_file_url() {
    let bucket = |text: &str| {
        let flags = [("bucket".to_owned(), text.to_owned())];
        Config::load(None, NO_VARIABLES, &flags).unwrap().config.bucket
    };
    let working_dir = std::env::current_dir().unwrap();
    for text in ["file://history", "./history", "history"] {
        assert_eq!(bucket(text), format!("file://{}/history", working_dir.display()));
    }
    assert_eq!(bucket("backups/12:00"), format!("file://{}/backups/12:00", working_dir.display()));
    for text in ["", " ", "s3:b", "s3//b", "minio:9000/b", "~/b", "$BUCKET"] {
        assert_eq!(bucket_url(text).unwrap(), text);
    }
    assert_eq!(bucket("/mnt/history"), "file:///mnt/history");
    assert_eq!(["s3:/b", "s3://b/c", "file://"].map(bucket), ["s3:/b", "s3://b/c", "file://"]);
}

#[test]
fn tls_between_nodes_needs_all_of_its_files() {
    let tls = |text: &str| {
        let mut config = read(&format!("grpc_tls: {{{text}}}\n")).unwrap().0;
        config.validate().map_err(|e| e.to_string())
    };
    assert_eq!(tls("cert_file: a, key_file: b, ca_file: c, server_name: d"), Ok(()));
    for (settings, missing) in [
        ("cert_file: a, key_file: b, ca_file: c", "server_name"),
        ("cert_file: a, key_file: b", "ca_file"),
        ("ca_file: c", "cert_file"),
        ("server_name: d", "cert_file"),
    ] {
        let message = tls(settings).unwrap_err();
        assert!(message.starts_with(&format!("setting grpc_tls.{missing}: is empty")), "{message}");
    }
}

#[test]
fn features_use_prometheus_names() {
    let (config, _) = read("query:\n  features: promql-delayed-name-removal,use-start-timestamps\n").unwrap();
    let is_enabled = |feature| config.query.features.has(feature);
    assert!(
        is_enabled(Feature::DelayedNameRemoval)
            && is_enabled(Feature::UseStartTimestamps)
            && !is_enabled(Feature::FillModifiers)
    );
    let message = read("query:\n  features: promql-fill-modifiers\n").unwrap_err();
    assert!(message.contains("line 2: query.features: unknown feature"), "{message}");
    assert!(message.contains("did you mean \"promql-binop-fill-modifiers\""), "{message}");
    assert_eq!(read(&Config::default().to_yaml()).unwrap().0, Config::default());
}

#[test]
fn every_setting_is_documented() {
    let page = docs::markdown();
    for (key, flag, help) in docs::flags() {
        assert!(page.contains(&format!("| `{key}` |")), "{key}");
        assert!(!flag.contains(['.', '_']) && help.len() > 10, "{key}: {help}");
    }
}

#[test]
fn printed_values_are_read_back_unchanged() {
    for zone in ["eu-1", "a: b", "a #1", "*a", "[::1]:9009", "null", "\"a\"\nb"] {
        let printed = Config { zone: zone.to_owned(), ..Config::default() }.to_yaml();
        let line = printed.lines().find(|line| line.starts_with("zone:")).unwrap();
        assert_eq!(read(line).unwrap().0.zone, zone);
    }
}

#[test]
fn roles_are_all_or_a_list() {
    let loaded = Config::load(None, &|_| None, &[("roles".to_owned(), "all".to_owned())]).unwrap();
    assert_eq!((loaded.config.role_set, loaded.warnings.len()), (RoleSet::ALL, 0));
    for text in ["roles: [compact, query]", "roles: query, compact"] {
        assert_eq!(read(text).unwrap().0.to_flags()["roles"], "query,compact");
    }
    assert!(read("roles: []").unwrap_err().contains("expected all, or any of ingest, query, compact, rule"));
    assert!(read("roles: rule").unwrap_err().contains("rule needs ingest"));
}

#[test]
fn booleans_ignore_case_and_an_empty_log_level_is_the_default() {
    let config = read("enable_admin_api: True\nlog:\n  level:\n").unwrap().0;
    assert_eq!((config.enable_admin_api, config.log.level.directives()), (true, "info"));
}

#[test]
fn join_accepts_a_list_and_strips_url_schemes() {
    let mut config = read("join: ['http://a:1/', 'b:2']").unwrap().0;
    config.fill_defaults().unwrap();
    assert_eq!(config.join, "a:1,b:2");
}

#[test]
fn a_pasted_non_breaking_space_is_named_once() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for text in ["limits:\n~~retention: 1d", "shards: 1\nzone:~a\njoin: b", "external_labels:\n  ~a: b"] {
        std::fs::write(file.path(), text.replace('~', "\u{a0}")).unwrap();
        let loaded = Config::load(Some(file.path()), NO_VARIABLES, &[]);
        let said = loaded.map_or_else(|error| error.to_string(), |loaded| loaded.warnings.concat());
        assert_eq!(said.matches("line 2 has a non-breaking space").count(), 1, "{text}: {said}");
    }
}

#[test]
fn a_bucket_that_may_lack_its_scheme_gets_a_warning() {
    let warning = |bucket: &str| crate::new_directory_warning("bucket", bucket);
    assert!(warning("acme/live").unwrap().contains("/acme/live: write s3://acme/live"));
    for bucket in ["", "./acme", "../acme", "/acme", "s3://acme/live", "file://acme"] {
        assert_eq!(warning(bucket), None, "{bucket}");
    }
}

#[test]
fn retention_period_suggests_retention() {
    let known = ["limits.retention", "limits.retention_size"];
    for key in ["retention_period", "limits.retention_period"] {
        let message = crate::unknown_key_message(key, &known);
        assert!(message.ends_with("did you mean \"limits.retention\"?"), "{message}");
    }
}
