//! Source hygiene: module documentation, file and function lengths, format descriptions and document links.

#![allow(clippy::unwrap_used, reason = "test code, helpers included")]

mod crates;
mod documents;
mod layering;
#[path = "../source/mod.rs"]
mod source;

use crate::source::Source;

/// The maximum length of a file, excluding inline tests.
const MAX_FILE_LINES: usize = 700;
const MAX_FUNCTION_LINES: usize = 100;
/// Files longer than this must document `*Invariants:*` and `*Not here:*`.
const LONG_FILE_LINES: usize = 150;

/// Files and functions exempt from the limits, with their current length. Growth fails the test, and a reduction must
/// be recorded here.
const RATCHET: [(&str, usize); 0] = [];

/// Modules that define a binary format. Each includes a `format.md` in its documentation.
const FORMATS: [&str; 5] = ["model/chunk", "raft", "storage/head", "storage/block", "catalog/store"];

#[test]
fn every_module_has_a_module_comment() {
    let mut problems = Vec::new();
    for source in source::all().iter().filter(|s| !s.is_test_file()) {
        // An included format description may come first.
        if !source.text.starts_with("//! ") && !source.text.starts_with("#![doc = include_str!") {
            problems.push(format!("{}: the first line must describe the module: `//! …`", source.path));
            continue;
        }
        let module_comment: String = source
            .text
            .lines()
            .take_while(|l| l.starts_with("//!") || l.starts_with("#!["))
            .collect::<Vec<_>>()
            .join("\n");
        if source.lines_before_tests() > LONG_FILE_LINES {
            for word in ["*Invariants:*", "*Not here:*"] {
                if !module_comment.contains(word) {
                    problems.push(format!("{}: the module comment of a file this long needs {word}", source.path));
                }
            }
        }
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[test]
fn files_and_functions_stay_within_their_length_limits() {
    let sources = source::all();
    let mut files: Vec<(String, usize)> =
        sources.iter().filter(|s| !s.is_test_file()).map(|s| (s.path.clone(), s.lines_before_tests())).collect();
    let mut functions: Vec<(String, usize)> = sources.iter().flat_map(functions).collect();
    files.sort_by_key(|(_, lines)| *lines);
    functions.sort_by_key(|(_, lines)| *lines);
    report("files", &files);
    report("functions", &functions);

    let mut problems = Vec::new();
    let above_limit = |sizes: &[(String, usize)], limit: usize| {
        sizes.iter().filter(|(_, lines)| *lines > limit).cloned().collect::<Vec<_>>()
    };
    let large: Vec<_> = [above_limit(&files, MAX_FILE_LINES), above_limit(&functions, MAX_FUNCTION_LINES)].concat();
    for (name, lines) in &large {
        match RATCHET.iter().find(|(known, _)| known == name) {
            None => problems.push(format!("{name} has {lines} lines: split it up")),
            Some((_, limit)) if lines > limit => {
                problems.push(format!("{name} has grown from {limit} to {lines} lines"))
            }
            Some((_, limit)) if lines < limit => {
                problems.push(format!("{name} has shrunk to {lines} lines: update RATCHET"))
            }
            Some(_) => {}
        }
    }
    for (name, _) in RATCHET.iter().filter(|(known, _)| !large.iter().any(|(name, _)| name == known)) {
        problems.push(format!("{name} is small enough now: remove it from RATCHET"));
    }
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

fn report(kind: &str, sizes: &[(String, usize)]) {
    let quantile = |percent: usize| sizes.get(sizes.len() * percent / 100).map_or(0, |(_, lines)| *lines);
    println!("{} {kind}: median {} lines, p90 {}, largest:", sizes.len(), quantile(50), quantile(90));
    for (name, lines) in sizes.iter().rev().take(5) {
        println!("  {lines:>4} {name}");
    }
}

/// Every function outside tests with its number of lines, named `path:function`.
fn functions(source: &Source) -> Vec<(String, usize)> {
    let line_count = source.lines_before_tests();
    let lines: Vec<&str> = source.code.lines().take(line_count).collect();
    let mut found = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        let Some(name) = function_name(line) else { continue };
        let mut depth = 0;
        for (end, body) in lines.iter().enumerate().skip(at) {
            depth += body.matches('{').count();
            let opened = depth > 0;
            depth -= body.matches('}').count().min(depth);
            // A declaration without a body ends at its semicolon.
            if (opened && depth == 0) || (!opened && body.trim_end().ends_with(';')) {
                found.push((format!("{}:{name}", source.path), end - at + 1));
                break;
            }
        }
    }
    found
}

fn function_name(line: &str) -> Option<String> {
    let mut words = line.split_whitespace();
    let word = words.find(|w| {
        !(w.starts_with("pub") || ["const", "async", "unsafe", "extern", "crate)", "super)", "in"].contains(w))
    })?;
    let name = (word == "fn").then(|| words.next())??;
    Some(name.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect())
}

#[test]
fn measures_functions() {
    let text = "pub(crate) async fn long(\n    a: u8,\n) -> u8 {\n    if a { \"}}}\" }\n    1\n}\ntrait T {\n    fn none(&self);\n}\n\
                #[cfg(test)]\nmod tests {\n    fn hidden() {}\n}\n";
    let source = Source { path: "src/x.rs".into(), text: text.into(), code: source::code_of(text) };
    assert_eq!(functions(&source), [("src/x.rs:long".to_owned(), 6), ("src/x.rs:none".to_owned(), 1)]);
    assert_eq!(source.lines_before_tests(), 9);
}

#[test]
fn formats_are_described_beside_their_code() {
    for module in FORMATS {
        let path = source::root().join("src").join(module).join("format.md");
        assert!(path.exists(), "src/{module}/format.md must describe the bytes src/{module} writes");
        let included = source::all().iter().any(|s| {
            s.path.starts_with(&format!("src/{module}/"))
                && s.text.contains("include_str!")
                && s.text.contains("format.md")
        });
        assert!(included, "src/{module}/format.md must be part of the module's documentation (include_str!)");
    }
}

#[test]
fn every_scenario_of_the_simulator_runs() {
    let listed = std::fs::read_to_string(source::root().join("tests/simulate/scenarios.rs")).unwrap();
    let files = source::all().iter().filter(|source| source.path.starts_with("src/testkit/sim/"));
    let lines = files.filter(|source| source.path.ends_with("_tests.rs")).flat_map(|source| source.code.lines());
    let names: Vec<String> = lines.filter(|line| line.starts_with("pub async fn")).filter_map(function_name).collect();
    assert!(!names.is_empty());
    for name in names {
        assert!(listed.split_whitespace().any(|word| word == name), "add {name} to tests/simulate/scenarios.rs");
    }
}
