"""Runs the tutorial and the guides as printed, and compares their output. See README.md beside this file."""

import argparse
import os
import re
import shutil
import signal
import socket
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing
from pathlib import Path
from typing import Protocol

from page import (
    Commands,
    Failure,
    File,
    Skipped,
    Step,
    first_missing,
    shown_examples,
    steps,
)
from shell import Shell, Unavailable, can_isolate

# Those of Metrolith, Prometheus and the node exporter, which a page may use without printing them.
DEFAULT_PORTS = {9009, 9090, 9095, 9100}
# The manual calls programs by their upstream names.
DEBIAN_NAMES = {"node_exporter": "prometheus-node-exporter", "alertmanager": "prometheus-alertmanager"}


class Options(argparse.Namespace):
    names: list[str]
    root: Path
    jobs: int
    timeout: float
    verbose: bool
    isolate: bool


class Terminal(Protocol):
    def run(self, commands: str, seconds: float) -> tuple[int | None, str]: ...


def environment(root: Path, state: Path) -> dict[str, str]:
    """Inherits only PATH, so that no proxy, credential or setting of the caller reaches a page."""
    binary = Path(os.environ.get("METROLITH_BIN", root / "target/debug/metrolith")).resolve()
    tools = Path(os.environ.get("METROLITH_TOOLS", root / "target/tools")).resolve()
    if not binary.is_file():
        raise Failure(f"{binary} is missing: run cargo build, or set METROLITH_BIN")
    links, programs = state / "bin", tools / "root/usr/bin"
    links.mkdir()
    (links / "metrolith").symlink_to(binary)
    for name, debian in DEBIAN_NAMES.items():
        (links / name).symlink_to(programs / debian)
    old = os.environ.get("METROLITH_OLD_BIN")
    return {
        "PATH": f"{links}:{programs}:{tools}/venv/bin:{tools}/duckdb/bin:{os.environ['PATH']}:{tools}/jq/bin",
        "HOME": str(state),
        "TMPDIR": str(state),
        "LANG": "C.UTF-8",
        "MANUAL_SETUP": str(root / "tests/manual/setup"),
        "METROLITH_BIN": str(binary),
        "METROLITH_OLD_BIN": str(Path(old).resolve()) if old else "",
        "METROLITH_TOOLS": str(tools),
    }


def require_free_ports(text: str) -> None:
    named = {int(port) for port in re.findall(r"(?::|-p |port[ =])(\d{4,5})\b", text)}
    deadline = time.monotonic() + 2  # The servers of the previous page may still be exiting.
    for port in sorted(port for port in named | DEFAULT_PORTS if 1024 <= port < 65536):
        while True:
            try:
                socket.create_server(("", port)).close()
                break
            except OSError as error:
                if time.monotonic() > deadline:
                    raise Unavailable(f"port {port} is in use, and there is no network namespace") from error
                time.sleep(0.1)


def run_commands(shell: Terminal, step: Commands, options: Options) -> None:
    started = time.monotonic()
    while True:
        status, output = shell.run(step.text, options.timeout)
        elapsed = time.monotonic() - started
        transcript = f"{step.text}--- printed after {elapsed:.0f} s:\n{output}"
        if status is None:
            raise Failure(f"{step.place}: the commands hung, or ended the shell\n{transcript}")
        if (status != 0) != (step.mark == "fails"):
            problem = f"unexpected exit status {status}"
        elif line := first_missing(step.expected, output):
            problem = f"the output lacks the line: {line}"
        else:
            if options.verbose:
                print(f"=== {step.place}\n{transcript}", flush=True)
            return
        if step.mark != "retry" or elapsed > options.timeout:
            raise Failure(f"{step.place}: {problem}\n{transcript}")
        time.sleep(min(2, 0.2 + elapsed / 4))


