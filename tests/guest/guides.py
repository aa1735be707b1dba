"""Runs the guides that need systemd or Docker as printed, as a user who may use sudo."""

import shlex
from pathlib import Path

from machine import PATIENCE_SECONDS, ROOT, Machine
from page import Commands, File, steps
from run import Options, run_commands

SETUPS = sorted((ROOT / "tests/guest/setup").glob("*.sh"))
DIRECTORY = "/home/reader/monitoring"


class Reader:
    """Each block gets a shell of its own."""

    def __init__(self, guest: Machine) -> None:
        self.guest = guest

    def run(self, commands: str, seconds: float) -> tuple[int | None, str]:
        return self.guest.run(f"cd {DIRECTORY}; runuser -u reader -- bash -ec {shlex.quote(commands)}", seconds)


def follow(setup: Path, guest: Machine) -> None:
    functions = f"cd {DIRECTORY}\n{setup.read_text()}"
    guest.sh(f"install -d -o reader {DIRECTORY}; {functions}before")
    for step in steps(ROOT / f"docs/guides/{setup.stem}.md"):
        if isinstance(step, File):
            guest.put(f"{DIRECTORY}/{step.name}", step.source.read_text())
        elif isinstance(step, Commands):
            run_commands(Reader(guest), step, Options(timeout=PATIENCE_SECONDS, verbose=True))
        else:
            print(f"        not run: {step.place}: {step.reason}")
    guest.sh(f"{functions}after; rm -r {DIRECTORY}")
