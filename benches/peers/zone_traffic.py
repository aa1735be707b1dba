"""Counts the bytes that cross three zones for each sample that is written, scraped or queried, and prints Markdown tables.

The targets replay real exporters (scrape_targets.py), and are dealt to the zones in turn, as are the nodes. In each part
a new cluster gets their samples in real time: from Prometheus, from vmagent, or by its own scrapes. The tenant uses all
shards, as a large one does. The part `queries` asks for an hour of a third as many generated series, without the results cache.

The bytes are the kernel's counters of each connection (ss, from iproute2), in both directions and with TCP/IP headers.
A sender behind a load balancer reaches another zone with two of three requests, so two thirds of its bytes count.
The traffic of a cluster with one dead target is measured first, and subtracted. A debug build gives the same bytes.

Environment, besides that of peers.py: NODES (3), SERIES (60000), INTERVAL seconds (15), INTERVALS (4, after 3 to warm up),
PARTS ("prometheus vmagent scraped spread queries"; `spread` hides the zones of the targets), SAMPLES (see rule_peers.py),
SMALL_TENANT_SERIES (0; the nodes' default of 10000 gives fewer and fuller shards).
"""

import asyncio
import contextlib
import dataclasses
import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import peers
from cluster_cost import SETTLE, Cluster
from dashboard_peers import print_table
from scrape_targets import Target, Targets, recorded

NODES = int(os.environ.get("NODES", "3"))
SERIES = int(os.environ.get("SERIES", "60000"))
INTERVAL = int(os.environ.get("INTERVAL", "15"))
INTERVALS = int(os.environ.get("INTERVALS", "4"))
PARTS = os.environ.get("PARTS", "prometheus vmagent scraped spread queries").split()
SMALL_TENANT_SERIES = os.environ.get("SMALL_TENANT_SERIES", "0")
ZONES, WARM_UP = 3, 3
QUERY_SECONDS, QUERY_STEP, QUERY_ROUNDS = 3600, 60, 10
# IPv4, and TCP with timestamps.
HEADER_BYTES = 52
TITLES = {
    "prometheus": "remote write from Prometheus, with snappy",
    "vmagent": "remote write from vmagent, with zstd",
    "scraped": "scraped from the target's zone",
    "spread": "scraped, zones unknown",
}
QUERIES = {
    "a sum of rates": "sum by (mode) (rate(node_cpu_seconds_total[5m]))",
    "a quantile of a histogram": "histogram_quantile(0.9, sum by (le, handler) (rate(http_request_duration_seconds_bucket[5m])))",
    "a rate for each series": "rate(node_cpu_seconds_total[5m])",
}


@dataclasses.dataclass(frozen=True)
class Socket:
    pid: int
    port: int
    peer_port: int


def sent_bytes() -> dict[Socket, int]:
    listing = subprocess.run(["ss", "-tinpOH", "state", "established"], stdout=subprocess.PIPE, check=True, text=True).stdout
    sockets = {}
    for line in listing.splitlines():
        if ends := re.search(r"127\.0\.0\.1:(\d+) +127\.0\.0\.1:(\d+) .*?pid=(\d+)", line):
            counters = {name: int(value) for name, value in re.findall(r"\b(bytes_sent|segs_out):(\d+)", line)}
            socket = Socket(int(ends[3]), int(ends[1]), int(ends[2]))
            sockets[socket] = counters.get("bytes_sent", 0) + HEADER_BYTES * counters.get("segs_out", 0)
    return sockets


@dataclasses.dataclass
class Traffic:
    """The bytes that have crossed zones."""

    seconds: float
    between_nodes: float = 0
    # From senders and targets to nodes, and back.
    inbound: float = 0


