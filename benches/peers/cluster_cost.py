"""Compares the CPU time of a cluster of NODES nodes with that of a single node, for the same writes and queries.

All nodes run on this machine and their CPU seconds are summed, so this measures the cost of replication and
distribution, not their speed. Writes and queries go to the first node. Each query runs ROUNDS times after one warm-up.
Single-node and cluster runs alternate PAIRS times, and medians are reported because runs vary by about 20 %. Traffic
between nodes comes from the kernel's connection counters (ss, from iproute2).

Writes are measured at full speed, and then in real time: PACED scrapes, in requests of 2,000 series that are spread evenly
over the interval. That figure includes all that the nodes do between the requests.

Environment: NODES (3), SERIES (50000), SCRAPES (90), SHARDS (12), CONCURRENCY (32 concurrent requests, to mimic many
senders), PACED (4), ROUNDS (10), PAIRS (3), SETTLE seconds (5), STEP seconds (60), QUERIES (a text that the names of the
measured queries must contain), METROLITH or METROLITH_BINS (see peers.py; the builds alternate too).
"""

import json
import math
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable

import history_cost
import peers

NODES = int(os.environ.get("NODES", "3"))
SERIES = int(os.environ.get("SERIES", "50000"))
SCRAPES = int(os.environ.get("SCRAPES", "90"))
SHARDS = os.environ.get("SHARDS", "12")
CONCURRENCY = os.environ.get("CONCURRENCY", "32")
INTERVAL = 15
BATCH = 2000
PACED = int(os.environ.get("PACED", "4"))
PAIRS = int(os.environ.get("PAIRS", "3"))
SETTLE = float(os.environ.get("SETTLE", "5"))
ROUNDS = int(os.environ.get("ROUNDS", "10"))
STEP = int(os.environ.get("STEP", "60"))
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


def run_query(url: str, query: str, ranged: bool, start: int, end: int) -> None:
    times = {"start": start, "end": end, "step": STEP} if ranged else {"time": end}
    # Bypass the results cache, which the previous round filled.
    history_cost.post(f"{url}/api/v1/{'query_range' if ranged else 'query'}", query=query, nocache=1, **times)


class Cluster:
    def __init__(self, directory: str, nodes: int, program: str = peers.METROLITH, flags: Callable[[int], list[str]] = lambda _: []) -> None:
        """`flags` gives further flags for the node of each number."""
        self.program, self.flags = program, flags
        self.children: list[subprocess.Popen[bytes]] = []
        self.urls: list[str] = []
        self.peer_ports: list[int] = []
        try:
            self._start(directory, nodes)
        except BaseException:
            self.stop()
            raise

    def _start(self, directory: str, nodes: int) -> None:
        first = None
        for n in range(nodes):
            port, grpc = peers.free_port(), peers.free_port()
            command = [self.program, "serve", "--data-dir", f"{directory}/{n}", "--node-name", f"n{n}"]
            command += ["--http", f"127.0.0.1:{port}", "--grpc", f"127.0.0.1:{grpc}", "--shards", SHARDS]
            command += ["--bucket", f"file://{directory}/bucket", "--self-monitoring-enabled", "false"]
            command += ["--enable-admin-api", "true", *self.flags(n)]
            command += ["--join", first] if first else []
            first = first or f"127.0.0.1:{grpc}"
            log = f"{directory}/{n}.log"
            with open(log, "wb") as out:
                self.children.append(subprocess.Popen(command, stdout=out, stderr=out))
            self.urls.append(f"http://127.0.0.1:{port}")
            self.peer_ports.append(grpc)
            peers.wait_ready(self.urls[-1], self.children[-1], log)
        self.wait_replicated(min(nodes, 3))

    def reshard(self, shards: int) -> None:
        """Reshards the cluster and waits for the new shards."""
        subprocess.run([peers.METROLITH, "cluster", "reshard", "--url", self.urls[0], str(shards)], check=True)
        time.sleep(5)
        self.wait_replicated(min(len(self.urls), 3))

    def wait_replicated(self, replicas: int) -> None:
        """Waits until every shard has all its replicas, then for SETTLE seconds."""
        for _ in range(1200):
            with urllib.request.urlopen(self.urls[0] + "/api/v1/cluster", timeout=10) as answer:
                groups = [g for g in json.load(answer)["data"]["groups"] if g["shard"] is not None]
            if all(len(g["replicas"]) == replicas == len(g["members"] or g["replicas"]) for g in groups):
                time.sleep(SETTLE)
                return
            time.sleep(0.1)
        sys.exit("the cluster does not come to rest")

    def cpu_seconds(self) -> float:
        return sum(peers.cpu_seconds(child.pid) for child in self.children)

    def peer_bytes(self) -> int:
        """Bytes sent on the connections between nodes; both ends of each are on this machine."""
        ends = " or ".join(f"sport = :{port} or dport = :{port}" for port in self.peer_ports)
        listed = subprocess.run(["ss", "-tinH", ends], stdout=subprocess.PIPE, check=True, text=True).stdout
        return sum(map(int, re.findall(r"bytes_sent:(\d+)", listed)))

    def stop(self) -> None:
        for child in self.children:
            child.kill()
            child.wait()


