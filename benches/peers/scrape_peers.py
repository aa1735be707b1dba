"""Compares the CPU and memory cost of scraping and storing across Metrolith builds, VictoriaMetrics and Prometheus.

The servers run side by side with the same file. Their targets replay recorded scrapes of nine real programs, as gzipped
text, each on a loopback port of its own. Counting starts after three intervals. Memory is the whole resident size.
Then each Metrolith build receives the same samples by remote write and by OTLP, for a fifth of the series.

Environment: SERIES (500000), INTERVAL seconds (15), WINDOW seconds (105), SCRAPES to push (20), PARTS ("scrape push"),
SAMPLES as in rule_peers.py. METROLITH_BINS, PEERS and ONLY select the servers, as in peers.py.
"""

import asyncio
import contextlib
import dataclasses
import gzip
import importlib
import json
import os
import pathlib
import resource
import statistics
import sys
import tempfile
import threading
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import churn_fleet
import peers
import scrape_targets
from churn_servers import Node
from scrape_targets import Round, Target

# Imported dynamically because this module has no type stubs.
pa = importlib.import_module("pyarrow")

SERIES = int(os.environ.get("SERIES", "500000"))
INTERVAL = int(os.environ.get("INTERVAL", "15"))
WINDOW = int(os.environ.get("WINDOW", "105"))
PARTS = os.environ.get("PARTS", "scrape push").split()

# Prometheus starts to scrape after 5 s.
WARM = 3 * INTERVAL + 5
SENDERS = 4
CONFIG_FLAGS = {"metrolith": "--config", "prometheus": "--config.file", "victoria-metrics": "-promscrape.config"}


def serve_targets(rounds: list[Round], replicas: int) -> str:
    """Starts the targets, and returns a configuration that gives them the labels of pods."""
    loop, targets = asyncio.new_event_loop(), scrape_targets.Targets(rounds, INTERVAL)
    lines = [f"global: {{scrape_interval: {INTERVAL}s}}", "scrape_configs:"]
    for job in rounds[0]:
        lines += [f"- job_name: {job}", "  static_configs:"]
        for replica in range(replicas):
            address = loop.run_until_complete(targets.listen(Target(job, replica)))
            pod = f"{job}-{churn_fleet.noise(job, replica):016x}"
            labels = {"namespace": f"namespace-{replica % 25}", "node": f"worker-{replica}", "pod": pod}
            lines.append("  - " + json.dumps({"targets": [address], "labels": labels}))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return "\n".join(lines) + "\n"


@contextlib.contextmanager
def running(server: peers.Server, config: str) -> Iterator[Node]:
    with tempfile.TemporaryDirectory(prefix="peers-", dir=peers.ROOT / "target") as directory:
        port, file, flag = peers.free_port(), pathlib.Path(directory, "prometheus.yml"), CONFIG_FLAGS[server.kind]
        file.write_text(config)
        command = [word for word in server.command(port, directory) if not word.startswith(flag)]
        if server.kind == "victoria-metrics":
            command += ["-search.latencyOffset=1ms", "-search.maxUniqueTimeseries=100000000"]
            command += ["-search.maxQueryDuration=10m", "-search.disableCache"]
        url = f"http://127.0.0.1:{port}"
        child = peers.start([*command, f"{flag}={file}"], url, f"{directory}/log")
        try:
            yield Node(url, child.pid)
        finally:
            child.kill()
            child.wait()


def total(node: Node, query: str, at: float) -> float:
    rows = node.get("query?" + urllib.parse.urlencode({"query": query, "time": f"{at:.3f}"}))["result"]
    return sum(float(row["value"][1]) for row in rows)


