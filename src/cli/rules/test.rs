//! `rules test`: runs rule unit tests.

use std::fs::File;
use std::path::Path;
use std::process::ExitCode;

use super::super::columns::printable;
use super::TestArgs;
use super::junit::{self, JunitCase, JunitSuite};
use metrolith_config::yaml::read_text;
use metrolith_model::regexp::Search;
use metrolith_rules::file::{self, FileOptions, GroupSpec};
use metrolith_rules::unit_test::{RunOptions, read, run as run_test};

/// Runs the tests of all files.
pub(super) fn run(args: &TestArgs) -> ExitCode {
    let patterns: Result<Vec<Search>, _> = args.run.iter().map(|pattern| Search::new(pattern)).collect();
    let patterns = match patterns {
        Ok(patterns) => patterns,
        Err(e) => {
            eprintln!("error: --run: {e}");
            return ExitCode::from(2);
        }
    };
    let mut suites = Vec::new();
    for path in &args.files {
        let name = path.display().to_string();
        println!("Unit Testing:  {}", printable(&name));
        let suite = test_file(args, path, &patterns).unwrap_or_else(JunitSuite::load_error);
        let failures: Vec<&String> = suite.failures().collect();
        if failures.is_empty() {
            println!("  SUCCESS");
        } else {
            eprintln!("  FAILED:");
            for failure in failures {
                let text = if args.diff { difference(failure) } else { failure.clone() };
                text.lines().for_each(|line| eprintln!("{}", printable(line)));
            }
        }
        println!();
        suites.push((name, suite));
    }
    if !patterns.is_empty() && suites.iter().all(|(_, suite)| suite.cases.is_empty() && suite.error.is_none()) {
        eprintln!("WARNING: no test was run: none has a name that matches --run");
    }
    if let Some(path) = &args.junit
        && let Err(e) = std::fs::write(path, junit::xml(&suites))
    {
        eprintln!("error: write {}: {e}", path.display());
        return ExitCode::FAILURE;
    }
    let all_passed = suites.iter().all(|(_, suite)| suite.failures().next().is_none());
    if all_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn test_file(args: &TestArgs, path: &Path, patterns: &[Search]) -> Result<JunitSuite, String> {
    let text = File::open(path).and_then(read_text).map_err(|e| e.to_string())?;
    let (ignores_unknown, parse) = (args.parsing.ignore_unknown_fields, args.parsing.options());
    let tests = read(&text, ignores_unknown)?;
    let options =
        FileOptions { ignores_unknown, allows_extensions: args.parsing.extensions, parse, ..FileOptions::default() };
    let mut groups: Vec<GroupSpec> = Vec::new();
    for pattern in &tests.rule_files {
        let found = expand_glob(path, pattern)?;
        if found.is_empty() {
            eprintln!("  WARNING: no file match pattern {}", printable(pattern));
        }
        for path in found {
            let text = File::open(&path).and_then(read_text).map_err(|e| format!("{}: {e}", path.display()))?;
            let with_path =
                |error: String| error.lines().map(|line| format!("{}: {line}\n", path.display())).collect::<String>();
            groups.extend(file::read(&text, options).map_err(with_path)?.all_groups().map(|(_, group)| group.clone()));
        }
    }
    let selected_tests = tests
        .tests
        .iter()
        .filter(|test| patterns.is_empty() || patterns.iter().any(|pattern| pattern.is_match(&test.name)));
    let cases = selected_tests.map(|test| {
        let failures = run_test(&tests, test, &groups, RunOptions { parse });
        JunitCase { name: test.name.clone(), failures }
    });
    Ok(JunitSuite { cases: cases.collect(), error: None })
}

/// Expands a glob pattern relative to the test file.
fn expand_glob(test_file: &Path, pattern: &str) -> Result<Vec<std::path::PathBuf>, String> {
    let resolved = test_file.parent().unwrap_or(Path::new("")).join(pattern);
    let found = glob::glob(&resolved.to_string_lossy()).map_err(|e| format!("{pattern}: {e}"))?;
    found.map(|path| path.map_err(|e| e.to_string())).collect()
}

/// Returns the lines of a failure that differ, marked `-` (expected) and `+` (actual).
fn difference(failure: &str) -> String {
    let Some((head, (expected, actual))) =
        failure.split_once("exp:").and_then(|(head, rest)| Some((head, rest.split_once("got:")?)))
    else {
        return failure.to_owned();
    };
    let lines = |text: &str| -> Vec<String> {
        let trimmed = text.lines().map(|line| line.trim().trim_end_matches(',').to_owned());
        trimmed.filter(|line| !line.is_empty()).collect()
    };
    let (expected, actual) = (lines(expected), lines(actual));
    let missing = expected.iter().filter(|line| !actual.contains(line)).map(|line| format!("        - {line}\n"));
    let unexpected = actual.iter().filter(|line| !expected.contains(line)).map(|line| format!("        + {line}\n"));
    format!("{}\n{}", head.trim_end(), missing.chain(unexpected).collect::<String>())
}
