#!/bin/sh
# Compiles this workspace's crates for `make verify` and CI, as RUSTC_WORKSPACE_WRAPPER. Cargo's profiles cannot express either choice:
# - Only the library that the nodes and the simulator link is optimised. Its unit tests would not earn that time back.
# - Clippy compiles all other targets, so that they need no second pass to be linted. The unit tests include the library.
set -eu
case " $* " in
  *" --crate-name metrolith "*" --crate-type lib "*) exec "$@" -D warnings -C opt-level=1 -C lto=off ;;
  *" --crate-name "*) exec clippy-driver "$@" -D warnings ;;
  *) exec "$@" ;;
esac
