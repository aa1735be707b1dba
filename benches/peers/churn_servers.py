"""Loads fleets into servers, and runs servers on the loaded data, for churn_cost.py.

Metrolith's data is kept as a bucket that never changes. Each measurement starts new nodes, which take over a copy of it.
"""

import contextlib
import dataclasses
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import churn_fleet
import history_cost
import peers
import slow_bucket

QUERY_FLAGS = ["--query-results-cache-bytes", "0", "--query-timeout", "15m", *os.environ.get("NODE_FLAGS", "").split()]
NODE_FLAGS = ["--enable-admin-api", "true", "--compaction-check-interval", "1d", *QUERY_FLAGS]
PEER_FLAGS = [
    *history_cost.PEER_FLAGS["victoria-metrics"],
    *("-search.maxUniqueTimeseries=100000000", "-search.maxSamplesPerQuery=0"),
]


@dataclasses.dataclass(frozen=True)
class Node:
    url: str
    pid: int

    def get(self, path: str) -> Any:
        try:
            with urllib.request.urlopen(f"{self.url}/api/v1/{path}") as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            raise RuntimeError(f"{urllib.parse.unquote_plus(path)}: {error.code} {error.read(400)!r}") from error

    def admin(self, action: str) -> Any:
        return history_cost.post(f"{self.url}/api/v1/admin/{action}")

    def compact(self) -> int:
        """Compacts until a pass finds no work, and returns the number of merged blocks."""
        merged = 0
        while True:
            summary = self.admin("compact")["data"]
            if summary["failed"]:
                raise RuntimeError(f"a compaction failed: {summary}")
            if not any(summary.values()):
                return merged
            merged += summary["blocks"]

    def is_idle(self) -> bool:
        before = peers.cpu_seconds(self.pid)
        time.sleep(1)
        return peers.cpu_seconds(self.pid) - before < 0.05


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 900
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"waited 15 minutes until {what}")
        time.sleep(0.5)


@contextlib.contextmanager
def running(
    server: peers.Server, directory: pathlib.Path, *flags: str, variables: dict[str, str] | None = None
) -> Iterator[Node]:
    """Runs a server. An exception in the block prints the end of its log."""
    directory.mkdir(exist_ok=True)
    usual = NODE_FLAGS if server.kind == "metrolith" else PEER_FLAGS
    with history_cost.running(server, str(directory), [*usual, *flags], variables) as (url, pid):
        try:
            yield Node(url, pid)
        except Exception:
            print(*(directory / "log").read_text().splitlines()[-5:], sep="\n", file=sys.stderr)
            raise


def load_metrolith(build: peers.Server, directory: pathlib.Path, fleet: churn_fleet.Fleet, is_compacted: bool) -> None:
    with running(build, directory) as node:
        file = directory / "dump"
        for dump in fleet.dumps():
            file.write_bytes(dump)
            run_import(build, node, "--format", "native", str(file))
            file.unlink()
        if is_compacted:
            node.compact()
            cost = f"{peers.cpu_seconds(node.pid):.1f} CPU-s and {peers.peak_mebibytes(node.pid)} MiB"
            print(f"{build.name}: compacted and rolled up with {cost}", file=sys.stderr)
        node.admin("flush")


def run_import(build: peers.Server, node: Node, *arguments: str) -> None:
    subprocess.run([build.program, "import", "--url", node.url, *arguments], stdout=subprocess.DEVNULL, check=True)


def load_victoria_metrics(server: peers.Server, directory: pathlib.Path, fleet: churn_fleet.Fleet) -> None:
    release = re.match(r"1\.(\d+)", server.version())
    with running(server, directory) as node:
        for dump in fleet.dumps(has_old_layout=release is not None and int(release[1]) < 82):
            headers = {"Content-Type": "application/octet-stream"}
            urllib.request.urlopen(urllib.request.Request(f"{node.url}/api/v1/import/native", dump, headers)).close()
        history_cost.post(f"{node.url}/internal/force_flush")
        history_cost.post(f"{node.url}/internal/force_merge")
        wait_until("the merges end", lambda: all(node.is_idle() for _ in range(3)))


@dataclasses.dataclass(frozen=True)
class Dataset:
    """The directory of a stopped server."""

    server: peers.Server
    directory: pathlib.Path

    def table(self) -> Any:
        """The totals of Metrolith's table, without the files that compaction has replaced."""
        command = [self.server.program, "table", "ls", "--format", "json", "--bucket", f"{self.directory}/data/bucket"]
        return json.loads(subprocess.check_output(command))[0]

    @contextlib.contextmanager
    def _copy(self) -> Iterator[tuple[pathlib.Path, list[str]]]:
        """Yields a directory with a copy in `bucket`, and the flags that take it over."""
        with tempfile.TemporaryDirectory(prefix="nodes-", dir=self.directory.parent) as name:
            bucket = pathlib.Path(name, "bucket")
            shutil.copytree(self.directory / "data/bucket", bucket, copy_function=os.link)
            yield bucket.parent, ["--take-over-bucket", (bucket / "_metrolith/cluster").read_text().strip()]

    @contextlib.contextmanager
    def serving(self, size: int = 1) -> Iterator[list[Node]]:
        """Runs a cluster, and yields its nodes once they are at rest."""
        with contextlib.ExitStack() as stack:
            if self.server.kind == "metrolith":
                nodes = self._start_cluster(stack, size)
            else:
                nodes = [stack.enter_context(running(self.server, self.directory))]
            wait_until(f"{self.server.name} is idle", nodes[0].is_idle)
            yield nodes

    def _start_cluster(self, stack: contextlib.ExitStack, size: int) -> list[Node]:
        (root, flags), nodes = stack.enter_context(self._copy()), []
        for number in range(size):
            flags += ["--bucket", f"{root}/bucket", "--node-name", f"n{number}"]
            nodes.append(stack.enter_context(running(self.server, root / f"n{number}", *flags)))
            flags = ["--join", nodes[0].get("cluster")["nodes"][0]["grpc"]]
        wait_until("the replicas have moved", lambda: nodes[0].get("cluster?members=all")["settled"])
        return nodes

    @contextlib.contextmanager
    def serving_from_afar(self) -> Iterator[tuple[Node, slow_bucket.Bucket]]:
        """Runs a node whose bucket is slow. It inherits no credentials."""
        with self._copy() as (root, flags), slow_bucket.serving(root / "bucket") as bucket:
            flags += ["--bucket", f"s3://{slow_bucket.NAME}"]
            with running(self.server, root / "node", *flags, variables=bucket.variables()) as node:
                yield node, bucket


def loaded(root: pathlib.Path, server: peers.Server, fleet: churn_fleet.Fleet, is_compacted: bool = True) -> Dataset:
    """Loads a fleet, unless `root` has it from a server of that name."""
    shape = f"{fleet.slots}x{fleet.series_per_pod}-{fleet.days}d-{fleet.interval_ms}ms"
    directory = root / f"{server.name}-{shape}"
    if not (directory / "complete").exists():
        if directory.exists():
            shutil.rmtree(directory)
        print(f"{server.name}: loading {fleet.series:,} series, {fleet.samples:,} samples", file=sys.stderr)
        if server.kind == "metrolith":
            load_metrolith(server, directory, fleet, is_compacted)
        else:
            load_victoria_metrics(server, directory, fleet)
        (directory / "complete").touch()
    return Dataset(server, directory)
