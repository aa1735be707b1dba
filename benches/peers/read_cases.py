"""Runs Metrolith and VictoriaMetrics on the same samples, times the same requests on both, and judges the ratios.

A ratio is VictoriaMetrics' CPU time divided by Metrolith's. Answers are gzipped, results caches are off, and Metrolith
flushes and compacts only when it is asked to or when its tenant gains shards.
"""

import contextlib
import dataclasses
import os
import pathlib
import re
import statistics
import sys
import tempfile
import urllib.parse
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import churn_servers
import history_cost
import peers
from dashboard_peers import (
    ROUNDS,
    WANTED,
    Running,
    contents,
    log,
    print_table,
    timed,
    unpacked,
)

FLAGS = {
    "metrolith": [
        *churn_servers.NODE_FLAGS,
        *("--flush-check-interval", "1h", "--write-timeout", "5m", "--limits-out-of-order-time-window", "30d"),
    ],
    "victoria-metrics": [
        *churn_servers.PEER_FLAGS,
        *("-search.latencyOffset=1ms", "-search.maxSeries=100000000", "-search.maxFederateSeries=100000000"),
    ],
    "prometheus": ["--web.remote-write-receiver.accepted-protobuf-messages=io.prometheus.write.v2.Request"],
}
HEAVIEST = 10

T = TypeVar("T")


@dataclasses.dataclass(frozen=True)
class Cluster(Running):
    """A node that only answers queries. Its costs include those of the `ingesters`."""

    ingesters: list[Running]

    def cpu(self) -> float:
        return super().cpu() + sum(peers.cpu_seconds(node.pid) for node in self.ingesters)

    def is_idle(self) -> bool:
        return all(node.is_idle() for node in self.ingesters)

    def write(self, bodies: Iterable[bytes]) -> None:
        self.ingesters[0].write(bodies)


@contextlib.contextmanager
def scratch() -> Iterator[pathlib.Path]:
    with tempfile.TemporaryDirectory(prefix="cases-", dir=peers.ROOT / "target") as directory:
        yield pathlib.Path(directory)


@contextlib.contextmanager
def running(server: peers.Server, directory: pathlib.Path, *flags: str) -> Iterator[Running]:
    directory.mkdir(exist_ok=True)
    with history_cost.running(server, str(directory), [*FLAGS[server.kind], *flags]) as (url, pid):
        yield Running(url, pid, server, directory)


@contextlib.contextmanager
def cluster(build: peers.Server, root: pathlib.Path, size: int) -> Iterator[Running]:
    with contextlib.ExitStack() as stack:
        nodes: list[Running] = []
        for number in range(size + 1):
            flags = ["--bucket", f"{root}/bucket", "--node-name", f"n{number}"]
            flags += ["--join", nodes[0].get("cluster")["nodes"][0]["grpc"]] if nodes else []
            flags += ["--roles", "query"] if number == size else []
            nodes.append(stack.enter_context(running(build, root / f"n{number}", *flags)))
        churn_servers.wait_until("the replicas have moved", lambda: nodes[0].get("cluster?members=all")["settled"])
        querier = nodes.pop()
        yield Cluster(querier.url, querier.pid, build, querier.directory, nodes)


@contextlib.contextmanager
def running_pair(root: pathlib.Path, nodes: int = 1) -> Iterator[list[Running]]:
    """Runs Metrolith and VictoriaMetrics on the data that `root` has of them."""
    build = peers.builds()[-1]
    victoria = next((server for server in peers.others() if server.kind == "victoria-metrics"), None)
    if victoria is None:
        sys.exit("PEERS: this benchmark needs victoria-metrics")
    with running(build, root / "metrolith") if nodes == 1 else cluster(build, root, nodes) as ours, running(victoria, root / "peer") as theirs:
        yield [ours, theirs]


def load(pair: list[Running], bodies: Iterable[bytes]) -> None:
    with ThreadPoolExecutor(len(pair)) as pool:
        for body in bodies:
            for writing in [pool.submit(node.write, [body]) for node in pair]:
                writing.result()


def settle(nodes: list[Running]) -> None:
    for node in nodes:
        node.settle()


def listed(answer: bytes) -> list[str]:
    """The series, label names or label values of an answer in JSON."""
    return contents(answer)[0]


def federated(answer: bytes) -> list[str]:
    series = re.findall(r"^(\w+)\{(.*)\}", unpacked(answer).decode(), re.MULTILINE)
    return sorted(f"{name} {sorted(labels.split(','))}" for name, labels in series)


def counted(answer: bytes) -> list[str]:
    """For a request that leaves the choice of series to the server."""
    return ["a series"] * len(listed(answer))


def unchecked(answer: bytes) -> list[str]:
    """For a request whose answers differ by design."""
    return ["an answer"] if answer else []


@dataclasses.dataclass(frozen=True)
class Case:
    path: str
    # Gives the part of an answer that must be equal on both servers, and not empty.
    essence: Callable[[bytes], list[str]] = listed


