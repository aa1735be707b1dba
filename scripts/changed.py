#!/usr/bin/env python3
"""Prints what `make check` covers.

    changed.py crates BASE       cargo's options for the crates whose files differ from the revision BASE
    changed.py dependants BASE   the same, and all that depend on them
    changed.py suites BASE       the names of the test programs that exercise the former, or that differ themselves
"""

import json
import pathlib
import subprocess
import sys

# Files outside a crate's directory that it compiles or that its unit tests read, by the start of their path.
OUTSIDE = {
    "Cargo.": ["metrolith-model", "metrolith-macros"],
    "clippy.toml": ["metrolith-model"],
    "proto/": ["metrolith-formats"],
    "tests/golden/": ["metrolith-fixtures"],
    "fuzz/corpus/": ["metrolith-formats"],
    "deploy/compose/": ["metrolith-env"],
    "docs/monitoring.md": ["metrolith-env"],
    "docs/runbook.md": ["metrolith-env"],
    "ui/": ["metrolith-api"],
}

# The test programs of `make check`, and the crates that each hardly exercises. A change to any other crate runs it.
SUITES = {
    "api_http": {"promql", "net", "rules"},
    "promql": {"transfer", "net", "rules", "alerting", "recovery", "scrape", "api"},
    "simulate": {"promql", "transfer", "net", "rules", "api"},
}


def output(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def libraries() -> dict[str, set[str]]:
    """The dependencies of each package that has a library."""
    packages = json.loads(output("cargo", "metadata", "--format-version=1", "--no-deps"))["packages"]
    return {
        package["name"]: {dependency["name"] for dependency in package["dependencies"]}
        for package in packages
        if any(target["kind"] in (["lib"], ["proc-macro"]) for target in package["targets"])
    }


def owners(path: str, known: set[str]) -> list[str]:
    parts = pathlib.PurePosixPath(path).parts
    if parts[0] == "src":
        return [name if (name := f"metrolith-{parts[1]}") in known else "metrolith"]
    return [name for start, names in OUTSIDE.items() if path.startswith(start) for name in names]


def suites(crates: set[str], paths: list[str]) -> list[str]:
    names = {crate.removeprefix("metrolith-") for crate in crates}
    edited = {path.split("/")[1] for path in paths if path.startswith("tests/")}
    return [suite for suite, unrelated in SUITES.items() if names - unrelated or edited & {suite, "support"}]


def main(scope: str, base: str) -> None:
    graph = libraries()
    paths = output("git", "diff", "--name-only", "--no-renames", base, "--").splitlines()
    paths += output("git", "ls-files", "--others", "--exclude-standard").splitlines()
    chosen = {name for path in paths for name in owners(path, set(graph))}
    if scope == "suites":
        print(" ".join(suites(chosen, paths)))
        return
    while scope == "dependants" and (more := {name for name in graph if graph[name] & chosen} - chosen):
        chosen |= more
    print(" ".join(f"-p {name}" for name in sorted(chosen)))


if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1] not in ("crates", "dependants", "suites"):
        sys.exit(__doc__)
    main(*sys.argv[1:])
