"""Compares Metrolith with VictoriaMetrics and Prometheus on the work of dashboards, and prints Markdown tables.

The servers run side by side with the same samples (dashboard_data.py), and take turns at the same requests
(dashboard_queries.py). Answers are gzipped, and results caches are off. Unlike or empty answers fail the run.

Parts:
  heads, flushed, compacted  CPU time of each query, with Metrolith's samples in that state. VictoriaMetrics stays as it is
  large       CPU time / wall time of one large query, in the three states. It needs idle cores
  panels      latency of 30 panels for 8 clients, after the compaction, while a scrape of everything arrives each second
  writes      CPU time of creating the series, and of steady writes, on new servers. Only Metrolith syncs before it answers.
              It does not flush in that short time, while VictoriaMetrics writes its parts
  histograms  CPU time and size of flushed native histograms, beside a block of Prometheus

The first request of a query is counted apart from its repetitions, which the servers' caches of selectors make cheaper.
Each state asks for another host and namespace, so that those selectors are new to both servers. VictoriaMetrics has met
the fleet-wide ones in the first state.

Environment: PARTS (all; separated by spaces), QUERIES (a regular expression for the suites or queries to measure),
SCALE (1; multiplies the series), ROUNDS (5), METROLITH_SHARED (../shared), and METROLITH and PEERS as in peers.py.
Every measurement of a query goes to standard error.
"""

import concurrent.futures
import contextlib
import dataclasses
import gzip
import http.client
import itertools
import json
import math
import os
import pathlib
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator

import churn_servers
import dashboard_data as data
import dashboard_queries as queries
import history_cost
import peers
from churn_servers import Node
from dashboard_queries import Query
from rule_peers import SAMPLES

STATES = ["heads", "flushed", "compacted"]
ALL_PARTS = [*STATES, "large", "panels", "writes", "histograms"]
PARTS = os.environ.get("PARTS", "").split() or ALL_PARTS
WANTED = re.compile(os.environ.get("QUERIES", ""))
# The median needs five: at one request a round, the first two can still be filling the caches.
ROUNDS = int(os.environ.get("ROUNDS", "5"))
CLIENTS, TURNS, TURN_SECONDS = 8, 2, 8
# The default of Prometheus' max_samples_per_send.
SAMPLES_PER_WRITE = 2000

# The data begins at 0, 8 or 16 h UTC, so that every run has the same windows within one day. It is less than a day
# old, because older samples bypass the heads.
ORIGIN = (int(time.time()) - data.SECONDS - 2 * data.SPARE_SECONDS) // (8 * data.HOUR) * 8 * data.HOUR
END = ORIGIN + data.SECONDS

FLAGS = {
    "metrolith": [*churn_servers.NODE_FLAGS, "--flush-check-interval", "1h", "--compaction-quiet-period", "0s"],
    "victoria-metrics": [*history_cost.PEER_FLAGS["victoria-metrics"], "-search.maxQueueDuration=15m"],
    "prometheus": [*history_cost.PEER_FLAGS["prometheus"], "--enable-feature=native-histograms", "--web.enable-admin-api"],
}


@dataclasses.dataclass(frozen=True)
class Running(Node):
    server: peers.Server
    directory: pathlib.Path

    def connect(self) -> contextlib.closing[http.client.HTTPConnection]:
        connection = http.client.HTTPConnection(self.url.removeprefix("http://"), timeout=900)
        # Clients keep their connections, so accepting one is not part of a request's cost.
        ask(connection, "/-/ready")
        return contextlib.closing(connection)

    def write(self, bodies: Iterable[bytes]) -> None:
        with self.connect() as connection:
            for body in bodies:
                ask(connection, "/api/v1/write", body)

    def cpu(self) -> float:
        # The clock leaves out the latest work of a thread that is still running.
        time.sleep(0.002)
        return peers.cpu_seconds(self.pid)

    def settle(self) -> None:
        if self.server.kind == "victoria-metrics":
            history_cost.post(f"{self.url}/internal/force_flush")
        churn_servers.wait_until(f"{self.server.name} is idle", self.is_idle)

    def head_chunks(self) -> int:
        return int(self.get("status/tsdb")["headStats"]["chunkCount"])

    def flush(self) -> None:
        self.admin("flush")
        churn_servers.wait_until("the heads are empty", lambda: self.head_chunks() == 0)


