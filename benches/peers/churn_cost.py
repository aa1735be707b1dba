"""Measures queries and compaction over the history of churning pods (churn_fleet.py), beside VictoriaMetrics.

Each line of the table has a bar and a verdict. The exit code is 1 if a bar is missed, a request fails or answers disagree.
Nodes have the default limits and caches, except that no server caches results. Servers that are compared run side by
side and are asked in turn; CPU times are medians, and include what a server uses when idle.
The bars are meant for the default size: far below it, fixed costs decide, and no query fans out.

Rows:
  selective   one pod, and label values with a matcher: warm CPU time against VictoriaMetrics
  growth      the same requests against a tenth of the series: warm CPU time, and bytes from a cold bucket
  cold        their sequential round trips for blocks, on a new node that has read the catalog
  fan-out     large aggregations on 1, 3 and 6 nodes
  compaction  peak resident memory for a day at 15 s of PODS pods and of a tenth of them, with one series each
  month       an increase over all series and days
  baseline    bytes at rest of a tenth of the series, and the workloads of history_cost.py (SERIES / 500 series
              for DAYS) and tenant_cost.py, against the first of METROLITH_BINS

Environment:
  METROLITH, METROLITH_BINS, PEERS  see peers.py. The last build and the first VictoriaMetrics are measured
  ROWS        the rows to run, separated by spaces. Default: all
  KEEP        a directory that keeps the loaded data for later runs, by the server's name. After a change to the
              blocks that a build writes, give it another name
  NODE_FLAGS  further flags. "--limits-retention 45d" keeps blocks of a day, as a much larger tenant has them
  INTERVAL    seconds between scrapes (300). Loading takes most of the time, and grows with the samples
  SERIES in all days (1000000), DAYS (30), PODS (24000), ROUNDS (3)
"""

import concurrent.futures
import contextlib
import dataclasses
import math
import os
import pathlib
import statistics
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Iterator

import churn_servers
import history_cost
import peers
import tenant_cost
from churn_fleet import METRIC, SLOTS_PER_JOB, STATEFUL_POD, Fleet, pod_name
from churn_servers import Dataset, Node

SERIES = int(os.environ.get("SERIES", "1000000"))
DAYS = int(os.environ.get("DAYS", "30"))
INTERVAL = int(os.environ.get("INTERVAL", "300"))
PODS = int(os.environ.get("PODS", "24000"))
ROUNDS = int(os.environ.get("ROUNDS", "3"))
SERIES_PER_POD = 20
HOUR, DAY = 3600, 86400
# A round repeats a request for at least this long.
ROUND_SECONDS = 0.4
# VictoriaMetrics does not extrapolate `increase` as Prometheus does. A series, which lives a day, may differ by this share.
INCREASE_TOLERANCE = 0.02 + 4 * INTERVAL / DAY

# The points of each series. A label value is a series without points.
Answer = dict[str, list[tuple[float, float]]]


@dataclasses.dataclass(frozen=True)
class Request:
    name: str
    path: str
    parameters: dict[str, object]

    def at(self, resolution: str) -> "Request":
        return dataclasses.replace(self, parameters={**self.parameters, "resolution": resolution})

    def ask(self, node: Node) -> Answer:
        data = node.get(f"{self.path}?{urllib.parse.urlencode(self.parameters)}")
        if isinstance(data, list):
            return {value: [] for value in data}
        return {
            str(sorted(series["metric"].items())): [(t, float(v)) for t, v in series.get("values") or [series["value"]]]
            for series in data["result"]
        }


def total(answer: Answer) -> float:
    return sum(value for points in answer.values() for _, value in points)


@dataclasses.dataclass(frozen=True)
class Line:
    name: str
    measured: str
    bar: str
    # None if it was not measured.
    is_met: bool | None

    def __str__(self) -> str:
        verdict = {True: "ok", False: "FAILED", None: "skipped"}[self.is_met]
        return f"| {self.name} | {self.measured} | {self.bar} | {verdict} |"


def ratio(name: str, value: float, reference: float, bar: float) -> Line:
    factor = f": {value / reference:.2f} ×" if reference > 0 else ""
    return Line(name, f"{value:,.2f} against {reference:,.2f}{factor}", f"≤ {bar} ×", value <= bar * reference)


def identical(name: str, one: Answer, other: Answer) -> Line:
    differing = sum(one.get(key) != other.get(key) for key in one | other)
    return Line(
        f"{name}: answers", f"{differing} of {len(one | other)} differ", "identical", bool(one) and not differing
    )