def measure(cluster: Cluster, target_zones: dict[int, int], work: Callable[[], object]) -> Traffic:
    """`target_zones` has the zone of each target's port."""
    began, before = time.monotonic(), sent_bytes()
    work()
    traffic, after = Traffic(time.monotonic() - began), sent_bytes()
    zones = {child.pid: number % ZONES for number, child in enumerate(cluster.children)}
    owners = {(socket.port, socket.peer_port): socket.pid for socket in after}
    for socket, total in after.items():
        sent = total - before.get(socket, 0)
        node_zones = [zones[pid] for pid in (socket.pid, owners.get((socket.peer_port, socket.port))) if pid in zones]
        target_zone = target_zones.get(socket.port, target_zones.get(socket.peer_port))
        if len(node_zones) == 2:
            traffic.between_nodes += sent * (node_zones[0] != node_zones[1])
        elif node_zones and target_zone is not None:
            traffic.inbound += sent * (node_zones[0] != target_zone)
        elif node_zones:
            traffic.inbound += sent * (ZONES - 1) / ZONES
    return traffic


def serve_targets() -> dict[int, int]:
    """Serves about SERIES series until this program ends. Returns the zone of each port."""
    rounds = recorded(2 * (WARM_UP + INTERVALS) * len(TITLES))
    targets, loop = Targets(rounds, INTERVAL), asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    series = sum(len(samples) for scrape in rounds[0].values() for samples in scrape.values())
    zones = {}
    for replica in range(ZONES * max(1, round(SERIES / series / ZONES))):
        for job in rounds[0]:
            address = asyncio.run_coroutine_threadsafe(targets.listen(Target(job, replica)), loop).result()
            zones[int(address.split(":")[1])] = replica % ZONES
    return zones


def scrape_config(target_zones: dict[int, int], shows_zones: bool) -> dict[str, Any]:
    groups = []
    for port, zone in target_zones.items():
        # The target labels of a pod, because they are much of a remote write request.
        labels = {"namespace": f"team-{port % 7}", "pod": f"exporter-5d8f7c9b64-{port}", "container": "app", "service": "exporter"}
        groups.append({"targets": [f"127.0.0.1:{port}"], "labels": labels | ({"__meta_metrolith_zone": f"z{zone}"} if shows_zones else {})})
    return {"global": {"scrape_interval": f"{INTERVAL}s"}, "scrape_configs": [{"job_name": "all", "static_configs": groups}]}


@contextlib.contextmanager
def started_cluster(config: dict[str, Any]) -> Iterator[tuple[Cluster, str]]:
    with tempfile.TemporaryDirectory(prefix="zones-") as directory:
        file = pathlib.Path(directory, "metrolith.yml")
        file.write_text(json.dumps(config))
        flags = ["--config", str(file), "--small-tenant-series", SMALL_TENANT_SERIES]
        cluster = Cluster(directory, NODES, flags=lambda number: [*flags, "--zone", f"z{number % ZONES}"])
        try:
            yield cluster, directory
        finally:
            cluster.stop()


def start_sender(name: str, directory: str, config: dict[str, Any], node: str) -> subprocess.Popen[bytes]:
    address, url, file = f"127.0.0.1:{peers.free_port()}", f"{node}/api/v1/write", pathlib.Path(directory, "sender.yml")
    if name == "prometheus":
        config = config | {"remote_write": [{"url": url}]}
        config["scrape_configs"][0]["fallback_scrape_protocol"] = "PrometheusText0.0.4"
        command = [peers.tool(name), f"--config.file={file}", f"--storage.tsdb.path={directory}/sender", f"--web.listen-address={address}"]
    else:
        command = [peers.tool("newest-vmagent"), f"-promscrape.config={file}", f"-remoteWrite.tmpDataPath={directory}/sender"]
        command += [f"-remoteWrite.url={url}", f"-httpListenAddr={address}"]
    file.write_text(json.dumps(config))
    return peers.start(command, f"http://{address}", f"{directory}/sender.log")