@contextlib.contextmanager
def running(server: peers.Server, existing: pathlib.Path | None = None) -> Iterator[Running]:
    """Runs a server in a new directory, into which it moves `existing` data."""
    with tempfile.TemporaryDirectory(prefix="dashboards-", dir=peers.ROOT / "target") as directory:
        if existing:
            existing.rename(f"{directory}/data")
        with running_in(server, pathlib.Path(directory)) as node:
            yield node


@contextlib.contextmanager
def running_in(server: peers.Server, directory: pathlib.Path) -> Iterator[Running]:
    directory.mkdir(exist_ok=True)
    with history_cost.running(server, str(directory), FLAGS[server.kind]) as (url, pid):
        yield Running(url, pid, server, directory)


def ask(connection: http.client.HTTPConnection, path: str, written: bytes | None = None) -> bytes:
    """Returns the body as it was sent, because unpacking it would take CPU time from the server."""
    if written is None:
        connection.request("GET", path, headers={"Accept-Encoding": "gzip"})
    else:
        connection.request("POST", path, written, {"Content-Encoding": "snappy", "Content-Type": "application/x-protobuf"})
    response = connection.getresponse()
    body = response.read()
    if response.status // 100 != 2:
        raise RuntimeError(f"port {connection.port}, {path}: {response.status} {unpacked(body)[:400]!r}")
    return body


def unpacked(body: bytes) -> bytes:
    return gzip.decompress(body) if body.startswith(b"\x1f\x8b") else body


def log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def contents(body: bytes) -> tuple[list[str], list[float]]:
    """What an answer lists, and the magnitudes of its values. A histogram counts as its sum."""
    found = json.loads(unpacked(body))["data"]
    if isinstance(found, list):
        return sorted(json.dumps(item, sort_keys=True) for item in found), []
    names, values = [], []
    for series in found["result"]:
        # VictoriaMetrics keeps the metric's name in more functions.
        names.append(str(sorted(pair for pair in series["metric"].items() if pair[0] != "__name__")))
        for _, value in series.get("values") or series.get("histograms") or [series.get("value") or series["histogram"]]:
            values.append(abs(float(value["sum"] if isinstance(value, dict) else value)))
    return sorted(names), [value for value in values if math.isfinite(value)]


def difference(ours: bytes, theirs: bytes) -> str | None:
    """Points and values need only be close: VictoriaMetrics does not extrapolate, and reads a sample before each window."""
    (names, values), (other_names, other_values) = contents(ours), contents(theirs)
    if not names or names != other_names:
        return f"{len(names)} and {len(other_names)} results, {len(set(names) & set(other_names))} in common"
    if not math.isclose(len(values), len(other_values), rel_tol=0.05):
        return f"{len(values)} and {len(other_values)} points"
    if not math.isclose(sum(values), sum(other_values), rel_tol=0.15):
        return f"values that sum to {sum(values):g} and {sum(other_values):g}"
    return None


@dataclasses.dataclass(frozen=True)
class Cost:
    """The CPU seconds of a query's first request, and the CPU and wall seconds of a later one."""

    first: float
    cpu: float
    wall: float


@dataclasses.dataclass(frozen=True)
class Compared:
    query: Query
    ours: Cost
    theirs: Cost

    @property
    def ratio(self) -> float:
        return self.theirs.cpu / self.ours.cpu

    @property
    def first_ratio(self) -> float:
        return self.theirs.first / self.ours.first


@dataclasses.dataclass
class Report:
    # The measured queries, by state and suite.
    suites: dict[str, dict[str, list[Compared]]] = dataclasses.field(default_factory=dict)
    rows: list[list[str]] = dataclasses.field(default_factory=list)
    unlike: list[str] = dataclasses.field(default_factory=list)

    def add(self, what: str, ours: float, theirs: float, peer: Running, digits: int = 2) -> None:
        self.rows.append([what, f"{ours:.{digits}f}", f"{theirs:.{digits}f}", peer.server.name, f"{theirs / ours:.2f}"])
        log(" | ".join(self.rows[-1]))

    def add_memory(self, when: str, ours: Running, theirs: Running) -> None:
        one, other = (peers.resident_bytes(node.pid) / 2**20 for node in (ours, theirs))
        self.add(f"resident MiB {when}", one, other, theirs, 0)

    def check(self, where: str, query: Query, ours: bytes, theirs: bytes) -> None:
        if found := difference(ours, theirs):
            self.unlike.append(f"{where}, {query}: {found}")
            log(f"UNLIKE: {self.unlike[-1]}")