def similar(name: str, one: Answer, other: Answer) -> Line:
    is_met = (
        bool(one) and one.keys() == other.keys() and math.isclose(total(one), total(other), rel_tol=INCREASE_TOLERANCE)
    )
    return Line(
        f"{name}: answers", f"sums {total(one):.6g} and {total(other):.6g}", f"± {INCREASE_TOLERANCE:.1%}", is_met
    )


def cpu_ms(request: Request, nodes: list[Node]) -> list[float]:
    """The CPU time of each node for one request to the first, as the mean of a round."""
    before, began, count = [peers.cpu_seconds(node.pid) for node in nodes], time.monotonic(), 0
    while count == 0 or time.monotonic() - began < ROUND_SECONDS:
        request.ask(nodes[0])
        count += 1
    return [1000 * (peers.cpu_seconds(node.pid) - cpu) / count for node, cpu in zip(nodes, before)]


@dataclasses.dataclass(frozen=True)
class WarmCost:
    answer: Answer
    total_ms: float
    busiest_ms: float


def warm_costs(request: Request, *clusters: list[Node]) -> list[WarmCost]:
    answers = [request.ask(nodes[0]) for nodes in clusters]
    rounds = [[cpu_ms(request, nodes) for nodes in clusters] for _ in range(ROUNDS)]
    return [
        WarmCost(answer, statistics.median(map(sum, costs)), statistics.median(map(max, costs)))
        for answer, costs in zip(answers, zip(*rounds))
    ]


def fetched_kilobytes(request: Request, node: Node) -> float:
    before = history_cost.bucket_totals(node.url)["bytes"]
    request.ask(node)
    return (history_cost.bucket_totals(node.url)["bytes"] - before) / 1000


def range_query(name: str, query: str, end: int, days: int, step: int) -> Request:
    return Request(name, "query_range", {"query": query, "start": end - days * DAY + step, "end": end, "step": step})


