"""Measures the small queries of 50 tenants while one floods the nodes with panels, look-ups or huge instant queries.

Each flood is a fixed number of requests on 30 connections. It runs alone, beside the small queries of the other tenants,
and beside those of another user of its own tenant. Only `ui.user_header` differs from the default settings.

Environment: METROLITH (see peers.py), FLOODS ("panels look-ups instant"), NODES (1), SERIES (100000) of the flooding tenant,
FLOOD_SECONDS (20). It exits 1 if a figure misses its bar.
"""

import concurrent.futures
import dataclasses
import http.client
import itertools
import os
import re
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Callable

import peers

FLOODS = os.environ.get("FLOODS", "panels look-ups instant").split()
NODES = int(os.environ.get("NODES", "1"))
SERIES = int(os.environ.get("SERIES", "100000"))
SECONDS = float(os.environ.get("FLOOD_SECONDS", "20"))
TENANTS = [f"t{n}" for n in range(50)]
CONNECTIONS = 30
SMALL_PER_SECOND = 25
SCRAPES = 20
NOW = int(time.time())
RANGE = {"start": NOW - SCRAPES * 60, "end": NOW, "step": 15, "nocache": 1}


def path(route: str, parameters: dict[str, object]) -> str:
    return f"/api/v1/{route}?{urllib.parse.urlencode(parameters)}"


# The nth request of each flood. No two are the same, so that no cache answers them.
REQUESTS: dict[str, Callable[[int], str]] = {
    "panels": lambda n: path("query_range", {"query": f"max by (job) (quantile_over_time(0.9{n}, wide[10m]))", **RANGE}),
    "look-ups": lambda n: path("label/pod/values", {"match[]": f'{{pod=~".*[0-9].*|x{n}"}}'}),
    "instant": lambda n: path("query", {"query": f"wide * 1.{n}", "time": NOW}),
}
SMALL = path("query_range", {"query": "sum by (job) (rate(narrow[5m]))", **RANGE})


class Client:
    def __init__(self, port: int) -> None:
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=300)

    def call(self, target: str, tenant: str, user: str = "", body: str | None = None) -> tuple[int, bytes]:
        headers = {"X-Scope-OrgID": tenant, "X-User": user, "Accept-Encoding": "gzip" if user else "identity"}
        self.connection.request("GET" if body is None else "POST", target, body, headers)
        response = self.connection.getresponse()
        return response.status, response.read()

    def write(self, tenant: str, metric: str, series: int) -> None:
        for scrape in range(SCRAPES):
            ms = (NOW - (SCRAPES - 1 - scrape) * 60) * 1000
            lines = (f'{metric}{{job="j{n % 10}",pod="pod-{n}"}} {n * scrape % 1009} {ms}\n' for n in range(series))
            status, text = self.call("/api/v1/import/prometheus", tenant, body="".join(lines))
            if status >= 300:
                raise RuntimeError(f"write {metric}: {status} {text!r}")

    def charged_seconds(self) -> float:
        text = self.call("/metrics", TENANTS[0])[1].decode()
        return sum(map(float, re.findall(r"^metrolith_tenant_query_cpu_seconds_total\S* (\S+)", text, re.MULTILINE)))


def flood(ports: list[int], kind: str, numbers: range) -> tuple[float, int]:
    """Returns the answers per second, and the number of failures."""
    pending = iter(numbers)

    def connection(at: int) -> list[int]:
        client = Client(ports[at % len(ports)])
        return [client.call(REQUESTS[kind](n), TENANTS[0], "flood")[0] for n in pending]

    began = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(CONNECTIONS) as pool:
        statuses = [status for some in pool.map(connection, range(CONNECTIONS)) for status in some]
    return statuses.count(200) / (time.monotonic() - began), len(statuses) - statuses.count(200)


def small_p99_ms(ports: list[int], tenants: list[str], is_over: Callable[[], bool]) -> float:
    clients, times = [Client(port) for port in ports], []
    for client, tenant in zip(itertools.cycle(clients), itertools.cycle(tenants)):
        if is_over():
            break
        began = time.monotonic()
        status, text = client.call(SMALL, tenant, "other")
        if status != 200:
            raise RuntimeError(f"a small query has failed: {status} {text!r}")
        times.append(time.monotonic() - began)
        time.sleep(max(1 / SMALL_PER_SECOND - times[-1], 0))
    return sorted(times)[len(times) * 99 // 100] * 1000


@dataclasses.dataclass
class Cluster:
    ports: list[int]
    pids: list[int]

    def seconds(self) -> tuple[float, float]:
        """The CPU time that is charged to tenants, and that of the processes."""
        return sum(Client(port).charged_seconds() for port in self.ports), sum(map(peers.cpu_seconds, self.pids))


def measure(cluster: Cluster, kind: str, idle_ms: float) -> bool:
    """Prints two rows, and returns whether they meet the bars."""
    ports, meets_bars = cluster.ports, True
    count = max(int(flood(ports, kind, range(CONNECTIONS))[0] * SECONDS), 2 * CONNECTIONS)
    batches = (range(first, first + count) for first in itertools.count(CONNECTIONS, count))
    # In a process of its own, the flood's client does not delay that of the small queries.
    with concurrent.futures.ProcessPoolExecutor(1) as flooder:
        alone, _ = flooder.submit(flood, ports, kind, next(batches)).result()
        for others, tenants in ("49 tenants", TENANTS[1:]), ("another user", TENANTS[:1]):
            before = cluster.seconds()
            running = flooder.submit(flood, ports, kind, next(batches))
            p99_ms = small_p99_ms(ports, tenants, running.done)
            rate, failures = running.result()
            charged, spent = (end - start for start, end in zip(before, cluster.seconds(), strict=True))
            print(f"| {kind} | {others} | {p99_ms:.0f} | {rate:.1f} | {rate / alone:.2f} | {failures} | {charged / spent:.2f} |")
            meets_bars &= p99_ms <= max(3 * idle_ms, 100) and rate >= 0.9 * alone and charged >= 0.8 * spent
    return meets_bars


def run(cluster: Cluster) -> bool:
    writer = Client(cluster.ports[0])
    writer.write(TENANTS[0], "wide", SERIES)
    for tenant in TENANTS:
        writer.write(tenant, "narrow", 200)
    idle_until = time.monotonic() + SECONDS / 2
    idle_ms = small_p99_ms(cluster.ports, TENANTS, lambda: time.monotonic() > idle_until)
    print(f"Without a flood, the p99 of the small queries is {idle_ms:.0f} ms.\n")
    print("| flood | beside | their p99, ms | flood's answers a second | of those alone | failed | charged of CPU time |")
    print("|---" * 7 + "|", flush=True)
    return sum(measure(cluster, kind, idle_ms) for kind in FLOODS) == len(FLOODS)


def main() -> bool:
    cluster, children = Cluster([peers.free_port() for _ in range(NODES)], []), []
    with tempfile.TemporaryDirectory(prefix="fair-share-") as directory:
        try:
            join: list[str] = []
            for n, port in enumerate(cluster.ports):
                command = peers.builds()[-1].command(port, f"{directory}/{n}")
                flags = ["--node-name", f"n{n}", "--ui-user-header", "X-User", "--bucket", f"file://{directory}/bucket"]
                children.append(peers.start([*command, *flags, *join], f"http://127.0.0.1:{port}", f"{directory}/{n}.log"))
                cluster.pids.append(children[-1].pid)
                join = join or ["--join", command[command.index("--grpc") + 1]]
            return run(cluster)
        finally:
            for child in children:
                child.kill()
                child.wait()


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
