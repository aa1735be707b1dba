//! The Dockerfile: the files it copies exist, and it runs the binary it builds.

use super::*;

/// Returns the instructions and their arguments, with continuation lines joined.
fn instructions() -> Vec<(String, String)> {
    let text = text("Dockerfile").replace("\\\n", " ");
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let split = lines.map(|line| line.split_once(' ').unwrap_or_else(|| panic!("{line}")));
    split.map(|(keyword, rest)| (keyword.to_owned(), rest.split_whitespace().collect::<Vec<_>>().join(" "))).collect()
}

fn arguments_of(keyword: &str) -> Vec<String> {
    instructions().into_iter().filter(|(w, _)| w == keyword).map(|(_, rest)| rest).collect()
}

/// Returns the arguments of an instruction that must occur exactly once.
fn single_instruction(keyword: &str) -> String {
    let mut found = arguments_of(keyword);
    assert_eq!(found.len(), 1, "{keyword}: {found:?}");
    found.remove(0)
}

fn parse_exec_form(json: &str) -> Vec<String> {
    serde_json::from_str(json).unwrap_or_else(|e| panic!("{json}: {e}: use the exec form, the image has no shell"))
}

#[test]
fn images_are_pinned_and_the_compiler_is_new_enough() {
    for image in arguments_of("ARG").iter().filter(|argument| !argument.starts_with("METROLITH_REVISION=")) {
        assert_pinned(image.split_once('=').unwrap().1);
    }
    for from in arguments_of("FROM") {
        assert!(from.starts_with("${"), "{from}: named by an ARG, so that a digest can be given");
    }
    let manifest = include_str!("../../../Cargo.toml");
    let min_version = manifest.lines().find_map(|l| l.strip_prefix("rust-version = ")).unwrap().trim_matches('"');
    assert!(arguments_of("ARG")[0].contains(&format!("/rust:{min_version}.")), "Cargo.toml requires {min_version}");
}

#[test]
fn the_build_context_contains_all_sources() {
    let ignored = text("Dockerfile.dockerignore");
    let allowed: Vec<&str> = ignored.lines().filter_map(|line| line.strip_prefix('!')).collect();
    assert!(ignored.lines().any(|line| line == "*"));
    let mut copied = Vec::new();
    for copy in arguments_of("COPY").iter().filter(|copy| !copy.starts_with("--from")) {
        let mut sources: Vec<&str> = copy.split(' ').collect();
        sources.pop();
        for source in sources {
            assert!(support::root().join(source).exists() && allowed.contains(&source), "{source}");
            copied.push(source.to_owned());
        }
    }
    // Cargo rejects a manifest whose workspace members are missing.
    let members = include_str!("../../../Cargo.toml").split_once("\nmembers = [").unwrap().1.split_once(']').unwrap().0;
    let files = ["Cargo.toml", "Cargo.lock", "proto", "src", "ui", "docs/runbook.md"];
    for needed in members.split('"').skip(1).step_by(2).chain(files) {
        assert!(copied.iter().any(|c| std::path::Path::new(needed).starts_with(c)), "{needed} is not copied");
    }
    let build = single_instruction("RUN");
    assert!(
        build.contains("cargo build --profile dist --locked --bin metrolith")
            && build.contains("target/dist/metrolith")
    );
}

#[test]
fn the_image_runs_the_binary_as_an_unprivileged_user() {
    assert_eq!(single_instruction("USER"), format!("{USER}:{USER}"));
    assert_eq!(
        (single_instruction("STOPSIGNAL"), single_instruction("VOLUME")),
        ("SIGTERM".to_owned(), DATA.to_owned())
    );
    assert!(arguments_of("COPY").contains(&format!("--from=build --chown={USER}:{USER} /out/data {DATA}")));
    assert_eq!(parse_exec_form(&single_instruction("ENTRYPOINT")), ["/usr/local/bin/metrolith"]);
    assert!(arguments_of("COPY").contains(&"--from=build /out/metrolith /usr/local/bin/metrolith".to_owned()));
    assert_eq!(single_instruction("EXPOSE"), PORTS.map(|port| port.to_string()).join(" "));
    let config = load_config(&parse_exec_form(&single_instruction("CMD")), None);
    assert_eq!([config.http, config.grpc].map(|a| u64::from(a.port())), PORTS);
    assert_eq!(config.data_dir.to_str(), Some(DATA));
    let health = single_instruction("HEALTHCHECK");
    let command = parse_exec_form(health.split_once("CMD ").unwrap().1);
    assert_eq!(command, ["/usr/local/bin/metrolith", "ready"]);
    let defaults =
        [("DATA_DIR", DATA.to_owned()), ("HTTP", config.http.to_string()), ("GRPC", config.grpc.to_string())];
    assert_eq!(
        single_instruction("ENV"),
        defaults.map(|(key, value)| format!("METROLITH_DEFAULT_{key}={value}")).join(" ")
    );
}