def url(path: str, match: str | None = None, **parameters: object) -> str:
    return f"{path}?{urllib.parse.urlencode(parameters | ({'match[]': match} if match else {}))}"


def wanted(cases: dict[str, T]) -> dict[str, T]:
    chosen = {name: case for name, case in cases.items() if WANTED.search(name)}
    if not chosen:
        sys.exit(f"QUERIES: {WANTED.pattern} matches none of: {'; '.join(cases)}")
    return chosen


def sizes(default: int) -> list[int]:
    return [int(word) for word in os.environ.get("SERIES", str(default)).split()]


@dataclasses.dataclass(frozen=True)
class Timing:
    """The seconds of Metrolith and of its peer."""

    cpu: list[float]
    wall: list[float]

    @property
    def ratio(self) -> float:
        return self.cpu[1] / self.cpu[0]


class Verdict:
    """Collects the bars that a run has missed, and the answers that were wrong."""

    def __init__(self) -> None:
        self.faults: list[str] = []

    def bar(self, what: str, found: float, is_met: bool) -> None:
        print(f"{'met   ' if is_met else 'MISSED'} {what}: {found:.2f}", flush=True)
        if not is_met:
            self.faults.append(f"missed: {what}")

    def mean(self, ratios: list[float], bar: float) -> None:
        mean = statistics.geometric_mean(ratios)
        self.bar(f"the geometric mean of {len(ratios)} ratios is at least {bar}", mean, mean >= bar)

    def worst(self, ratios: dict[str, float], bar: float) -> None:
        name = min(ratios, key=ratios.__getitem__)
        self.bar(f"the worst ratio ({name}) is at least {bar}", ratios[name], ratios[name] >= bar)

    def exit(self) -> None:
        print("", *self.faults or ["All bars are met."], sep="\n")
        sys.exit(bool(self.faults))


class Run:
    """The timings at one size."""

    def __init__(self, series: int, verdict: Verdict) -> None:
        self.series, self.verdict = series, verdict
        self.timings: dict[str, Timing] = {}

    def first(self, pair: list[Running], state: str, cases: dict[str, Case]) -> None:
        """Times the next request of each case."""
        for name, case in cases.items():
            self._measure(pair, f"{state}, {name}", case, 1)

    def repeated(self, pair: list[Running], state: str, cases: dict[str, Case]) -> None:
        """Takes the median of ROUNDS requests, after one that fills the caches."""
        for name, case in cases.items():
            for node in pair:
                timed(node, [case.path])
            self._measure(pair, f"{state}, {name}", case, ROUNDS)

    def _measure(self, pair: list[Running], name: str, case: Case, rounds: int) -> None:
        turns = [[timed(node, [case.path]) for node in pair] for _ in range(rounds)]
        by_server = list(zip(*turns, strict=True))
        timing = self.timings[name] = Timing(
            cpu=[statistics.median(cpu for cpu, _, _ in runs) for runs in by_server],
            wall=[statistics.median(wall for _, wall, _ in runs) for runs in by_server],
        )
        log(f"{timing.ratio:6.2f} = {1000 * timing.cpu[1]:8.1f} / {1000 * timing.cpu[0]:8.1f} CPU-ms  {name}")
        ours, theirs = (case.essence(answer) for _, _, answer in turns[-1])
        if not ours or ours != theirs:
            counts = f"{len(ours)} and {len(theirs)} results, {len(set(ours) & set(theirs))} in common"
            self.verdict.faults.append(f"unlike or empty answers: {self.series:,} series, {name}: {counts}")
            log(self.verdict.faults[-1])

    def report(self, mean_bar: float, worst_bar: float) -> None:
        """A case is heavy by the wall time of both servers together, which favours neither."""
        heaviest = sorted(self.timings, key=lambda name: -sum(self.timings[name].wall))[:HEAVIEST]
        walls = [sum(self.timings[name].wall[side] for name in heaviest) for side in (0, 1)]
        rows = [
            [name + " (heavy)" * (name in heaviest), *milliseconds(timing.cpu), *milliseconds(timing.wall)]
            for name, timing in self.timings.items()
        ]
        rows.append([f"**the {len(heaviest)} heavy cases**", "", "", "", *milliseconds(walls)])
        print_table([f"{self.series:,} series", "CPU-ms", "peer", "ratio", "wall ms", "peer", "ratio"], rows)
        print()
        ratios = {name: timing.ratio for name, timing in self.timings.items()}
        self.verdict.mean(list(ratios.values()), mean_bar)
        self.verdict.worst(ratios, worst_bar)
        share = walls[0] / walls[1]
        self.verdict.bar("the heavy cases take at most 0.5 of the peer's wall time", share, share <= 0.5)


def milliseconds(seconds: list[float]) -> list[str]:
    return [f"{1000 * seconds[0]:.1f}", f"{1000 * seconds[1]:.1f}", f"{seconds[1] / seconds[0]:.2f}"]
