"""Compares the CPU and memory cost of queries over the same data across Metrolith builds and other servers.

The servers run one at a time, each with an empty directory and a free loopback port. Each receives the same `metrolith
load`, settles (Metrolith compacts every finished period) and restarts, so that memory from the load is not reused.
Metrolith does not flush after that restart, so it has the last hours in its heads; with FLUSHED=1, it first flushes all
that is due. Each query then runs ROUNDS times after one warm-up. Its cost is the server's CPU time and the peak growth
of its memory; the peak includes the warm-up. Results are compared only by their numbers of series and points, because
the servers extrapolate rates differently; the tests check values.

Environment: SERIES (2000), SCRAPES (960: 4 h), INTERVAL (15s), ROUNDS (10), SETTLE seconds (10), STEP seconds (60),
FLUSHED (0), and QUERIES: a text that the names of the measured queries must contain.
METROLITH_BINS, PEERS and ONLY select the servers, as in scripts/peers.py.
"""

import dataclasses
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request

import peers

SERIES = int(os.environ.get("SERIES", "2000"))
SCRAPES = int(os.environ.get("SCRAPES", "960"))
INTERVAL = int(os.environ.get("INTERVAL", "15s").removesuffix("s"))
ROUNDS = int(os.environ.get("ROUNDS", "10"))
SETTLE = float(os.environ.get("SETTLE", "10"))
STEP = int(os.environ.get("STEP", "60"))
FLUSHED = os.environ.get("FLUSHED") == "1"
NAME_FILTER = os.environ.get("QUERIES", "")

# Covers as many metrics as possible without two series that differ only in their metric name.
ALL_RATES = 'sum(rate({__name__=~"http_request_duration_seconds_bucket|http_requests_total|node_cpu_seconds_total|go_gc_duration_seconds"}[5m]))'

# Name, query, and whether it is a range query (otherwise an instant query at the end of the range).
QUERIES = [
    ("rate, sum by", "sum by (instance) (rate(node_cpu_seconds_total[5m]))", True),
    ("rate, sum", "sum(rate(node_cpu_seconds_total[5m]))", True),
    (
        "histogram_quantile",
        "histogram_quantile(0.9, sum by (le, handler) (rate(http_request_duration_seconds_bucket[5m])))",
        True,
    ),
    ("topk", "topk(5, rate(http_requests_total[5m]))", True),
    (
        "join",
        "node_filesystem_avail_bytes / on (instance, mountpoint) group_left () node_filesystem_size_bytes",
        True,
    ),
    ("count by", "count by (job) (up)", True),
    ("regex matcher", 'sum(rate(http_requests_total{handler=~"/api/.*",code!~"2.."}[5m]))', True),
    ("one series", 'node_load1{instance="10.0.0.0:9100"}', True),
    ("rate of all, sum", ALL_RATES, True),
    ("instant sum of all", 'count({__name__=~".+"})', False),
    ("instant count by", 'count by (job) ({__name__=~".+"})', False),
    ("instant rate", "sum by (mode) (rate(node_cpu_seconds_total[5m]))", False),
]
QUERIES = [query for query in QUERIES if NAME_FILTER in query[0]]


def run_query(url: str, query: str, ranged: bool, start: int, end: int) -> tuple[int, int]:
    """Runs a query and returns the numbers of series and points in its result."""
    times = {"start": start, "end": end, "step": STEP} if ranged else {"time": end}
    # Bypass result caches filled by the previous round.
    fields = {"query": query, "nocache": "1", **times}
    path = "/api/v1/query_range" if ranged else "/api/v1/query"
    request = urllib.request.Request(url + path, data=urllib.parse.urlencode(fields).encode())
    with urllib.request.urlopen(request, timeout=600) as answer:
        result = json.load(answer)["data"]["result"]
    return len(result), sum(len(s["values"]) if ranged else 1 for s in result)


