"""Fills nodes with three hours of churning Kubernetes series, through a flush and a compaction, while rules and panels run.

The hours pass in minutes: most requests have 20 samples of each series. Settings are the defaults, except that flushes and
compactions wait until the script asks for them. Any refused request fails the run. Environment, besides that of peers.py:
  PARTS   "node tenth peers cluster exporter": one node with SERIES and with a tenth; with a third, each server, and
          a cluster; Metrolith and VictoriaMetrics scrape one node exporter for ten minutes
  SERIES  3000000
"""

import collections
import contextlib
import http.client
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import peers
from capacity_fleet import Fleet
from churn_servers import wait_until
from scrape_peers import CONFIG_FLAGS

SERIES = int(os.environ.get("SERIES", "3000000"))
SCRAPES, DEPTH, SENDERS = 720, 20, 4
# Only a finished period of eight hours is compacted.
START_MS = (int(time.time()) - 7200) // 28_800 * 28_800_000 - 4 * 3_600_000
FLAGS = ["--enable-admin-api", "--flush-check-interval", "1h", "--compaction-enabled", "false"]
HEADERS = {"Content-Encoding": "snappy", "Content-Type": "application/x-protobuf"}
RULES = ["sum by (namespace) (rate(cpu_usage_seconds_total[5m]))", "max by (node) (memory_mapped_bytes)"]
PANEL = 'sum by (pod) (rate(http_requests_total{job="app-007"}[5m]))'


