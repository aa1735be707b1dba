//! Python programs: readers of the table, clients of the API.

use std::path::PathBuf;
use std::process::Command;

pub(crate) use metrolith::testkit::python_with as find_with;

use super::root;

/// Finds a Python interpreter with the table readers installed.
pub(crate) fn find() -> Option<PathBuf> {
    find_with("duckdb, deltalake, polars")
}

/// Runs `tests/<script>` and parses its output as JSON.
pub(crate) fn run(python: &PathBuf, script: &str, args: &[&str], env: &[(&str, &str)]) -> serde_json::Value {
    let mut command = Command::new(python);
    command.arg(root().join("tests").join(script)).args(args).envs(env.iter().copied());
    let out = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{script} {args:?} failed:\n{stderr}");
    serde_json::from_slice(&out.stdout).unwrap_or_else(|e| panic!("{script} {args:?}: {e}\n{stderr}"))
}