def all_samples(name: str, fleet: Fleet, node: Node) -> Line:
    parameters = {"query": f"sum(count_over_time({METRIC}[{fleet.days}d]))", "time": fleet.end_ms // 1000}
    count = total(Request(name, "query", parameters).ask(node))
    return Line(f"{name}: samples read back", f"{count:,.0f}", f"{fleet.samples:,}", count == fleet.samples)


class Benchmark:
    """The servers, fleets and requests that the rows share."""

    def __init__(self, root: pathlib.Path) -> None:
        self.root, self.build = root, peers.builds()[-1]
        self.peer = next((server for server in peers.others() if server.kind == "victoria-metrics"), None)
        # Kept data ends on the day of the first run.
        if not (root / "end").exists():
            (root / "end").write_text(str(history_cost.END))
        self.end = int((root / "end").read_text())
        # The small fleet needs a whole job, so that both fleets give the same answers.
        slots = max(math.ceil(SERIES / 10 / SERIES_PER_POD / (DAYS + 1)), SLOTS_PER_JOB)
        self.small = Fleet(slots, SERIES_PER_POD, DAYS, INTERVAL * 1000, self.end * 1000)
        self.large = dataclasses.replace(self.small, slots=10 * slots)
        job = {"match[]": f'{METRIC}{{job="app-0"}}', "start": self.end - DAYS * DAY, "end": self.end}
        self.label_values = Request("label values of a job", "label/pod/values", job)
        self.selective = [
            self.pod_query("a pod of one day", pod_name(1, (DAYS + 1) // 2), "increase"),
            self.pod_query("a pod of all days", STATEFUL_POD, "increase"),
            self.label_values,
        ]

    def pod_query(self, name: str, pod: str, function: str) -> Request:
        return range_query(name, f'sum by (code) ({function}({METRIC}{{pod="{pod}"}}[1h]))', self.end, DAYS, HOUR)

    def data(self, fleet: Fleet, server: peers.Server | None = None) -> Dataset:
        return churn_servers.loaded(self.root, server or self.build, fleet)


def selective(bench: Benchmark) -> Iterator[Line]:
    if not bench.peer:
        yield Line("selective requests", "PEERS has no VictoriaMetrics", "≤ 1 ×", None)
        return
    with concurrent.futures.ThreadPoolExecutor() as pool:
        our_data, their_data = pool.map(bench.data, [bench.large] * 2, [bench.build, bench.peer])
    with our_data.serving() as ours, their_data.serving() as theirs:
        for request in bench.selective:
            (our, their), name = warm_costs(request, ours, theirs), f"{request.name}, against {bench.peer.name}"
            yield ratio(f"{name}: CPU ms", our.total_ms, their.total_ms, 1)
            yield (identical if request is bench.label_values else similar)(name, our.answer, their.answer)
        exact = bench.pod_query(f"hourly sums of a pod, against {bench.peer.name}", STATEFUL_POD, "sum_over_time")
        yield identical(exact.name, exact.ask(ours[0]), exact.ask(theirs[0]))


def growth(bench: Benchmark) -> Iterator[Line]:
    large_data, small_data = bench.data(bench.large), bench.data(bench.small)
    for request in bench.selective:
        name = f"{request.name}, ten times the series"
        with large_data.serving() as large, small_data.serving() as small:
            more, fewer = (fetched_kilobytes(request, nodes[0]) for nodes in (large, small))
            many, few = warm_costs(request, large, small)
        yield ratio(f"{name}: CPU ms", many.total_ms, few.total_ms, 1.5)
        yield ratio(f"{name}: bucket KB", more, fewer, 1.5)
        yield identical(name, many.answer, few.answer)


def cold(bench: Benchmark) -> Iterator[Line]:
    data = bench.data(bench.large)
    for request in bench.selective:
        with data.serving_from_afar() as (node, bucket):
            answer, trips = request.ask(node), bucket.round_trips()
        measured = f"{trips}, with {len(bucket.depths)} requests; the table has {data.table()['blocks']} blocks"
        yield Line(f"{request.name}, cold: round trips", measured, "≤ 8", bool(answer) and 0 < trips <= 8)


def fan_out(bench: Benchmark) -> Iterator[Line]:
    # At the default size, eight days are the least that `query.samples_per_node` safely divides among six nodes.
    increase = {"query": f"sum by (code) (increase({METRIC}[8d]))", "time": bench.end}
    requests = [
        range_query("raw rates of eight days", f"sum by (namespace) (rate({METRIC}[1h]))", bench.end, 8, HOUR).at("raw"),
        Request("a raw increase of eight days", "query", increase).at("raw"),
    ]
    data = bench.data(bench.large)
    for size, bar in ((3, 1.25), (6, 1.4)):
        with data.serving() as single, data.serving(size) as cluster:
            for request in requests:
                (one, many), name = warm_costs(request, single, cluster), f"{request.name} on {size} nodes"
                yield ratio(
                    f"{name}: CPU ms of the busiest, against its share", many.busiest_ms, many.total_ms / size, 1.3
                )
                yield ratio(f"{name}: CPU ms of all, against one node", many.total_ms, one.total_ms, bar)
                yield identical(name, many.answer, one.answer)


def compaction(bench: Benchmark) -> Iterator[Line]:
    for pods in (PODS // 10, PODS):
        fleet = Fleet(pods, series_per_pod=1, days=1, interval_ms=15_000, end_ms=bench.end * 1000, is_staggered=False)
        name = f"compacting a day of {pods:,} pods"
        with churn_servers.loaded(bench.root, bench.build, fleet, is_compacted=False).serving() as [node]:
            merged, peak = node.compact(), peers.peak_mebibytes(node.pid)
            measured = f"{peak} MiB, for {merged} blocks in {peers.cpu_seconds(node.pid):.1f} CPU-s"
            yield Line(name, measured, "≤ 512 MiB", merged > 0 and peak <= 512)
            yield all_samples(name, fleet, node)


def month(bench: Benchmark) -> Iterator[Line]:
    query = f"sum(increase({METRIC}[{DAYS}d]))"
    request, answers = Request(f"`{query}`", "query", {"query": query, "time": bench.end}), []
    for server in filter(None, (bench.build, bench.peer)):
        with bench.data(bench.large, server).serving() as [node]:
            before = peers.cpu_seconds(node.pid)
            answers.append(request.ask(node))
            measured = (
                f"{peers.cpu_seconds(node.pid) - before:.1f} CPU-s, {peers.peak_mebibytes(node.pid)} MiB resident"
            )
            bar = "within `query.max_bytes`" if server is bench.build else "answered"
            yield Line(f"{request.name}, {server.name}", measured, bar, bool(answers[-1]))
            yield all_samples(server.name, bench.large, node)
    if bench.peer:
        yield similar(request.name, *answers)


def load_stable_history(data: Dataset) -> float:
    """Returns the CPU-seconds of compaction and rollups."""
    with churn_servers.running(data.server, data.directory) as node:
        churn_servers.run_import(data.server, node, "--generate", str(SERIES // 500), "--days", str(DAYS))
        before = peers.cpu_seconds(node.pid)
        node.compact()
        node.admin("flush")
        return peers.cpu_seconds(node.pid) - before


def stable_history(old: peers.Server, new: peers.Server, root: pathlib.Path) -> Iterator[Line]:
    """Compares two builds under the workload of history_cost.py."""
    before, after = Dataset(old, root / "old"), Dataset(new, root / "new")
    # Side by side, so that a change in the machine's speed affects both.
    with concurrent.futures.ThreadPoolExecutor() as pool:
        old_cpu, new_cpu = pool.map(load_stable_history, (before, after))
    yield ratio("history-cost: MB at rest", after.table()["bytes"] / 1e6, before.table()["bytes"] / 1e6, 1.1)
    yield ratio("history-cost: CPU-s of compaction", new_cpu, old_cpu, 1.1)
    for resolution in ("auto", "raw"):
        name = f"history-cost, resolution={resolution}"
        request = range_query(name, history_cost.QUERY, history_cost.END, DAYS, 6 * HOUR).at(resolution)
        with after.serving() as [new_node], before.serving() as [old_node]:
            yield ratio(
                f"{name}: bucket KB", fetched_kilobytes(request, new_node), fetched_kilobytes(request, old_node), 1.1
            )
            now, then = warm_costs(request, [new_node], [old_node])
        yield ratio(f"{name}: CPU ms", now.total_ms, then.total_ms, 1.1)
        yield identical(name, now.answer, then.answer)


def baseline(bench: Benchmark) -> Iterator[Line]:
    old, new = peers.builds()[0], bench.build
    if old == new:
        yield Line("bytes at rest, history-cost, tenant-cost", 'needs METROLITH_BINS="old=… new=…"', "≤ 1.1 ×", None)
        return
    now, then = (bench.data(bench.small, build).table()["bytes"] / 1e6 for build in (new, old))
    yield ratio(f"{bench.small.series:,} series, against {old.name}: MB at rest", now, then, 1.1)
    with tempfile.TemporaryDirectory(prefix="history-", dir=bench.root) as directory:
        yield from stable_history(old, new, pathlib.Path(directory))
    with contextlib.redirect_stdout(sys.stderr):
        rounds = [(tenant_cost.run(new), tenant_cost.run(old)) for _ in range(ROUNDS)]
    for figure in rounds[0][0]:
        now, then = (statistics.median(run[figure] for run in runs) for runs in zip(*rounds))
        yield ratio(f"tenant-cost: {figure}", now, then, 1.1)


ROWS: dict[str, Callable[[Benchmark], Iterator[Line]]] = {
    "selective": selective,
    "growth": growth,
    "cold": cold,
    "fan-out": fan_out,
    "compaction": compaction,
    "month": month,
    "baseline": baseline,
}


def lines(bench: Benchmark, rows: list[str]) -> Iterator[Line]:
    """Runs the rows. A failed request ends only its own row."""
    for row in rows:
        try:
            yield from ROWS[row](bench)
        except (OSError, RuntimeError) as error:
            yield Line(row, str(error), "no error", False)


def main() -> None:
    rows = os.environ.get("ROWS", "").split() or list(ROWS)
    if unknown := set(rows) - set(ROWS):
        sys.exit(f"ROWS: {min(unknown)} is none of {', '.join(ROWS)}")
    with tempfile.TemporaryDirectory(prefix="churn-", dir=peers.ROOT / "target") as directory:
        root = pathlib.Path(os.environ.get("KEEP") or directory).resolve()
        root.mkdir(parents=True, exist_ok=True)
        bench, has_failed = Benchmark(root), False
        versions = ", ".join(f"{server.name} {server.version()}" for server in (bench.build, bench.peer) if server)
        print(f"{bench.large.series:,} series, {bench.large.slots:,} pods at a time, {DAYS} days at {INTERVAL} s")
        print(f"{versions}, {os.cpu_count()} cores\n\n| | measured | bar | |\n|---|---|---|---|", flush=True)
        for line in lines(bench, rows):
            print(line, flush=True)
            has_failed |= line.is_met is False
    sys.exit(int(has_failed))


if __name__ == "__main__":
    main()
