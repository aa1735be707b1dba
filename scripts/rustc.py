#!/usr/bin/env python3
"""Compiles this workspace's crates for `make verify` and CI, as RUSTC_WORKSPACE_WRAPPER. Cargo's profiles cannot do this:

- Only the libraries in which nodes and the simulator spend their time are optimised. Unit tests would not earn that back.
- Clippy compiles all other targets, so that they need no second pass to be linted. The unit tests include the library.
- A compiler that needs more than LIMIT_MIB fails the build, because a laptop runs several at once.

With METROLITH_RUSTC=limit it only checks the memory, as for a release build.
"""

import os
import resource
import subprocess
import sys

LIMIT_MIB = 3072
# Tests spend less time in these than optimising them takes.
COLD_PARTS = ("api", "config", "net", "recovery", "rules", "transfer")
COLD_CRATES = ["metrolith", *(f"metrolith_{name}" for name in COLD_PARTS)]


def option(arguments: list[str], name: str) -> str | None:
    return arguments[arguments.index(name) + 1] if name in arguments else None


def command(arguments: list[str]) -> list[str]:
    if option(arguments, "--crate-name") is None or os.environ.get("METROLITH_RUSTC") == "limit":
        return arguments
    if option(arguments, "--crate-type") == "lib":
        # The profile's many units serve incremental builds. Optimised, each would repeat the inlined functions.
        level = 0 if option(arguments, "--crate-name") in COLD_CRATES else 1
        return [*arguments, "-D", "warnings", "-C", f"opt-level={level}", "-C", "lto=off", "-C", "codegen-units=1"]
    return ["clippy-driver", *arguments, "-D", "warnings", "-C", "opt-level=0"]


def main(arguments: list[str]) -> int:
    # Cargo's jobserver is a pair of inherited descriptors.
    status = subprocess.run(command(arguments), close_fds=False, check=False).returncode
    peak_mib = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss >> (20 if sys.platform == "darwin" else 10)
    if peak_mib > LIMIT_MIB:
        crate = option(arguments, "--crate-name")
        print(f"error: compiling {crate} took {peak_mib} MiB, more than {LIMIT_MIB}: split it, or box its futures", file=sys.stderr)
        return 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
