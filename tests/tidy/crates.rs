//! The lists that must name every crate of the workspace.

use std::fs::read_to_string;

use crate::source;

/// The crates whose code runs in a node.
fn product() -> impl Iterator<Item = &'static String> {
    source::crates().iter().filter(|name| !["fixtures", "macros"].contains(&name.as_str()))
}

fn read(path: &str) -> String {
    read_to_string(source::root().join(path)).unwrap()
}

/// The text of a table in a manifest.
fn table<'a>(manifest: &'a str, name: &str) -> &'a str {
    let rest = manifest.split_once(&format!("\n[{name}]\n")).unwrap().1;
    rest.split_once("\n[").map_or(rest, |(table, _)| table)
}

#[test]
fn every_crate_is_a_member_and_states_its_job() {
    let roots = source::all().iter().filter(|source| source.path.ends_with("/lib.rs") && source.path != "src/lib.rs");
    assert_eq!(roots.clone().count(), source::crates().len());
    for root in roots {
        assert!(root.text.contains("*Invariants:*") && root.text.contains("*Not here:*"), "{}", root.path);
    }
}

/// `dist` inherits the overrides of `release`, so a crate that it omits would be packaged half optimised.
#[test]
fn every_crate_has_its_level_in_each_profile() {
    let manifest = read("Cargo.toml");
    for name in product() {
        for profile in ["dev", "release", "dist"] {
            let packages = table(&manifest, &format!("profile.{profile}.package"));
            assert!(packages.contains(&format!("\nmetrolith-{name} = ")), "add {name} to profile.{profile}.package");
        }
    }
}

#[test]
fn the_architecture_draws_every_crate() {
    let page = read("docs/internals/architecture.md");
    let picture = page.split("```").nth(1).unwrap();
    for name in product() {
        assert!(picture.split_whitespace().any(|word| word == name), "add {name} to docs/internals/architecture.md");
    }
}