def timed(node: Running, urls: list[str]) -> tuple[float, float, bytes]:
    """The CPU and wall seconds per request, and the last answer."""
    with node.connect() as connection:
        before, started = node.cpu(), time.monotonic()
        for url in urls:
            answer = ask(connection, url)
        wall = time.monotonic() - started
        return (node.cpu() - before) / len(urls), wall / len(urls), answer


def compare(report: Report, pair: list[Running], state: str, query: Query, end: int = END) -> Compared:
    viewer = STATES.index(state)
    firsts = [timed(node, [query.url(viewer, end)]) for node in pair]
    report.check(state, query, firsts[0][2], firsts[1][2])
    # No range is asked twice. Small queries are repeated until they outweigh the server's background work.
    count = min(40, math.ceil(0.04 / min(cpu for cpu, _, _ in firsts)))
    rounds = []
    for number in range(ROUNDS):
        urls = [query.url(viewer, end - 1 - number * count - n) for n in range(count)]
        rounds.append([timed(node, urls) for node in pair])
    ours, theirs = (
        Cost(first[0], statistics.median(run[0] for run in runs), statistics.median(run[1] for run in runs))
        for first, *runs in zip(firsts, *rounds, strict=True)
    )
    result = Compared(query, ours, theirs)
    later = f"{result.ratio:5.2f} = {1000 * theirs.cpu:6.2f} / {1000 * ours.cpu:6.2f} ms"
    log(f"{state:9} {later}, first {result.first_ratio:5.2f} = {1000 * theirs.first:6.2f} / {1000 * ours.first:6.2f} ms  {query}")
    return result


def load(pair: list[Running], targets: list[data.Target]) -> None:
    def send(start: int, end: int, rows_each: int) -> None:
        bodies = list(data.bodies(data.scraped(targets, ORIGIN, start, end), rows_each))
        for node in pair:
            node.write(bodies)

    last_hour = data.SECONDS - data.HOUR
    for start in range(0, last_hour, 1200):
        send(start, start + 1200, 1000)
    # Left alone, VictoriaMetrics merges other parts in every run. Merged whole, it would decode seven hours for an
    # instant query, which it need not in service. So the last hour stays apart.
    pair[1].settle()
    history_cost.post(f"{pair[1].url}/internal/force_merge")
    pair[1].settle()
    send(last_hour, data.SECONDS, 500)
    pair[1].settle()


def blocks(node: Running) -> list[pathlib.Path]:
    return [path for path in (node.directory / "data/bucket").rglob("*.parquet") if "_delta_log" not in path.parts]


def enter(node: Running, state: str) -> None:
    if state == "heads" and (blocks(node) or not node.head_chunks()):
        sys.exit("the samples are not all in the heads")
    if state == "flushed":
        node.flush()
    if state == "compacted" and not node.compact():
        sys.exit("the compaction merged nothing")
    node.settle()


def measure_state(report: Report, pair: list[Running], state: str) -> None:
    if state in PARTS:
        report.suites[state] = {
            name: [compare(report, pair, state, query) for query in suite] for name, suite in wanted_suites().items()
        }
    if "large" in PARTS:
        large = compare(report, pair, state, queries.LARGE)
        cores = [f"{cost.cpu / cost.wall:.2f} in {1000 * cost.wall:.0f} ms" for cost in (large.ours, large.theirs)]
        report.rows.append([f"large query, {state}: CPU time / wall time", *cores, pair[1].server.name, ""])


def wanted_suites() -> dict[str, list[Query]]:
    suites = {name: [q for q in suite if WANTED.search(f"{name} {q}")] for name, suite in queries.SUITES.items()}
    return {name: suite for name, suite in suites.items() if suite}


