//! The systemd unit: its flags and configuration files, and the findings of `systemd-analyze`.

use std::process::Command;

use super::*;

/// Values of a key of the unit's section `[Service]`.
fn service(key: &str) -> Vec<String> {
    let text = text("systemd/metrolith.service");
    let section = text.split("[Service]\n").nth(1).unwrap().split("\n[").next().unwrap().to_owned();
    section.lines().filter_map(|line| Some(line.strip_prefix(key)?.strip_prefix('=')?.to_owned())).collect()
}

/// The arguments that the unit passes for this value of `METROLITH_FLAGS`.
fn arguments(flags: &str) -> Vec<String> {
    let start = service("ExecStart").remove(0).replace("$METROLITH_FLAGS", flags);
    let mut words = start.split(' ').map(str::to_owned);
    assert_eq!(words.next().as_deref(), Some("metrolith"), "systemd searches /usr/local/bin and /usr/bin");
    words.collect()
}

/// The configuration of a node that the unit starts with this file in /etc/metrolith.
fn node_config(file: &str) -> Config {
    let flags = "--config /etc/metrolith/metrolith.yaml";
    assert_eq!(service("Environment"), [format!("\"METROLITH_FLAGS={flags}\"")]);
    load_config(&arguments(flags), Some(file))
}

#[test]
fn flags_in_the_environment_file_work_without_a_configuration_file() {
    let node = load_config(&arguments("--http 0.0.0.0:9009"), None);
    assert!(node.http.ip().is_unspecified());
    assert_eq!(node.data_dir.to_str(), Some(DATA));
}

#[test]
fn the_single_node_and_cluster_configurations_are_valid() {
    let single = node_config("systemd/metrolith.yaml");
    assert!(single.join.is_empty() && single.http.ip().is_loopback());
    assert_eq!((single.data_dir.to_str(), single.bucket), (Some(DATA), format!("file://{DATA}/bucket")));

    let first = node_config("systemd/cluster.yaml");
    let nodes: Vec<Config> = first
        .join
        .split(',')
        .map(|address| Config { grpc_advertise: address.to_owned(), node_name: address.to_owned(), ..first.clone() })
        .collect();
    assert_eq!(first.grpc_advertise, nodes[0].grpc_advertise, "the file is that of the first node");
    assert_one_cluster(&nodes);
}

#[test]
fn an_upgrade_of_the_package_keeps_only_the_address_of_a_node_in_use() {
    let released = "# The settings of 0.3.0.\nhttp: 0.0.0.0:9009\n\n#bucket: s3://metrics/metrolith\n";
    let with_logins = format!("{released}web_config_file: /etc/metrolith/web.yml\n");
    for (old, has_run, stays_open) in [(released, true, true), (released, false, false), (&with_logins, true, false)] {
        let root = tempfile::tempdir().unwrap();
        let [settings, data, programs] = ["etc/metrolith", "var/lib/metrolith", "bin"].map(|dir| root.path().join(dir));
        for dir in [&settings, &data, &programs] {
            std::fs::create_dir_all(dir).unwrap();
        }
        // The user exists.
        std::os::unix::fs::symlink("/bin/true", programs.join("getent")).unwrap();
        let run = |script: &str, action: &str| {
            let mut command = Command::new("/bin/sh");
            command.arg(path(script)).args([action, "0.3.0"]).env("DPKG_ROOT", root.path());
            let output = command.env("PATH", format!("{}:/usr/bin:/bin", programs.display())).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        };
        let file = settings.join("metrolith.yaml");
        std::fs::write(&file, old).unwrap();
        std::fs::write(data.join(if has_run { "node.json" } else { "other" }), "").unwrap();
        run("debian/preinst", "upgrade");
        std::fs::write(&file, text("systemd/metrolith.yaml")).unwrap();
        run("debian/postinst", "configure");
        let config = Config::load(Some(&file), &|_| None, &[]).unwrap().config;
        assert_eq!(config.http.ip().is_unspecified(), stays_open, "{old} {has_run}");
        assert_eq!(settings.read_dir().unwrap().count(), 1);
    }
}

#[test]
fn settings_that_are_commented_out_exist() {
    for (file, settings) in [("metrolith.yaml", 6), ("cluster.yaml", 2)] {
        let text = text(&format!("systemd/{file}"));
        assert_eq!(
            text.lines().filter(|line| line.starts_with('#') && line.ends_with(':')).count(),
            settings,
            "{file}"
        );
        // Uncomment the settings. Prose comments, which have exactly one space after the `#`, stay comments.
        let uncommented = text.lines().map(|line| {
            line.strip_prefix('#').filter(|rest| !rest.starts_with(' ') || rest.starts_with("  ")).unwrap_or(line)
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, uncommented.collect::<Vec<_>>().join("\n")).unwrap();
        let loaded = Config::load(Some(file.path()), &|_| None, &[]).unwrap();
        assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
    }
}

#[test]
fn the_unit_restarts_on_failure_and_allows_time_for_shutdown() {
    assert_eq!(service("Restart"), ["on-failure"]);
    assert!(service("TimeoutStopSec")[0].parse::<u32>().unwrap() >= 40);
    assert!(service("LimitNOFILE")[0].parse::<u32>().unwrap() >= 65536);
    assert_eq!(service("StateDirectory"), [DATA.strip_prefix("/var/lib/").unwrap()]);
    let users = text("systemd/metrolith.sysusers.conf");
    assert_eq!(users.split(' ').nth(1), Some(service("User")[0].as_str()));
    assert!(service("ProcSubset").is_empty(), "the name of the machine is read from /proc/sys");
}

#[test]
fn the_units_pass_systemd_verify_and_security() {
    let Some(analyze) = support::tool("systemd-analyze") else { return };
    let dir = tempfile::tempdir().unwrap();
    let [node, backup, timer] =
        ["metrolith.service", "metrolith-backup.service", "metrolith-backup.timer"].map(|name| {
            // `systemd-analyze verify` requires the executable to exist.
            let text = text(&format!("systemd/{name}"))
                .replace("ExecStart=metrolith", concat!("ExecStart=", env!("CARGO_BIN_EXE_metrolith")));
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name).display().to_string()
        });
    let security = |unit| ["security", "--offline=true", "--threshold=20", "--no-pager", unit];
    let (node, backup) = (node.as_str(), backup.as_str());
    for arguments in [["verify", "--man=no", node, backup, timer.as_str()], security(node), security(backup)] {
        let out = Command::new(&analyze).args(arguments).output().unwrap();
        let printed = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
        assert!(out.status.success(), "{arguments:?}: {printed}");
        assert!(arguments[0] != "verify" || printed.is_empty(), "{printed}");
    }
}
