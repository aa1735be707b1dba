"""Measures the CPU time of small requests, idleness, old samples and a start after `kill -9`, beside VictoriaMetrics.

The peer of three nodes is three single servers that each get every request. A ratio is its CPU time divided by ours.

Parts:
  requests  SERIES series in real time, in requests of 200 and of 2,000 samples, on one node and on three
  idle      three nodes with one rule, which store only their own metrics
  history   samples of ten days ago, in requests of 2,000
  restart   from `kill -9`, after an hour of samples, until a scrape and a query are served

Environment, besides that of peers.py: PARTS (all), SERIES (20000), SCRAPES (3, for the part requests)
"""

import contextlib
import dataclasses
import math
import os
import pathlib
import subprocess
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator

import peers

PARTS = os.environ.get("PARTS", "requests idle history restart").split()
SERIES = int(os.environ.get("SERIES", "20000"))
SCRAPES = int(os.environ.get("SCRAPES", "3"))
INTERVAL = 15


@dataclasses.dataclass
class Node:
    command: list[str]
    url: str
    log: str

    def start(self) -> "Node":
        self.child = peers.start(self.command, self.url, self.log)
        return self

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()


@dataclasses.dataclass
class System:
    nodes: list[Node]
    is_cluster: bool

    def cpu(self) -> float:
        return sum(peers.cpu_seconds(node.child.pid) for node in self.nodes)

    def send(self, *options: object) -> list[subprocess.Popen[bytes]]:
        """Starts senders, so that every node gets every sample."""
        load = [peers.METROLITH, "load", "--json", *map(str, options), "--url"]
        receivers = self.nodes[:1] if self.is_cluster else self.nodes
        return [subprocess.Popen([*load, f"{node.url}/api/v1/write"], stdout=subprocess.DEVNULL) for node in receivers]


def start_nodes(server: peers.Server, count: int, directory: pathlib.Path, flags: list[str]) -> Iterator[Node]:
    join: list[str] = []
    for number in range(count):
        port, home = peers.free_port(), directory / str(number)
        home.mkdir(parents=True)
        command = server.command(port, str(home))
        if server.kind == "metrolith":
            command += ["--node-name", f"n{number}", "--bucket", f"file://{directory}/bucket", *join]
            join = join or ["--join", command[command.index("--grpc") + 1]]
            if "--rule-files" in flags:
                command[command.index("--self-monitoring-enabled") + 1] = "true"
        yield Node([*command, *flags], f"http://127.0.0.1:{port}", f"{home}/log").start()


@contextlib.contextmanager
def side_by_side(count: int, ours: list[str], theirs: list[str]) -> Iterator[list[System]]:
    victoria = next(server for server in peers.others() if server.kind == "victoria-metrics")
    with tempfile.TemporaryDirectory(prefix="requests-", dir=peers.ROOT / "target") as directory, contextlib.ExitStack() as stack:
        systems = [System([], True), System([], False)]
        for system, server, flags in zip(systems, [peers.builds()[-1], victoria], [ours, theirs], strict=True):
            for node in start_nodes(server, count, pathlib.Path(directory, server.kind), flags):
                stack.callback(node.kill)
                system.nodes.append(node)
        yield systems


def send(systems: list[System], *options: object) -> None:
    for sender in [sender for system in systems for sender in system.send(*options)]:
        if sender.wait() != 0:
            raise SystemExit("a sender has failed")


def send_past(systems: list[System], scrapes: int, end: float, series: int = SERIES, rest: float = 10) -> None:
    start_ms = int(1000 * (end - scrapes * INTERVAL))
    send(systems, "--series", series, "--scrapes", scrapes, "--start-time", start_ms, "--max-speed")
    # Both finish their work in the background.
    time.sleep(rest)


def cpu_during(systems: list[System], work: Callable[[], object]) -> list[float]:
    before = [system.cpu() for system in systems]
    work()
    return [system.cpu() - earlier for system, earlier in zip(systems, before, strict=True)]


def show(name: str, costs: list[float], factor: float) -> None:
    print(f"| {name} | {costs[0] * factor:.2f} | {costs[1] * factor:.2f} | {costs[1] / costs[0]:.2f} |", flush=True)


def requests(count: int, batch: int) -> None:
    with side_by_side(count, [], []) as systems:
        send_past(systems, 8, time.time())
        options = ["--series", SERIES, "--scrapes", SCRAPES, "--batch", batch, "--concurrency", math.ceil(SERIES / batch)]
        costs = cpu_during(systems, lambda: send(systems, *options))
        show(f"nodes: {count}, requests of {batch}: µs a sample", costs, 1e6 / SERIES / SCRAPES)


def idle() -> None:
    with tempfile.NamedTemporaryFile("w", suffix=".yml") as rules:
        rules.write('{"groups": [{"name": "one", "rules": [{"alert": "Down", "expr": "up == 0"}]}]}')
        rules.flush()
        with side_by_side(3, ["--rule-files", rules.name], [f"-selfScrapeInterval={INTERVAL}s"]) as systems:
            time.sleep(2 * INTERVAL)
            show("3 idle nodes: % of a core", cpu_during(systems, lambda: time.sleep(4 * INTERVAL)), 100 / 4 / INTERVAL)


def history() -> None:
    series, scrapes = SERIES // 10, 1000
    with side_by_side(1, [], []) as systems:
        costs = cpu_during(systems, lambda: send_past(systems, scrapes, time.time() - 10 * 86400, series))
        show("old samples: µs a sample", costs, 1e6 / series / scrapes)


def restart() -> None:
    with side_by_side(1, [], []) as systems:
        send_past(systems, 240, time.time() - 60)
        for node in (node for system in systems for node in system.nodes):
            node.kill()
            query = urllib.parse.urlencode({"query": "sum(count_over_time(go_goroutines[1d]))"})
            urllib.request.urlopen(f"{node.start().url}/api/v1/query?{query}", timeout=60).close()
        send_past(systems, 1, time.time(), rest=0)
        show("from kill -9 until served: seconds", [system.cpu() for system in systems], 1)
        time.sleep(10)
        show("and with the next 10 s: seconds", [system.cpu() for system in systems], 1)


def main() -> None:
    print(f"| CPU time, {SERIES} series | Metrolith | VictoriaMetrics | ratio |\n|---|---|---|---|")
    for count, batch in [(3, 200), (3, 2000), (1, 200), (1, 2000)] * ("requests" in PARTS):
        requests(count, batch)
    for part in (part for part in (idle, history, restart) if part.__name__ in PARTS):
        part()


if __name__ == "__main__":
    main()