def panel_latencies(node: Running, scrapes: list[list[bytes]], end: int) -> list[float]:
    """Clients load their panels without a pause, while one scrape is written each second. Ranges follow the writes."""
    started = time.monotonic()

    def view(viewer: int) -> list[float]:
        latencies: list[float] = []
        # Each client begins with another panel, so that they do not all ask for the heavy ones at once.
        panels = itertools.islice(itertools.cycle(queries.PANELS), viewer * len(queries.PANELS) // CLIENTS, None)
        with node.connect() as connection:
            while (asked := time.monotonic()) < started + len(scrapes):
                ask(connection, next(panels).url(viewer, end + int(asked - started) * data.INTERVAL))
                latencies.append(time.monotonic() - asked)
        return latencies

    with concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
        viewers = pool.map(view, range(CLIENTS))
        for number, bodies in enumerate(scrapes):
            time.sleep(max(0, started + number - time.monotonic()))
            node.write(bodies)
        if (late := time.monotonic() - started - len(scrapes)) > 1:
            log(f"panels: {node.server.name} took the writes {late:.1f} s late, so fewer of them met the queries")
        return [latency for latencies in viewers for latency in latencies]


def scrapes(targets: list[data.Target], origin: int, start: int, count: int) -> list[list[bytes]]:
    """The requests of `count` intervals, with one sample per series as Prometheus sends them."""
    starts = range(start, start + count * data.INTERVAL, data.INTERVAL)
    return [list(data.bodies(data.scraped(targets, origin, at, at + data.INTERVAL), SAMPLES_PER_WRITE)) for at in starts]


def measure_panels(report: Report, pair: list[Running], targets: list[data.Target]) -> None:
    def check(end: int) -> None:
        for query in queries.PANELS:
            report.check("panels", query, *(timed(node, [query.url(0, end)])[2] for node in pair))

    # This also warms the caches, as earlier parts may have.
    check(END)
    latencies: list[list[float]] = [[], []]
    for turn in range(TURNS):
        start = data.SECONDS + turn * TURN_SECONDS * data.INTERVAL
        written = scrapes(targets, ORIGIN, start, TURN_SECONDS)
        for node, own in zip(pair, latencies, strict=True):
            own += panel_latencies(node, written, ORIGIN + start)
            node.settle()
    check(END + TURNS * TURN_SECONDS * data.INTERVAL)
    what = f"{len(queries.PANELS)} panels × {CLIENTS} clients during writes"
    for percent in 50, 99:
        ours, theirs = (1000 * statistics.quantiles(own, n=100, method="inclusive")[percent - 1] for own in latencies)
        report.add(f"{what}: p{percent} ms", ours, theirs, pair[1], 0)
    report.rows.append([f"{what}: requests answered", *(str(len(own)) for own in latencies), pair[1].server.name, ""])


def measure_dashboards(report: Report, servers: list[peers.Server], targets: list[data.Target]) -> None:
    needs_all = "large" in PARTS or "panels" in PARTS
    states = STATES if needs_all else STATES[: 1 + max(STATES.index(part) for part in PARTS if part in STATES)]
    with running(servers[0]) as ours, running(servers[1]) as theirs:
        pair = [ours, theirs]
        load(pair, targets)
        for state in states:
            enter(ours, state)
            measure_state(report, pair, state)
        if "panels" in PARTS:
            measure_panels(report, pair, targets)
        report.add_memory("after the run", ours, theirs)


def measure_writes(report: Report, servers: list[peers.Server], targets: list[data.Target]) -> None:
    # Two intervals create all series, because pods are scraped in every second one. None is replaced this early.
    creating, warming, steady = 2, 6, 60
    total = creating + warming + steady
    # The samples end now, because servers have faster paths for the current hour.
    written = scrapes(targets, int(time.time()) - total * data.INTERVAL, 0, total)
    stages = [("creating series", 0, creating), (None, creating, creating + warming), ("steady writes", total - steady, total)]
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(running(server)) for server in servers]
        nodes[-1].settle()
        for what, first, last in stages:
            low, high = (1000 * data.INTERVAL * number for number in (first, last))
            samples = sum(len(one.series) * sum(low <= t < high for t in one.times) for one in targets)
            costs = []
            for node in nodes:
                before = node.cpu()
                node.write(itertools.chain.from_iterable(written[first:last]))
                node.settle()
                costs.append(1e6 * (node.cpu() - before) / samples)
            for node, cost in zip(nodes[1:], costs[1:], strict=True):
                if what:
                    report.add(f"{what}: CPU-s per million samples", costs[0], cost, node)
        for node in nodes[1:]:
            report.add_memory("after these writes", nodes[0], node)