def paced_cost(cluster: Cluster) -> float:
    """CPU-seconds per million samples in real time. Each sender has one request per scrape, and they take turns."""
    load = [peers.METROLITH, "load", "--url", cluster.urls[0], "--series", str(SERIES), "--scrapes", str(PACED), "--json"]
    load += ["--interval", f"{INTERVAL}s", "--batch", str(BATCH), "--concurrency", str(math.ceil(SERIES / BATCH))]
    before = cluster.cpu_seconds()
    samples: int = json.loads(subprocess.run(load, stdout=subprocess.PIPE, check=True).stdout)["samples_acked"]
    return 1e6 * (cluster.cpu_seconds() - before) / samples


def measure(build: peers.Server, nodes: int) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="cluster-", dir=peers.ROOT / "target") as directory:
        cluster = Cluster(directory, nodes, build.program)
        try:
            end = int(time.time())
            start = end - (SCRAPES - 1) * INTERVAL
            load = [peers.METROLITH, "load", "--url", cluster.urls[0], "--series", str(SERIES)]
            load += ["--scrapes", str(SCRAPES), "--interval", f"{INTERVAL}s", "--start-time", str(start * 1000)]
            load += ["--concurrency", CONCURRENCY]
            before, sent = cluster.cpu_seconds(), cluster.peer_bytes()
            report = subprocess.run([*load, "--max-speed", "--json"], stdout=subprocess.PIPE, check=True).stdout
            samples = json.loads(report)["samples_acked"]
            if nodes > 1:
                print(f"{build.name}: {(cluster.peer_bytes() - sent) / samples:.1f} bytes between nodes per sample", flush=True)
            time.sleep(SETTLE)
            rows = {"writes, per million samples": 1e6 * (cluster.cpu_seconds() - before) / samples}
            for name, query, ranged in QUERIES:
                if NAME_FILTER not in name:
                    continue
                run_query(cluster.urls[0], query, ranged, start, end)
                before = cluster.cpu_seconds()
                for _ in range(ROUNDS):
                    run_query(cluster.urls[0], query, ranged, start, end)
                rows[name] = (cluster.cpu_seconds() - before) / ROUNDS
            rows["all these queries"] = sum(cpu for name, cpu in rows.items() if not name.startswith("writes"))
            if PACED:
                rows["writes in real time, per million samples"] = paced_cost(cluster)
            return rows
        finally:
            cluster.stop()


def report(name: str, runs: list[tuple[dict[str, float], dict[str, float]]]) -> None:
    one, many = ({row: statistics.median(run[row] for run in side) for row in side[0]} for side in zip(*runs))
    print(f"\n| {name}, CPU ms | one node | {NODES} nodes | ratio |\n|---|---|---|---|")
    for row, cpu in one.items():
        ratio = f"{many[row] / cpu:.2f}" if cpu else "-"
        print(f"| {row} | {1000 * cpu:.1f} | {1000 * many[row]:.1f} | {ratio} |")


def main() -> None:
    builds = peers.builds()
    rounds = [[(measure(build, 1), measure(build, NODES)) for build in builds] for _ in range(PAIRS)]
    print(f"{SERIES} series x {SCRAPES} scrapes, {SHARDS} shards, {os.cpu_count()} cores")
    for build, runs in zip(builds, zip(*rounds)):
        report(build.name, list(runs))


if __name__ == "__main__":
    main()
