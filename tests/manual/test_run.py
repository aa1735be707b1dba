"""Shows that each check of the runner can fail, on small pages that need no Metrolith."""

import fcntl
import os
import socket
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from shell import can_isolate

SAVE = "Save this as [`b.yml`](../examples/start/a.yml):\n\n```yaml\na: 1\n```\n"


def sh(commands: str, output: str = "", mark: str = "") -> str:
    before = f"<!-- test: {mark} -->\n" if mark else ""
    after = f"It prints:\n\n```text\n{output}\n```\n" if output else ""
    return f"{before}```sh\n{commands}\n```\n{after}"


class Runner(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def check(self, page: str, status: int, message: str, *flags: str, ci: str = "") -> None:
        self.write("docs/start.md", page)
        done = subprocess.run(
            [sys.executable, Path(__file__).with_name("run.py"), "--root", self.root, *flags],
            env=os.environ | {"METROLITH_BIN": sys.executable, "TMPDIR": str(self.root), "CI": ci},
            capture_output=True,
            text=True,
            check=False,
        )
        if "is in use" in done.stdout and "is in use" not in message:
            self.skipTest(done.stdout)
        self.assertIn(message, done.stdout + done.stderr)
        self.assertEqual(done.returncode, status, done.stdout)

    def test_blocks_share_a_shell_with_the_setup_and_see_saved_files(self) -> None:
        self.write("examples/start/a.yml", "a: 1\n")
        self.write("tests/manual/setup/start.sh", "x=7")
        page = sh("mkdir d; cd d") + SAVE + sh('cat b.yml; echo more; echo "$x   of 9" >&2', "a: 1\n7 of …")
        self.check(page, 0, "ok      start")

    def test_a_page_for_the_guest_is_parsed_but_not_run(self) -> None:
        self.write("tests/guest/setup/start.sh", "")
        self.check(sh("false"), 0, "not run start", ci="true")
        self.check(SAVE, 1, "the block differs")

    def test_any_failing_command_fails_the_page(self) -> None:
        self.check(sh("false\ntrue"), 1, "start.md:1: unexpected exit status 1")
        self.check(sh("false && true"), 1, "unexpected exit status 1")
        self.check(sh("metrolit"), 1, "command not found")

    def test_output_must_have_whole_lines_in_order(self) -> None:
        self.check(sh("echo up 10", "up 1"), 1, "lacks the line: up 1")
        self.check(sh("echo a; echo b", "b\na"), 1, "lacks the line: a")

    def test_an_expected_failure_must_fail(self) -> None:
        self.check(sh("false", mark="fails") + sh("true", mark="fails"), 1, "start.md:6: unexpected exit status 0")

    def test_retries_end_with_a_match_or_the_timeout(self) -> None:
        self.check(sh("n=$((n + 1)); test $n -gt 1; echo $n", "3", "retry"), 0, "ok ")
        self.check(sh("echo a", "b", "retry"), 1, "lacks the line: b", "--timeout=3")

    def test_a_block_may_neither_hang_nor_exit(self) -> None:
        self.check(sh("sleep 60"), 1, "hung", "--timeout=0.5")
        self.check(sh("exit 0"), 1, "ended the shell")

    def test_examples_must_be_shown_unchanged(self) -> None:
        self.write("examples/start/a.yml", "a: 2\n")
        self.check(SAVE, 1, "differs from ../examples/start/a.yml")
        self.check(sh("true"), 1, "no page shows examples/start/a.yml")

    def test_files_stay_in_the_directory(self) -> None:
        self.write("examples/start/a.yml", "a: 1\n")
        self.check(SAVE.replace("b.yml", "../b.yml"), 1, "lies outside")

    def test_nothing_is_left_out_silently(self) -> None:
        self.check(sh("false", "a", "skip needs systemd"), 0, "not run: start.md:2: needs systemd")
        self.check("```text\na\n```\n", 0, "follows no command")
        self.check(sh("true", mark="skip"), 1, "a mark is")
        self.check("```bash\nfalse\n```\n", 1, "name the block's language")
        self.check("Prose.", 1, "no steps")
        self.check(sh("true"), 2, "no such page", "strat")

    def test_a_missing_tool_is_a_skip_but_fails_in_ci(self) -> None:
        self.check(sh("need absent"), 0, "SKIPPED start: absent is missing")
        self.check(sh("PATH=/absent promtool"), 1, "FAILED  start: promtool is missing", ci="true")

    def test_a_used_port_matters_only_without_namespaces(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as server:
            page = sh(f"echo localhost:{server.getsockname()[1]}")
            self.check(page, 1, "is in use", "--no-namespaces", ci="true")
            if can_isolate():
                self.check(page, 0, "ok ")

    def test_background_jobs_end_with_the_page(self) -> None:
        lock = self.root / "lock"
        self.check(sh(f"exec 7>{lock}; flock 7; (sleep 30; echo survived >&7) &"), 0, "ok ")
        with lock.open() as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            self.assertEqual(file.read(), "")


if __name__ == "__main__":
    unittest.main()