def measure_histograms(report: Report, metrolith: peers.Server, prometheus: peers.Server) -> None:
    bodies = list(data.bodies(data.histogram_rows(ORIGIN), 100))
    samples = data.HISTOGRAM_PODS * len(data.METHODS) * data.HISTOGRAM_SECONDS // data.INTERVAL
    with running(metrolith) as ours, running(prometheus) as writer:
        ours.write(bodies)
        ours.flush()
        writer.write(bodies)
        # Prometheus would keep these hours in its head. A snapshot makes them a block, which a second one serves.
        snapshot = writer.directory / "data/snapshots" / writer.admin("tsdb/snapshot")["data"]["name"]
        files = blocks(ours), [path for path in snapshot.rglob("*") if path.is_file()]
        sizes = [sum(path.stat().st_size for path in paths) / samples for paths in files]
        with running(prometheus, snapshot) as theirs:
            ours.settle()
            theirs.settle()
            end = ORIGIN + data.HISTOGRAM_SECONDS
            results = [compare(report, [ours, theirs], "flushed", query, end) for query in queries.HISTOGRAMS]
    for what, cost in ("CPU ms", "cpu"), ("CPU ms of first requests", "first"):
        one, other = (
            1000 * statistics.geometric_mean(getattr(side, cost) for side in sides)
            for sides in ([result.ours for result in results], [result.theirs for result in results])
        )
        report.add(f"native histograms, flushed: {what}, geometric mean of {len(results)} queries", one, other, theirs)
    report.add("native histograms, flushed: bytes per sample", sizes[0], sizes[1], theirs, 1)


def print_table(heading: list[str], rows: list[list[str]]) -> None:
    lines = ["| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in [heading, *rows]]
    print("", lines[0], "|" + "---|" * len(heading), *lines[1:], sep="\n")


def print_suites(states: dict[str, dict[str, list[Compared]]]) -> None:
    def mean(ratios: Iterable[float]) -> str:
        return f"{statistics.geometric_mean(ratios):.2f}"

    everything = {state: [result for suite in suites.values() for result in suite] for state, suites in states.items()}
    columns = list(everything.values())
    rows = [[name, *(mean(r.ratio for r in suites[name]) for suites in states.values())] for name in wanted_suites()]
    rows += [
        [f"**all {len(columns[0])} queries**", *(f"**{mean(r.ratio for r in column)}**" for column in columns)],
        ["the worst query", *(f"{min(r.ratio for r in column):.2f}" for column in columns)],
        ["first requests, all queries", *(mean(r.first_ratio for r in column) for column in columns)],
        ["the worst first request", *(f"{min(r.first_ratio for r in column):.2f}" for column in columns)],
    ]
    print_table(["CPU time of VictoriaMetrics / Metrolith, geometric means", *states], rows)
    worst = sorted(zip(*columns, strict=True), key=lambda results: min(r.ratio for r in results))[:5]
    print_table(["the worst queries", *states], [[f"`{row[0].query}`", *(f"{r.ratio:.2f}" for r in row)] for row in worst])


def peer(kind: str) -> peers.Server:
    found = next((server for server in peers.others() if server.kind == kind), None)
    return found or sys.exit(f"PEERS names no {kind}, which these PARTS need")


def check_settings() -> None:
    if unknown := set(PARTS) - set(ALL_PARTS):
        sys.exit(f"PARTS: {' '.join(sorted(unknown))} is none of {' '.join(ALL_PARTS)}")
    if not wanted_suites():
        sys.exit(f"QUERIES: {WANTED.pattern} matches no suite and no query")
    if ROUNDS < 1:
        sys.exit("ROUNDS must be at least 1")
    for name in "real_series.parquet", "real_samples.parquet":
        if not (SAMPLES / name).exists():
            sys.exit(f"{SAMPLES / name} is missing. This benchmark replays real scrapes: set METROLITH_SHARED to the directory with data/{name}")


def main() -> None:
    check_settings()
    report, metrolith, others = Report(), peers.builds()[-1], peers.others()
    targets = data.fleet() if set(PARTS) != {"histograms"} else []
    if set(PARTS) - {"writes", "histograms"}:
        measure_dashboards(report, [metrolith, peer("victoria-metrics")], targets)
    if "writes" in PARTS:
        measure_writes(report, [metrolith, *others], targets)
    if "histograms" in PARTS:
        measure_histograms(report, metrolith, peer("prometheus"))
    print(", ".join(f"{server.name} {server.version()}" for server in [metrolith, *others]) + f"; {os.cpu_count()} cores.")
    if targets:
        series = sum(len(one.series) for one in targets)
        samples = sum(len(one.series) * sum(t < 1000 * data.SECONDS for t in one.times) for one in targets)
        print(f"{len(data.HOSTS)} hosts and {len(targets) - len(data.HOSTS)} pods: {series:,} series, {samples:,} samples.")
    if report.suites:
        print_suites(report.suites)
    print_table(["", "Metrolith", "other", "other server", "other / Metrolith"], report.rows)
    if report.unlike:
        sys.exit("\n".join(["These answers are empty or unlike, so the figures do not count:", *report.unlike]))


if __name__ == "__main__":
    main()
