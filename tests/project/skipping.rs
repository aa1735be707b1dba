//! What the tests say when they lack their data or tools.

use std::os::unix::fs::symlink;
use std::process::Command;

#[test]
fn a_test_without_its_data_says_so_and_fails_only_in_a_ci_that_expects_it() {
    for (data, ci, passes) in [("/no/such/data", false, true), ("/no/such/data", true, false), ("none", true, true)] {
        let mut tests = Command::new(std::env::current_exe().unwrap());
        tests.args(["--ignored", "real_scrapes::"]).env("METROLITH_SHARED", data).env("CI", ci.to_string());
        let output = tests.output().unwrap();
        let says_so = String::from_utf8_lossy(&output.stderr).contains("SKIPPED real_scrapes::");
        assert_eq!((output.status.success(), says_so), (passes, passes), "{output:?}");
    }
}

#[test]
fn a_program_on_the_path_does_not_stand_in_for_a_tool() {
    let (dir, this) = (tempfile::tempdir().unwrap(), std::env::current_exe().unwrap());
    symlink(&this, dir.path().join("helm")).unwrap();
    let mut tests = Command::new(this);
    tests.arg("deploy::helm::").env("PATH", dir.path()).env("METROLITH_TOOLS", "/no/such/tools").env_remove("CI");
    let output = tests.output().unwrap();
    let says_so = String::from_utf8_lossy(&output.stderr).contains("SKIPPED deploy::helm::");
    assert!(output.status.success() && says_so, "{output:?}");
}
