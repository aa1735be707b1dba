"""The reader's terminal: one bash that keeps its variables and background jobs from block to block."""

import contextlib
import os
import select
import shlex
import signal
import subprocess
from pathlib import Path

ISOLATE = ["unshare", "-rn", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]

# The trap also ends the servers if the runner is killed, because bash then reads the end of its input.
PRELUDE = """
trap 'kill -KILL -- -$$' EXIT
need() { local program; for program; do
  command -v "$program" >/dev/null || { echo "$program" >>"$MANUAL_STATE/missing"; return 127; }
done; }
command_not_found_handle() {
  case $1 in
    prometheus* | promtool | node_exporter | alertmanager | amtool | curl | openssl | jq | duckdb | moto_server) need "$1";;
  esac
  echo "$1: command not found" >&2; return 127
}
"""
# Unlike `set -e`, this leaves the block and keeps the shell, so that the block can be repeated.
STOP_AT_ERROR = "trap 'manual_status=$?; trap - ERR; return $manual_status' ERR; "


class Unavailable(Exception):
    """This machine lacks something that the page needs."""


def can_isolate() -> bool:
    try:
        return subprocess.run([*ISOLATE, "true"], capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False


class Shell:
    def __init__(self, directory: Path, state: Path, environment: dict[str, str], isolate: bool) -> None:
        self.state = state
        self.count = 0
        self.process = subprocess.Popen(
            [*(ISOLATE if isolate else []), "bash", "--norc"],
            cwd=directory,
            env=environment | {"MANUAL_STATE": str(state)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            start_new_session=True,
        )
        self.send(PRELUDE)

    def send(self, text: str) -> None:
        assert self.process.stdin
        self.process.stdin.write(text.encode())

    def run(self, commands: str, seconds: float) -> tuple[int | None, str]:
        """The exit status, or None if the commands hang or end the shell, and what they printed."""
        assert self.process.stdout
        self.count += 1
        script, output = self.state / f"{self.count}.sh", self.state / f"{self.count}.out"
        script.write_text(f"{STOP_AT_ERROR}{commands}\nmanual_status=$?; trap - ERR; return $manual_status\n")
        output.touch()
        self.send(f". {shlex.quote(str(script))} </dev/null >>{shlex.quote(str(output))} 2>&1; echo $?; trap - ERR\n")
        answered = select.select([self.process.stdout], [], [], seconds)[0]
        status = self.process.stdout.readline() if answered else b""
        missing = self.state / "missing"
        if missing.exists():
            raise Unavailable(f"{', '.join(missing.read_text().split())} is missing: run make tools")
        return int(status) if status else None, output.read_text(errors="replace")

    def close(self) -> None:
        with self.process, contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
