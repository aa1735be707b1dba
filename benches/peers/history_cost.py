"""Measures long queries over generated history, with and without rollups, and beside other servers.

`metrolith import --generate` writes the history straight into blocks, and a compaction pass rolls it up. The node restarts
before each cold query; the results cache is off, and the block cache holds a year of rollups.
Other servers get the same samples as exported TSDB blocks.

Environment: METROLITH, PEERS (see peers.py; PEERS= for none), SERIES (10000), DAYS (365), QUERY
"""

import contextlib
import json
import os
import pathlib
import pty
import subprocess
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from typing import Any

import peers

SERIES = os.environ.get("SERIES", "10000")
DAYS = int(os.environ.get("DAYS", "365"))
METRICS = ("requests_total", "errors_total", "queue_length")
QUERY = os.environ.get("QUERY", " + ".join(f"sum by (job) (rate(generated_{name}[1h]))" for name in METRICS))
END = int(time.time()) // 86400 * 86400
ZONE_RUNS = 5
BUCKET_METRICS = {"bytes": "metrolith_bucket_fetched_bytes_total", "requests": "metrolith_bucket_fetch_requests_total"}
NODE_FLAGS = [
    *("--enable-admin-api", "true", "--compaction-enabled", "false"),
    *("--query-results-cache-bytes", "0", "--store-cache-disk-bytes", "0", "--query-timeout", "15m"),
    *("--store-cache-memory-bytes", "1GiB"),
]
PEER_FLAGS = {
    "victoria-metrics": ["-search.disableCache", "-search.maxQueryDuration=15m"],
    "prometheus": ["--storage.tsdb.retention.time=10y", "--query.timeout=15m"],
}


@contextlib.contextmanager
def running(
    server: peers.Server, directory: str, flags: list[str] | None = None, variables: dict[str, str] | None = None
) -> Iterator[tuple[str, int]]:
    """Runs a server, and yields its URL and process id. `flags` replaces those of this benchmark."""
    port = peers.free_port()
    url, command = f"http://127.0.0.1:{port}", server.command(port, directory)
    command += flags or PEER_FLAGS.get(server.kind, NODE_FLAGS)
    child = peers.start(command, url, f"{directory}/log", variables)
    try:
        yield url, child.pid
    finally:
        child.terminate()
        child.wait()


@contextlib.contextmanager
def measured(name: str, pid: int) -> Iterator[list[str]]:
    """Prints the time, CPU time and peak memory of a server during a step, and the notes that the step adds."""
    pathlib.Path(f"/proc/{pid}/clear_refs").write_text("5")
    started, before = time.monotonic(), peers.cpu_seconds(pid)
    notes: list[str] = []
    yield notes
    peak = peers.peak_mebibytes(pid)
    seconds, cpu = time.monotonic() - started, peers.cpu_seconds(pid) - before
    print(f"{name:<28} {seconds:8.2f} s {cpu:8.2f} CPU-s {peak:6} MiB ", *notes, flush=True)


def post(url: str, **form: object) -> Any:
    with urllib.request.urlopen(url, urllib.parse.urlencode(form).encode()) as response:
        return json.loads(response.read() or "null")


def bucket_totals(url: str) -> dict[str, int]:
    """The node's reads from the bucket. They come from its metrics, because `stats=true` makes a query count every sample."""
    with urllib.request.urlopen(f"{url}/metrics") as response:
        values = dict(line.rpartition(" ")[::2] for line in response.read().decode().splitlines())
    return {name: int(values[metric]) for name, metric in BUCKET_METRICS.items() if metric in values}


def steps(zone: int) -> dict[str, int]:
    """The steps that Grafana sends from a time zone that is `zone` seconds ahead of UTC."""
    return {"start": END - DAYS * 86400 + 21600 - zone, "end": END - zone, "step": 21600}


def query(name: str, url: str, pid: int, resolution: str) -> None:
    before = bucket_totals(url)
    with measured(name, pid) as notes:
        data = post(f"{url}/api/v1/query_range", query=QUERY, resolution=resolution, **steps(0))["data"]
        total = sum(float(value) for series in data["result"] for _, value in series["values"])
        notes += [f"sum={total:.9g}", *(f"{name}={n - before[name]}" for name, n in bucket_totals(url).items())]


def compare_zones(url: str, pid: int) -> None:
    """Fails if the query costs more than twice as much from India as from UTC."""
    cpu = {}
    for name, zone in ("warm-up", 0), ("UTC", 0), ("UTC+5:30", 19800):
        before = peers.cpu_seconds(pid)
        with measured(f"{name}, {ZONE_RUNS} runs", pid):
            for _ in range(ZONE_RUNS):
                post(f"{url}/api/v1/query_range", query=QUERY, **steps(zone))
        cpu[name] = peers.cpu_seconds(pid) - before
    if cpu["UTC+5:30"] > 2 * cpu["UTC"]:
        raise SystemExit("the query takes more than twice the CPU time at UTC+5:30")


def megabytes(directory: str) -> str:
    return f"{sum(file.stat().st_size for file in pathlib.Path(directory).rglob('*') if file.is_file()) / 1e6:.1f} MB"


def measure_metrolith(server: peers.Server, directory: str) -> None:
    with running(server, directory) as (url, pid):
        generate = ["import", "--url", url, "--generate", SERIES, "--days", str(DAYS)]
        subprocess.run([server.program, *generate], stdout=subprocess.DEVNULL, check=True)
        with measured("compaction and rollups", pid):
            post(f"{url}/api/v1/admin/compact")
        post(f"{url}/api/v1/admin/flush")
    subprocess.run([server.program, "table", "stats", "--bucket", f"{directory}/data/bucket"], check=True)
    for resolution in ("auto", "raw"):
        with running(server, directory) as (url, pid):
            for state in ("cold", "warm"):
                query(f"resolution={resolution}, {state}", url, pid, resolution)
    with running(server, directory, [*NODE_FLAGS, "--limits-align-long-queries", "true"]) as (url, pid):
        compare_zones(url, pid)


def measure_peer(server: peers.Server, directory: str, blocks: str) -> None:
    os.mkdir(directory)
    if server.kind == "prometheus":
        subprocess.run(["cp", "-al", blocks, f"{directory}/data"], check=True)
    else:
        with running(server, directory) as (url, _):
            load = [peers.tool("vmctl"), "prometheus", "-s", "--prom-snapshot", blocks, "--vm-addr", url]
            # vmctl needs a terminal.
            if pty.spawn(load) != 0:
                raise RuntimeError("vmctl failed")
            post(f"{url}/internal/force_flush")
            post(f"{url}/internal/force_merge")
            time.sleep(peers.SETTLE)
    with running(server, directory) as (url, pid):
        for state in ("cold", "warm"):
            query(f"{server.name}, {state}", url, pid, "auto")
    print(f"{server.name} {server.version()}: {megabytes(f'{directory}/data')}")


def main() -> None:
    metrolith, others = peers.builds()[-1], peers.others()
    with tempfile.TemporaryDirectory(prefix="history-", dir=peers.ROOT / "target") as directory:
        measure_metrolith(metrolith, directory)
        if others:
            export = ["export", "--bucket", f"{directory}/data/bucket", "--start", f"-{DAYS + 1}d", "--format", "tsdb"]
            subprocess.run([metrolith.program, *export, "-o", f"{directory}/blocks", '{job=~".+"}'], check=True)
        for server in others:
            measure_peer(server, f"{directory}/{server.name}", f"{directory}/blocks")


if __name__ == "__main__":
    main()
