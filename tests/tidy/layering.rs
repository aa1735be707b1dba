//! Enforces the order of the modules within a crate. Cargo enforces that of the crates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use crate::source::{self, Source};

/// Stands for all modules of a crate that its row does not name.
const REST: &str = "*";

/// For each crate with several layers, its top-level modules in dependency order. The empty name is `metrolith`.
const LAYERS: [(&str, &[&str]); 13] = [
    ("model", &["error", "codec", REST, "promql", "chunk"]),
    ("formats", &["proto", "exposition", "known"]),
    ("env", &["memory", REST, "problems", "tls"]),
    ("storage", &["head", "block"]),
    ("config", &["yaml", "ignored", REST, "telemetry"]),
    ("net", &["http_client", "discovery"]),
    ("rules", &["template", REST, "alertmanager"]),
    ("raft", &["peers", REST]),
    ("catalog", &["store", "meta"]),
    ("ingest", &["relabel", REST, "compact"]),
    ("scrape", &[REST, "sending"]),
    ("api", &["operator", "health", REST]),
    ("", &["node", "cli", TEST_ONLY_MODULE]),
];

/// Folders whose files must not import each other in a circle.
const WITHOUT_CIRCLES: [&str; 6] = ["alerting/", "api/", "net/", "formats/exposition/", "ingest/relabel", "scrape/"];
/// Modules within those folders to which that does not apply.
const WITH_CIRCLES: [&str; 3] = ["health", "operator", "sending"];

/// The module that only tests, benches and fuzz targets may use.
const TEST_ONLY_MODULE: &str = "testkit";

/// The 1-based line of an import and the top-level module it refers to.
type Import = (usize, String);

/// Returns the line and top-level module of every `crate::` path in `code`.
fn imports(code: &str) -> Vec<Import> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("crate::") {
        let before = code[..at].chars().next_back();
        if before.is_some_and(|c| c.is_alphanumeric() || c == '_') {
            continue;
        }
        let line = code[..at].matches('\n').count() + 1;
        let rest = &code[at + "crate::".len()..];
        if let Some(group) = rest.trim_start().strip_prefix('{') {
            found.extend(first_segments(group).into_iter().map(|segment| (line, segment)));
        } else {
            found.push((line, ident(rest)));
        }
    }
    found
}

/// Returns the first path segment of each member of a `use` list. `group` starts after the opening brace:
/// `a::b, c::{d, e}, f}` gives `a`, `c` and `f`.
fn first_segments(group: &str) -> Vec<String> {
    let (mut segments, mut depth, mut expects_segment) = (Vec::new(), 0, true);
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => expects_segment = true,
            c if expects_segment && (c.is_alphanumeric() || c == '_') => {
                segments.push(ident(&group[at..]));
                expects_segment = false;
            }
            _ => {}
        }
    }
    segments
}