def run_steps(plan: list[Step], state: Path, options: Options) -> None:
    directory = state / "reader"
    directory.mkdir()
    with closing(Shell(directory, state, environment(options.root, state), options.isolate)) as shell:
        for step in plan:
            if isinstance(step, File):
                target = Path(shell.run("pwd", options.timeout)[1].splitlines()[-1]) / step.name
                target.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(step.source, target)
            elif isinstance(step, Commands):
                run_commands(shell, step, options)


def log_tails(state: Path) -> str:
    lines = []
    for log in sorted(state.rglob("*.log")):
        text = log.read_text(errors="replace")
        if "\0" not in text:
            lines += [f"--- end of {log.name}:", *text.splitlines()[-8:]]
    return "".join(f"{line}\n" for line in lines)


def run_page(page: Path, options: Options) -> tuple[bool, str]:
    """Whether the page is acceptable, and its report."""
    started = time.monotonic()
    state = Path(tempfile.mkdtemp(prefix=f"manual-{page.stem}-"))
    setup = options.root / f"tests/manual/setup/{page.stem}.sh"
    prerequisites = setup.read_text() if setup.exists() else ""
    try:
        plan = steps(page)
        if (options.root / "tests/guest/setup" / setup.name).exists():
            state.rmdir()
            return True, f"not run {page.stem}: it changes the machine, so make guest runs it"
        if not options.isolate:
            require_free_ports(page.read_text() + prerequisites)
        run_steps([Commands(setup.name, prerequisites), *plan], state, options)
        skipped = "".join(f"\n        not run: {s.place}: {s.reason}" for s in plan if isinstance(s, Skipped))
        if "METROLITH_OLD_BIN" in prerequisites and not os.environ.get("METROLITH_OLD_BIN"):
            skipped += "\n        not run: the older release: METROLITH_OLD_BIN is not set, so one binary played both"
        passed, report = True, f"ok      {page.stem} ({time.monotonic() - started:.0f} s){skipped}"
    except Unavailable as reason:
        passed = os.environ.get("CI") != "true"
        report = f"{'SKIPPED' if passed else 'FAILED '} {page.stem}: {reason}"
    except Failure as failure:
        return False, f"FAILED  {failure}\n{log_tails(state)}--- the files are kept in {state}"
    shutil.rmtree(state, ignore_errors=True)  # A killed server may still complete a write.
    return passed, report


def unshown_examples(options: Options, pages: list[Path]) -> list[Path]:
    examples = options.root / "examples"
    files = {file for name in options.names or ["."] for file in (examples / name).rglob("*") if file.is_file()}
    return sorted(files.difference({examples / "README.md"}, *map(shown_examples, pages)))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="start, or the name of a guide (default: all)")
    parser.add_argument("--root", type=Path, default=Path(__file__).resolve().parents[2], help="the repository")
    parser.add_argument("-j", "--jobs", type=int, default=4, help="pages that run side by side")
    parser.add_argument("--timeout", type=float, default=180, help="seconds that a block may take")
    parser.add_argument("-v", "--verbose", action="store_true", help="print each block and its output")
    parser.add_argument("--no-namespaces", dest="isolate", action="store_false", help="use this machine's ports")
    options = parser.parse_args(namespace=Options())
    options.root = options.root.resolve()
    docs = options.root / "docs"
    pages = {page.stem: page for page in [*docs.glob("start.md"), *sorted(docs.glob("guides/*.md"))]}
    if not pages or set(options.names) - set(pages):
        parser.error(f"no such page in {docs}; there are: {', '.join(pages)}")
    options.isolate = options.isolate and can_isolate()
    if not options.isolate:
        print("manual: no network namespaces (unshare -rn, ip), so the pages run one by one")
    unshown = unshown_examples(options, list(pages.values()))
    for file in unshown:
        print(f"FAILED  no page shows {file.relative_to(options.root)}")
    failed = bool(unshown)
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Each shell ends its own servers.
    with ThreadPoolExecutor(options.jobs if options.isolate else 1) as pool:
        for done in as_completed([pool.submit(run_page, pages[name], options) for name in options.names or pages]):
            passed, report = done.result()
            print(report, flush=True)
            failed |= not passed
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