def peak_bytes(pid: int) -> int:
    status = pathlib.Path(f"/proc/{pid}/status").read_text()
    return int(next(line for line in status.splitlines() if line.startswith("VmHWM")).split()[1]) * 1024


def start_server(server: peers.Server, port: int, directory: str, flush_interval: str) -> subprocess.Popen[bytes]:
    command = server.command(port, directory)
    if server.kind == "prometheus":
        command += ["--query.timeout=10m"]
    if server.kind == "metrolith":
        command += ["--compaction-check-interval", "1s", "--compaction-quiet-period", "0s"]
        command += ["--flush-check-interval", flush_interval]
    return peers.start(command, f"http://127.0.0.1:{port}", f"{directory}/log")


def stop_server(child: subprocess.Popen[bytes]) -> None:
    child.terminate()
    child.wait(timeout=120)


@dataclasses.dataclass(frozen=True)
class Cost:
    """A query's CPU time and peak memory, and the numbers of series and points it found."""

    cpu: float
    peak: int
    found: tuple[int, int]

    def __str__(self) -> str:
        return f"{1000 * self.cpu:.1f}, {self.peak / 1e6:.1f}, {self.found[0]}, {self.found[1]}"


def measure_queries(pid: int, url: str, start: int, end: int) -> dict[str, Cost]:
    rows = {}
    for name, query, ranged in QUERIES:
        pathlib.Path(f"/proc/{pid}/clear_refs").write_text("5")
        held = peers.resident_bytes(pid)
        found = run_query(url, query, ranged, start, end)
        before = peers.cpu_seconds(pid)
        for _ in range(ROUNDS):
            found = run_query(url, query, ranged, start, end)
        cpu = (peers.cpu_seconds(pid) - before) / ROUNDS
        rows[name] = Cost(cpu, max(peak_bytes(pid) - held, 0), found)
    return rows


def measure(server: peers.Server, start: int, end: int) -> dict[str, Cost]:
    port = peers.free_port()
    with tempfile.TemporaryDirectory(prefix="queries-", dir=peers.ROOT / "target") as directory:
        child = start_server(server, port, directory, "15s")
        try:
            url = f"http://127.0.0.1:{port}"
            load = [peers.METROLITH, "load", "--url", url, "--series", str(SERIES), "--scrapes", str(SCRAPES)]
            load += ["--interval", f"{INTERVAL}s", "--start-time", str(start * 1000), "--max-speed", "--json"]
            # Send scrapes in order: Prometheus rejects samples older than a head block it has already cut.
            load += ["--concurrency", "1"]
            subprocess.run(load, stdout=subprocess.PIPE, check=True)
            time.sleep(SETTLE)
            stop_server(child)
            if FLUSHED and server.kind == "metrolith":
                child = start_server(server, port, directory, "1s")
                time.sleep(2 * SETTLE)
                stop_server(child)
            child = start_server(server, port, directory, "1h")
            return measure_queries(child.pid, url, start, end)
        finally:
            child.kill()
            child.wait()


def main() -> None:
    servers = peers.chosen()
    end = int(time.time()) // STEP * STEP - STEP
    start = end - (SCRAPES - 1) * INTERVAL
    measured = []
    for server in servers:
        print(f"queries: {server.name}: {SERIES} series x {SCRAPES} scrapes", file=sys.stderr)
        measured.append(measure(server, start, end))
        for query, cost in measured[-1].items():
            print(f"  {query}: {1000 * cost.cpu:.1f} ms, {cost.peak / 1e6:.1f} MB", file=sys.stderr)
    print(f"{SERIES} series x {SCRAPES} scrapes of {INTERVAL} s, step {STEP} s, {ROUNDS} rounds, {os.cpu_count()} cores\n")
    rows = [(name, [str(costs[name]) for costs in measured]) for name, _, _ in QUERIES]
    peers.show("query: CPU ms, peak MB, series, points", servers, rows)


if __name__ == "__main__":
    main()