fn ident(text: &str) -> String {
    text.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// Lines where `super::super::…` climbs to the crate's root, which would hide an import from this test.
fn super_paths_to_root(source: &Source) -> Vec<usize> {
    let depth = source.module().len();
    let root_prefix = "super::".repeat(depth);
    let line_count = source.lines_before_tests();
    let lines = source.code.lines().take(line_count).enumerate();
    lines.filter(|(_, line)| line.replace(' ', "").contains(&root_prefix)).map(|(at, _)| at + 1).collect()
}

/// Returns the reason why `module` of a crate must not import `target` of the same crate, if any.
fn violation(crate_name: &str, module: &str, target: &str, in_test: bool) -> Option<String> {
    let (_, order) = LAYERS.iter().find(|(name, _)| *name == crate_name)?;
    let position = |name: &str| order.iter().position(|layer| *layer == name);
    let layer_of = |name: &str| position(name).or_else(|| position(REST));
    let (Some(module_layer), Some(target_layer)) = (layer_of(module), layer_of(target)) else {
        return Some(format!("{module} or {target} is missing in LAYERS; another crate is imported by its own name"));
    };
    if module_layer == target_layer {
        return None;
    }
    if target == TEST_ONLY_MODULE {
        return (!in_test).then(|| format!("{TEST_ONLY_MODULE} is for tests"));
    }
    // `ingest` connects heads and blocks.
    if crate_name == "storage" && !in_test {
        return Some(format!("{module} must not import {target}"));
    }
    (target_layer > module_layer).then(|| format!("{target} is listed after {module}"))
}

#[test]
fn a_module_imports_only_from_earlier_modules() {
    let mut violations = Vec::new();
    for source in source::all() {
        let module = source.module()[0];
        if ["lib", "main", "build"].contains(&module) || source.crate_name() == "fixtures" {
            continue;
        }
        let lines_before_tests = source.lines_before_tests();
        for (line, target) in imports(&source.code) {
            if let Some(reason) = violation(source.crate_name(), module, &target, line > lines_before_tests) {
                violations.push(format!("{}:{line}: imports crate::{target}: {reason}", source.path));
            }
        }
        for line in super_paths_to_root(source) {
            violations.push(format!("{}:{line}: write crate::, not super::", source.path));
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn no_folder_repeats_the_name_of_its_crate() {
    let repeats = source::all().iter().filter(|source| source.module()[0] == source.crate_name());
    assert_eq!(Vec::from_iter(repeats.map(|source| &source.path)), [""; 0]);
}

/// Settings are plain values. Only `telemetry` acts on them.
#[test]
fn settings_import_no_clock_or_disk() {
    let is_setting = |source: &&Source| source.crate_name() == "config" && source.module()[0] != "telemetry";
    for source in source::all().iter().filter(is_setting) {
        let code = Vec::from_iter(source.code.lines().take(source.lines_before_tests())).join("\n");
        let code = code.replace("metrolith_env::memory", "");
        assert!(!code.contains("metrolith_env"), "{} imports more of metrolith_env than memory", source.path);
    }
}

/// Equal inputs must give equal results on every node.
#[test]
fn rules_import_no_clock_network_or_setting() {
    let is_rule = |source: &&Source| source.crate_name() == "rules" && source.module()[0] != "alertmanager";
    for source in source::all().iter().filter(is_rule) {
        let code = Vec::from_iter(source.code.lines().take(source.lines_before_tests())).join("\n");
        let code = code.replace("metrolith_config::yaml", "").replace("metrolith_config::ignored", "");
        for name in ["metrolith_env", "metrolith_net", "metrolith_config"] {
            assert!(!code.contains(name), "{} imports {name}", source.path);
        }
    }
}

#[test]
fn finds_imports_however_they_are_written() {
    let code = source::code_of(
        "use crate::error::Kind;\nuse crate::{\n    head::{self, Head},\n    model,\n};\n// crate::api\n\
         fn f() { let x = \"crate::api\"; crate::raft::go(r#\"crate::api\"#, 'c', \"\\\"crate::api\"); }\n\
         macro_rules! m { () => { $crate::store::get() } }\nlet mycrate::x = 'a; crate::node::run();",
    );
    let found: Vec<(usize, String)> = imports(&code);
    let expected = [(1, "error"), (2, "head"), (2, "model"), (7, "raft"), (8, "store"), (9, "node")];
    assert_eq!(found.iter().map(|(line, name)| (*line, name.as_str())).collect::<Vec<_>>(), expected);
}

#[test]
fn every_kind_of_forbidden_import_is_detected() {
    for (crate_name, module, target, in_test, is_allowed) in [
        ("ingest", "compact", "pipeline", false, true),
        ("ingest", "pipeline", "Origin", false, true),
        ("ingest", "pipeline", "compact", true, false),
        ("config", "settings", "telemetry", false, false),
        ("storage", "block", "head", false, false),
        ("", "node", "testkit", true, true),
        ("", "node", "testkit", false, false),
        ("", "node", "model", false, false),
    ] {
        assert_eq!(violation(crate_name, module, target, in_test).is_none(), is_allowed, "{module} imports {target}");
    }
}

/// The modules that each module imports.
type ImportGraph = BTreeMap<String, BTreeSet<String>>;

/// Returns which of `modules` the paths in `code`, the code of `module`, lead to.
fn imported_modules(module: &str, code: &str, modules: &BTreeSet<String>) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    static PREFIX: LazyLock<regex::Regex> = LazyLock::new(|| regex::Regex::new(r"\b(\w+::)+").unwrap());
    for prefix in PREFIX.find_iter(code) {
        if code[..prefix.start()].ends_with("pub(in ") {
            continue;
        }
        let rest = &code[prefix.end()..];
        for last in rest.strip_prefix('{').map_or_else(|| vec![ident(rest)], first_segments) {
            let mut path: Vec<&str> = module.split("::").collect();
            for segment in prefix.as_str().split_terminator("::").chain([last.as_str()]) {
                match segment {
                    "crate" => path.clear(),
                    "super" => drop(path.pop()),
                    "self" => {}
                    name => path.push(name),
                }
            }
            found.extend((1..=path.len()).rev().map(|end| path[..end].join("::")).find(|path| modules.contains(path)));
        }
    }
    found.remove(module);
    found
}

/// Returns the part of `graph` that lies on or between circles.
fn circles(mut graph: ImportGraph) -> ImportGraph {
    loop {
        let before = graph.clone();
        graph.values_mut().for_each(|imports| imports.retain(|import| before.contains_key(import)));
        graph.retain(|module, imports| !imports.is_empty() && before.values().any(|other| other.contains(module)));
        if graph == before {
            return graph;
        }
    }
}

#[test]
fn files_do_not_import_each_other_in_a_circle() {
    for folder in WITHOUT_CIRCLES {
        let mut sources = Vec::from_iter(source::all());
        sources.retain(|source| source.path.starts_with(&format!("src/{folder}")));
        sources.retain(|source| !WITH_CIRCLES.contains(&source.module()[0]));
        assert!(!sources.is_empty(), "{folder}");
        let modules = sources.iter().map(|source| source.module().join("::")).collect();
        let imports_of = |source: &Source| {
            let code: Vec<&str> = source.code.lines().take(source.lines_before_tests()).collect();
            let module = source.module().join("::");
            (module.clone(), imported_modules(&module, &code.join("\n"), &modules))
        };
        assert_eq!(circles(sources.into_iter().map(imports_of).collect()), ImportGraph::new());
    }
}

#[test]
fn the_replicated_state_does_not_import_the_ruler() {
    let modules = BTreeSet::from(["ruler", "Ruler"].map(str::to_owned));
    let imports_ruler = |folder: &str| {
        let files = source::all().iter().filter(|source| source.path.starts_with(folder) && !source.is_test_file());
        let files = files.filter(|s| !imported_modules(&s.module().join("::"), &s.code, &modules).is_empty());
        Vec::from_iter(files.map(|source| source.path.as_str()))
    };
    assert_eq!(imports_ruler("src/alerting/replicated/"), [""; 0]);
    assert!(!imports_ruler("src/alerting/ruler/").is_empty());
}

#[test]
fn a_circle_through_a_parent_is_detected() {
    let files = [("a", "use b::B;"), ("a::b", "crate::a::c::f()"), ("a::c", "use super::{A, d};"), ("a::d", "X::y()")];
    let modules = files.iter().map(|(module, _)| (*module).to_owned()).collect();
    let graph = files.map(|(module, code)| (module.to_owned(), imported_modules(module, code, &modules)));
    assert_eq!(circles(graph.into()).into_keys().collect::<Vec<_>>(), ["a", "a::b", "a::c"]);
}
