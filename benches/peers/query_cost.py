"""Measures native histograms in compacted blocks beside Prometheus, and the round trips of a cold year. Prints tables.

Parts:
  histograms  four hours at 30 s, with exponential and with custom buckets: the flush, the merge, the bytes, and the first
              and repeated requests of six queries. Metrolith restarts before each first request. Unlike answers fail the run
  year        a year in daily raw blocks, as a table with over `compaction.part_series` series has it. A node with empty
              caches reads it from a slow bucket

Environment, besides that of peers.py: PARTS (both), SERIES (300 histograms; the year has four times as many series)
"""

import itertools
import json
import math
import os
import pathlib
import statistics
import struct
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Iterator

import churn_servers
import dashboard_data as data
import numpy as np
import peers
from dashboard_peers import (
    Running,
    blocks,
    print_table,
    running,
    running_in,
    timed,
    unpacked,
)
from rule_peers import field, varint

PARTS = os.environ.get("PARTS", "histograms year").split()
SERIES = int(os.environ.get("SERIES", "300"))
HOUR, DAY = 3600, 86400
SCRAPES, INTERVAL = 480, 30
# Within one period of eight hours, and recent enough for the heads.
BEGIN = (int(time.time()) - 8 * HOUR) // (8 * HOUR) * 8 * HOUR
END = BEGIN + SCRAPES * INTERVAL
# Those of Prometheus' client libraries.
BOUNDS = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10]
GRAPH = {"start": BEGIN + 600, "end": END, "step": 60}
BY_ROUTE = "histogram_quantile(0.99, sum by (route) (rate(latency_seconds[5m])))"
QUERIES = [
    (BY_ROUTE, GRAPH),
    ("sum(histogram_count(rate(latency_seconds[5m])))", GRAPH),
    ('histogram_avg(sum(rate(latency_seconds{route="3"}[5m])))', GRAPH),
    ('histogram_quantile(0.5, rate(latency_seconds{route="3", pod="7"}[5m]))', GRAPH),
    (BY_ROUTE, {"time": END}),
    ("histogram_quantile(0.99, sum(increase(latency_seconds[3h])))", {"time": END}),
]