def ask(cluster: Cluster, path: str, **parameters: object) -> Any:
    with urllib.request.urlopen(f"{cluster.urls[0]}/api/v1/{path}?{urllib.parse.urlencode(parameters)}", timeout=120) as answer:
        return json.load(answer)["data"]


def idle_rate() -> float:
    """Bytes per second."""
    with started_cluster(scrape_config({peers.free_port(): 0}, True)) as (cluster, _):
        traffic = measure(cluster, {}, lambda: time.sleep(2 * INTERVAL))
    return traffic.between_nodes / traffic.seconds


def write_row(part: str, target_zones: dict[int, int], idle: float) -> list[str]:
    config, is_sent = scrape_config(target_zones, part != "spread"), part in ("prometheus", "vmagent")
    with started_cluster({} if is_sent else config) as (cluster, directory), contextlib.ExitStack() as stack:
        if is_sent:
            sender = start_sender(part, directory, config, cluster.urls[0])
            stack.callback(sender.wait)
            stack.callback(sender.kill)
        time.sleep(WARM_UP * INTERVAL)
        traffic = measure(cluster, target_zones, lambda: time.sleep(INTERVALS * INTERVAL))
        scrapes, samples = recent_total(cluster, "up"), recent_total(cluster, "scrape_samples_scraped")
    if scrapes < 0.98 * INTERVALS * len(target_zones):
        sys.exit(f"{part}: only {scrapes:.0f} of {INTERVALS * len(target_zones)} scrapes were stored: lower SERIES")
    inbound, between = traffic.inbound / samples, (traffic.between_nodes - idle * traffic.seconds) / samples
    return [TITLES[part], f"{samples / INTERVALS:,.0f}", *(f"{value:.1f}" for value in (inbound, between, inbound + between))]


def recent_total(cluster: Cluster, metric: str) -> float:
    query = f"sum(sum_over_time({metric}[{INTERVALS * INTERVAL}s] offset {INTERVAL}s))"
    return float(ask(cluster, "query", query=query)["result"][0]["value"][1])


def query_row(cluster: Cluster, name: str, end: int, idle: float) -> list[str]:
    def run() -> Any:
        return ask(cluster, "query_range", query=QUERIES[name], start=end - QUERY_SECONDS, end=end, step=QUERY_STEP, nocache=1, stats="all")

    samples = run()["stats"]["samples"]["samplesRead"]
    traffic = measure(cluster, {}, lambda: [run() for _ in range(QUERY_ROUNDS)])
    each = max(0, traffic.between_nodes - idle * traffic.seconds) / QUERY_ROUNDS
    return [name, f"{samples:,}", f"{each:,.0f}", f"{each / samples:.3f}"]


def query_rows(idle: float) -> list[list[str]]:
    with started_cluster({}) as (cluster, _):
        end = int(time.time())
        load = [peers.METROLITH, "load", "--url", cluster.urls[0], "--series", str(SERIES // 3), "--interval", f"{INTERVAL}s"]
        load += ["--scrapes", str(QUERY_SECONDS // INTERVAL), "--start-time", str(1000 * (end - QUERY_SECONDS)), "--max-speed", "--json"]
        subprocess.run(load, stdout=subprocess.DEVNULL, check=True)
        time.sleep(SETTLE)
        return [query_row(cluster, name, end, idle) for name in QUERIES]


def main() -> None:
    target_zones, idle = serve_targets(), idle_rate()
    print(f"{NODES} nodes, {len(target_zones)} targets every {INTERVAL} s. Idle: {idle / 1000:.1f} kB/s between zones.", flush=True)
    if writes := [write_row(part, target_zones, idle) for part in PARTS if part != "queries"]:
        print_table(["bytes between zones per sample", "series", "to the node", "between nodes", "in all"], writes)
    if "queries" in PARTS:
        print_table(["query", "samples read", "bytes between zones", "per sample"], query_rows(idle))


if __name__ == "__main__":
    main()