class Process:
    def __init__(self, server: peers.Server, directory: pathlib.Path, flags: list[str]) -> None:
        directory.mkdir()
        self.port, self.log = peers.free_port(), directory / "log"
        self.url = f"http://127.0.0.1:{self.port}"
        self.command = [*server.command(self.port, str(directory)), *flags]
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.child = subprocess.Popen(self.command, stdout=log, stderr=log)
        while self.child.poll() is None:
            with contextlib.suppress(OSError):
                self.ask("/-/ready")
                return
            time.sleep(0.1)
        raise RuntimeError(f"{self.command[0]} did not start: {self.log.read_text()[-2000:]}")

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()

    def ask(self, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> bytes:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request("GET" if body is None else "POST", path, body, headers or {})
            response = connection.getresponse()
            if response.status >= 300:
                raise OSError(f"{path}: {response.status} {response.read(400)!r}")
            return response.read()

    def get(self, path: str, **parameters: object) -> Any:
        return json.loads(self.ask(f"/api/v1/{path}?{urllib.parse.urlencode(parameters)}"))["data"]

    def figure(self, file: str, name: str) -> int:
        return int(pathlib.Path(f"/proc/{self.child.pid}/{file}").read_text().split(f"\n{name}:")[1].split()[0])

    def cost(self) -> tuple[float, int]:
        """CPU-seconds and disk bytes."""
        return peers.cpu_seconds(self.child.pid), self.figure("io", "write_bytes")


class Run:
    """Writes go to `nodes` in turn, and queries to the last."""

    def __init__(self, name: str, nodes: list[Process], series: int) -> None:
        self.name, self.nodes, self.fleet, self.scrape = name, nodes, Fleet(series, START_MS), 0
        self.longest: dict[str, float] = collections.defaultdict(float)

    def show(self, figure: str, value: float) -> None:
        print(f"| {self.name}, {self.fleet.series:,} series | {figure} | {value:,.2f} |", flush=True)

    def timed(self, what: str, work: Callable[..., object], *arguments: object) -> None:
        began = time.monotonic()
        work(*arguments)
        self.longest[what] = max(self.longest[what], time.monotonic() - began)

    def send(self, scrapes: int, depth: int = 1) -> None:
        def write(request: int) -> None:
            body = self.fleet.body(request, range(self.scrape, self.scrape + depth))
            self.timed("write", self.nodes[request % min(len(self.nodes), 3)].ask, "/api/v1/write", body, HEADERS)

        with ThreadPoolExecutor(SENDERS) as pool:
            for _ in range(0, scrapes, depth):
                list(pool.map(write, range(self.fleet.requests)))
                self.scrape += depth

    def measure(self, phase: str, scrapes: int, depth: int = 1) -> None:
        def totals() -> tuple[float, int]:
            return sum(node.cost()[0] for node in self.nodes), self.nodes[0].cost()[1]

        before, samples = totals(), scrapes * self.fleet.series
        self.send(scrapes, depth)
        self.show(f"{phase}: CPU-seconds per million samples", (totals()[0] - before[0]) / samples * 1e6)
        self.show(f"{phase}: disk bytes per sample and node", (totals()[1] - before[1]) / samples)

    @contextlib.contextmanager
    def in_use(self, phase: str) -> Iterator[None]:
        """Runs probes, panels and rules."""
        done, querier = threading.Event(), self.nodes[-1]

        def repeat(pause: float, what: str, work: Callable[[], object]) -> None:
            while not done.wait(pause):
                self.timed(what, work)

        def panel() -> None:
            end = self.fleet.seconds(self.scrape)
            querier.get("query_range", query=PANEL, start=end - 3600, end=end, step=30)

        rules = [{"record": f"rule:{number}", "expr": text} for number, text in enumerate(RULES)]
        offset = f"{time.time() - self.fleet.seconds(self.scrape - DEPTH):.0f}s"
        querier.ask("/prometheus/config/v1/rules/capacity", json.dumps({"name": "all", "query_offset": offset, "rules": rules}).encode())
        self.longest.clear()
        with ThreadPoolExecutor() as pool:
            users = [pool.submit(repeat, 0.02, "probe", lambda: self.nodes[0].ask("/-/healthy")), pool.submit(repeat, 2, "panel", panel)]
            try:
                yield
            finally:
                done.set()
        for user in users:
            user.result()
        if failed := [rule for rule in querier.get("rules")["groups"][0]["rules"] if rule["health"] == "err"]:
            raise RuntimeError(f"rules fail: {failed}")
        for what, seconds in sorted(self.longest.items()):
            self.show(f"{phase}: longest {what}, seconds", seconds)

    def check_count(self) -> None:
        query = 'count by (__name__) ({cluster="production"})'
        result = self.nodes[-1].get("query", query=query, time=self.fleet.seconds(self.scrape), lookback_delta="15s")["result"]
        if (found := sum(int(row["value"][1]) for row in result)) != self.fleet.series:
            raise RuntimeError(f"{found} of {self.fleet.series} series have their last sample")
        self.nodes[-1].get("status/tsdb")

    def restart(self) -> None:
        self.nodes[0].kill()
        self.timed("start", self.nodes[0].start)
        self.show("ready after kill -9, seconds", self.longest.pop("start"))

    def leader_changes(self) -> int:
        return sum(node.log.read_text().count(text) for node in self.nodes for text in ("transferring leader", "taking over leader"))

    def live(self) -> None:
        node, changes = self.nodes[0], self.leader_changes()
        with self.in_use("fill"):
            self.measure("fill", SCRAPES, DEPTH)
        self.measure("steady", 4)
        self.show("resident bytes per series", node.figure("status", "VmRSS") * 1024 / self.fleet.series)
        self.check_count()
        # One sender is ahead, so the flush leaves the others behind.
        node.ask("/api/v1/write", self.fleet.body(self.fleet.requests, range(SCRAPES + 200, SCRAPES + 201)), HEADERS)
        with self.in_use("flush"), ThreadPoolExecutor() as pool:
            flush = pool.submit(node.ask, "/api/v1/admin/cluster/flush", b"")
            while not flush.done():
                pause = pool.submit(time.sleep, 15)
                self.send(1)
                pause.result()
            flush.result()
        self.send(1)
        self.measure("backlog", 4)
        with self.in_use("compaction"):
            self.show("merged blocks", json.loads(node.ask("/api/v1/admin/compact", b""))["data"]["blocks"])
        self.show("peak resident MiB", peers.peak_mebibytes(node.child.pid))
        self.show("failovers and transfers", self.leader_changes() - changes)
        self.restart()
        self.check_count()


@contextlib.contextmanager
def running(server: peers.Server, size: int = 1, more_flags: Sequence[str] = (), querier: int | None = None) -> Iterator[list[Process]]:
    """The node with the number `querier` has no other role."""
    with tempfile.TemporaryDirectory(prefix="capacity-") as root, contextlib.ExitStack() as stack:
        nodes: list[Process] = []
        for number in range(size):
            flags = [*FLAGS, *more_flags, "--bucket", f"{root}/bucket", "--node-name", f"n{number}"] if server.kind == "metrolith" else []
            flags += ["--join", nodes[0].get("cluster")["nodes"][0]["grpc"]] if nodes else []
            nodes.append(Process(server, pathlib.Path(root, str(number)), flags + ["--roles", "query"] * (number == querier)))
            stack.callback(nodes[-1].kill)
        if size > 1:
            wait_until("the replicas have moved", lambda: nodes[0].get("cluster", members="all")["settled"])
            time.sleep(peers.SETTLE)
        try:
            yield nodes
        except Exception:
            print(*(node.log.read_text()[-2000:] for node in nodes), sep="\n", file=sys.stderr)
            raise


def scrape_one_exporter() -> None:
    with tempfile.TemporaryDirectory(prefix="capacity-") as root, contextlib.ExitStack() as stack:
        address, config = f"127.0.0.1:{peers.free_port()}", pathlib.Path(root, "scrape.yml")
        command = [peers.tool("prometheus-node-exporter"), f"--web.listen-address={address}"]
        stack.callback(subprocess.Popen(command, stderr=subprocess.DEVNULL).kill)
        job = {"job_name": "node", "scrape_interval": "15s", "static_configs": [{"targets": [address]}]}
        config.write_text(json.dumps({"scrape_configs": [job]}))
        nodes = {}
        for server in [server for server in peers.chosen() if server.kind != "prometheus"]:
            nodes[server.name] = Process(server, pathlib.Path(root, server.name), [f"{CONFIG_FLAGS[server.kind]}={config}"])
            stack.callback(nodes[server.name].kill)
        time.sleep(60)
        before = {name: node.cost() for name, node in nodes.items()}
        time.sleep(600)
        for name, node in nodes.items():
            seconds, written = (now - then for now, then in zip(node.cost(), before[name], strict=True))
            scrapes = node.get("query", query="sum_over_time(up[10m])")["result"][0]["value"][1]
            print(f"| {name}, {scrapes} scrapes of a node exporter | CPU-seconds, disk MiB | {seconds:.2f}, {written / 2**20:.2f} |")


def main() -> None:
    parts = os.environ.get("PARTS", "node tenth peers cluster exporter").split()
    for part, size, series in [("node", 1, SERIES), ("tenth", 1, SERIES // 10), ("cluster", 4, SERIES // 3)]:
        if part in parts:
            with running(peers.builds()[-1], size, querier=3) as nodes:
                Run(part, nodes, series).live()
    for server in peers.chosen() if "peers" in parts else []:
        with running(server) as nodes:
            run = Run(server.name, nodes, SERIES // 3)
            # Prometheus compacts its head after three hours.
            run.send(SCRAPES - DEPTH, DEPTH)
            time.sleep(peers.SETTLE)
            run.measure("steady", DEPTH - 1)
            run.restart()
    if "exporter" in parts:
        scrape_one_exporter()


if __name__ == "__main__":
    main()