def histogram_rows(number: int, is_custom: bool) -> list[bytes]:
    """A row for each half hour, of a process that has run for a day. The median series has ten requests between two scrapes."""
    rng, median = np.random.default_rng(number), -4 + number % 10 / 5
    if is_custom:
        indexes, uppers = np.arange(len(BOUNDS) + 1), np.array([*BOUNDS, 20])
        layout = b"\x20" + data.zigzag(-53) + field(16, struct.pack(f"<{len(BOUNDS)}d", *BOUNDS))
    else:
        indexes = np.arange(-32, 32) + round(8 * median / math.log(2))
        uppers, layout = 2 ** (indexes / 8), struct.pack("<BBBd", 0x20, 6, 0x29, 2**-128)
    shares = np.exp(-(((np.log(uppers) - median) / 0.6) ** 2) / 2)
    rates = shares / shares.sum() * rng.lognormal(2.3, 2)
    counts = rng.poisson(rates * DAY / INTERVAL) + rng.poisson(rates, (SCRAPES, len(rates))).cumsum(0)
    row = data.encoded_labels({"__name__": "latency_seconds", "pod": str(number // 10), "route": str(number % 10)})
    samples = []
    for scrape, sample in enumerate(counts):
        present = sample[sample > 0].tolist()
        deltas = b"".join(data.zigzag(b - a) for a, b in itertools.pairwise([0, *present]))
        totals = b"\x08" + varint(sum(present)) + struct.pack("<BdBB", 0x19, sample @ uppers, 0x30, 0)
        buckets = data.spans(tuple(indexes[sample > 0].tolist())) + field(12, deltas)
        samples.append(field(4, totals + layout + buckets + b"\x78" + varint(1000 * (BEGIN + scrape * INTERVAL) + number)))
    return [field(1, row + b"".join(samples[at : at + 60])) for at in range(0, SCRAPES, 60)]


def path_of(query: str, times: dict[str, int]) -> str:
    return f"/api/v1/query{'_range' if 'step' in times else ''}?{urllib.parse.urlencode({'query': query, **times})}"


def cpu_of(node: Running, action: str) -> float:
    """The CPU time of an action, in microseconds per sample."""
    node.settle()
    before = node.cpu()
    node.admin(action)
    return (node.cpu() - before) / (SERIES * SCRAPES) * 1e6


def requests(node: Running, path: str) -> tuple[float, float, float]:
    """The milliseconds of the first request and of the cheapest repetition, and the sum of the answer."""
    node.settle()
    runs = [timed(node, [path]) for _ in range(4)]
    result = json.loads(unpacked(runs[0][2]))["data"]["result"]
    total = sum(float(value) for series in result for _, value in series.get("values", [series.get("value")]))
    return 1000 * runs[0][0], 1000 * min(run[0] for run in runs[1:]), total


def measure_histograms(directory: pathlib.Path, prometheus: peers.Server, is_custom: bool) -> list[list[str]]:
    metrolith, paths = peers.builds()[-1], [path_of(*query) for query in QUERIES]
    # Prometheus refuses samples that are an hour older than its newest.
    half_hours = zip(*(histogram_rows(number, is_custom) for number in range(SERIES)), strict=True)
    bodies = [body for rows in half_hours for body in data.bodies(iter(rows), 100)]
    with running_in(metrolith, directory) as node, running(prometheus) as writer:
        node.write(bodies)
        writer.write(bodies)
        # Prometheus would keep these hours in its head. A snapshot makes them a block, which a second one serves.
        flushes = cpu_of(node, "flush"), cpu_of(writer, "tsdb/snapshot")
        [snapshot] = (writer.directory / "data/snapshots").iterdir()
        pathlib.Path(f"/proc/{node.pid}/clear_refs").write_text("5")
        merge, peak = cpu_of(node, "compact"), peers.peak_mebibytes(node.pid)
        # The replaced blocks are still in the bucket.
        merged = max(blocks(node), key=lambda path: path.stat().st_size).name
        files = [path for path in blocks(node) if path.name == merged], [path for path in snapshot.rglob("*") if path.is_file()]
        sizes = [sum(path.stat().st_size for path in some) / (SERIES * SCRAPES) for some in files]
        with running(prometheus, snapshot) as reader:
            theirs = [requests(reader, path) for path in paths]
    ours = []
    for path in paths:
        with running_in(metrolith, directory) as node:
            ours.append(requests(node, path))
    if unlike := [path for path, a, b in zip(paths, ours, theirs, strict=True) if not math.isclose(a[2], b[2])]:
        sys.exit(f"the answers differ: {unlike}")
    first, repeated = ([statistics.geometric_mean(run[at] for run in side) for side in (ours, theirs)] for at in (0, 1))
    costs = {"first requests, ms": first, "repeated, ms": repeated, "flush, µs a sample": flushes, "bytes a sample": sizes}
    kind = "custom" if is_custom else "exponential"
    rows = [[f"{kind}: {name}", f"{one:.1f}", f"{other:.1f}", f"{other / one:.2f}"] for name, (one, other) in costs.items()]
    return [*rows, [f"{kind}: merge, µs a sample; peak MiB", f"{merge:.1f}; {peak}", "", ""]]


def cold_requests(end: int) -> Iterator[tuple[str, str]]:
    for days, step in (30, HOUR), (364, 12 * HOUR):
        times = {"start": end - days * DAY, "end": end}
        yield f"the values of a label, {days} days", f"label/instance/values?{urllib.parse.urlencode(times)}"
        query = f'rate(generated_requests_total{{instance="host-3:9100"}}[{step + 15}s])'
        yield f"a graph of one host, {days} days", path_of(query, {**times, "step": step}).removeprefix("/api/v1/")


def measure_year(directory: pathlib.Path) -> list[list[str]]:
    metrolith, series, rows = peers.builds()[-1], str(4 * SERIES), []
    with churn_servers.running(metrolith, directory / "writer", "--compaction-part-series", series) as node:
        generate = ["import", "--url", node.url, "--generate", series, "--days", "365", "--interval", "15m"]
        subprocess.run([metrolith.program, *generate], capture_output=True, check=True)
        node.compact()
    dataset = churn_servers.Dataset(metrolith, directory / "writer")
    for name, path in cold_requests(int(time.time()) // DAY * DAY - DAY):
        with dataset.serving_from_afar() as (node, bucket):
            node.get("query?query=no_such_metric&time=0")
            bucket.depths.clear()
            if not node.get(path):
                sys.exit(f"{name}: the answer is empty")
            rows.append([name, str(bucket.round_trips()), str(len(bucket.depths))])
    return sorted(rows)


def main() -> None:
    os.environ.setdefault("PEERS", "prometheus")
    with tempfile.TemporaryDirectory(prefix="queries-", dir=peers.ROOT / "target") as name:
        directory = pathlib.Path(name)
        if "histograms" in PARTS:
            [prometheus] = peers.others()
            rows = [measure_histograms(directory / str(kind), prometheus, kind) for kind in (False, True)]
            print_table([f"{SERIES} series", "Metrolith", f"Prometheus {prometheus.version()}", "ratio"], rows[0] + rows[1])
        if "year" in PARTS:
            print_table([f"{4 * SERIES} series", "round trips", "reads"], measure_year(directory))


if __name__ == "__main__":
    main()
