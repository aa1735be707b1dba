//! Python programs: readers of the table, clients of the API.

use std::path::PathBuf;
use std::process::Command;

use super::{missing, root};

/// Finds a Python interpreter with the table readers installed.
pub(crate) fn find() -> Option<PathBuf> {
    find_with("duckdb, deltalake, polars")
}

/// Finds a Python interpreter that can import all of `modules`.
pub(crate) fn find_with(modules: &str) -> Option<PathBuf> {
    let venv_python = root().join("target/tools/venv/bin/python");
    let found = [venv_python, PathBuf::from("python3")].into_iter().find(|python| {
        let import_result = Command::new(python).args(["-c", &format!("import {modules}")]).output();
        import_result.is_ok_and(|out| out.status.success())
    });
    if found.is_none() {
        missing(&format!("Python with {modules}"));
    }
    found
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