def compare_scraping(servers: list[peers.Server], rounds: list[Round], replicas: int) -> None:
    config = serve_targets(rounds, replicas)
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(running(server, config)) for server in servers]
        time.sleep(WARM)
        before, end, resident = [peers.cpu_seconds(node.pid) for node in nodes], time.time() + WINDOW, []
        while (left := end - time.time()) > 0:
            resident.append([peers.resident_bytes(node.pid) / 2**20 for node in nodes])
            time.sleep(min(left, 1))
        cpu = [peers.cpu_seconds(node.pid) - start for node, start in zip(nodes, before, strict=True)]
        peaks = [float(peers.peak_mebibytes(node.pid)) for node in nodes]
        # VictoriaMetrics shows samples only after some seconds, and longer on a busy machine.
        for server, node in zip(servers, nodes, strict=True):
            while not total(node, "count_over_time(up[5s])", end + 5):
                if time.time() > end + 120:
                    sys.exit(f"{server.name} shows no recent scrapes: run this on a quieter machine")
                time.sleep(1)
        time.sleep(5)
        millions = [total(node, f"sum_over_time(scrape_samples_scraped[{WINDOW}s])", end) / 1e6 for node in nodes]
        scrapes = [total(node, f"sum_over_time(up[{WINDOW}s])", end) for node in nodes]
        series = [sum(total(node, f'count({{job="{job}"}})', end) for job in rounds[0]) for node in nodes]
    targets = replicas * len(rounds[0])
    print(f"{targets} targets every {INTERVAL} s for {WINDOW} s, side by side, {os.cpu_count()} cores\n")
    rows = [
        ("series stored", [f"{count:.0f}" for count in series]),
        (f"good scrapes of {targets * WINDOW // INTERVAL}", [f"{count:.0f}" for count in scrapes]),
        ("CPU-s until counting", [f"{used:.2f}" for used in before]),
        *peers.with_ratio("CPU-s / M samples", [used / count for used, count in zip(cpu, millions, strict=True)], 2),
        *peers.with_ratio("mean MiB", [statistics.mean(sizes) for sizes in zip(*resident, strict=True)], 0),
        *peers.with_ratio("peak MiB", peaks, 0),
    ]
    peers.show("scraping", servers, rows)


@dataclasses.dataclass(frozen=True)
class Protocol:
    name: str
    path: str
    encode: Callable[[Round, int], bytes]
    encoding: str

    def send(self, node: Node, template: bytes, replica: int) -> None:
        body = template.replace(scrape_targets.INSTANCE.encode(), b"host-%05d" % replica)
        if self.encoding == "snappy":
            body = pa.compress(body, "snappy", asbytes=True)
        elif self.encoding == "gzip":
            body = gzip.compress(body, 4)
        headers = {"Content-Encoding": self.encoding, "Content-Type": "application/x-protobuf"}
        with urllib.request.urlopen(urllib.request.Request(node.url + self.path, body, headers), timeout=60) as answer:
            if partial_success := answer.read():
                sys.exit(f"{self.name}: not all samples were stored: {partial_success!r}")


PROTOCOLS = [
    Protocol("remote write", "/api/v1/write", scrape_targets.remote_write, "snappy"),
    Protocol("OTLP", "/otlp/v1/metrics", scrape_targets.otlp, "identity"),
    Protocol("OTLP with gzip", "/otlp/v1/metrics", scrape_targets.otlp, "gzip"),
]


def samples(programs: Round) -> int:
    return sum(len(series) for scrape in programs.values() for series in scrape.values())


def push_cost(build: peers.Server, protocol: Protocol, rounds: list[Round], replicas: int) -> float:
    """CPU-seconds per million samples, without the first round, which creates the series."""
    begin = int(time.time()) - len(rounds) * INTERVAL
    templates = [protocol.encode(one, (begin + number * INTERVAL) * 1000) for number, one in enumerate(rounds)]
    used = []
    with running(build, "{}") as node, ThreadPoolExecutor(SENDERS) as pool:
        for template in templates:
            for request in [pool.submit(protocol.send, node, template, replica) for replica in range(replicas)]:
                request.result()
            used.append(peers.cpu_seconds(node.pid))
    return (used[-1] - used[0]) / (replicas * sum(map(samples, rounds[1:])) / 1e6)


def compare_pushing(builds: list[peers.Server], rounds: list[Round], replicas: int) -> None:
    costs = [[push_cost(build, protocol, rounds, replicas) for build in builds] for protocol in PROTOCOLS]
    rows = [
        (protocol.name, [f"{cost:.3f} ({cost / base:.2f} x)" for cost, base in zip(row, costs[0], strict=True)])
        for protocol, row in zip(PROTOCOLS, costs, strict=True)
    ]
    print(f"\n{replicas * len(rounds)} requests of {samples(rounds[0])} samples\n")
    peers.show("CPU-s / M samples", builds, rows)


def main() -> None:
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    servers, rounds = peers.chosen(), scrape_targets.recorded(max(peers.SCRAPES, (WARM + WINDOW) // INTERVAL + 2))
    replicas = -(-SERIES // samples(rounds[0]))
    if "scrape" in PARTS:
        compare_scraping(servers, rounds, replicas)
    builds = [server for server in servers if server.kind == "metrolith"]
    if "push" in PARTS and builds:
        compare_pushing(builds, rounds[: peers.SCRAPES], max(replicas // 5, 1))


if __name__ == "__main__":
    main()
