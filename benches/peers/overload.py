"""Gives a small node ten times too much of each input, and fails unless it refuses and stays within its memory.

Each input grows in steps, because the amount that barely fits takes the most memory. At the last step the node is
killed, and must start again. A small target must be up throughout, and a rule must record new series.
The peak is that of anonymous resident memory, which is what a kernel without swap kills for. No cgroup is needed.

Environment: LIMITS in MiB ("256 512"), INPUTS (all), STEP seconds (12), METROLITH (path of a release build).
"""

import asyncio
import concurrent.futures
import contextlib
import gzip
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator

import peers

STEP = float(os.environ.get("STEP", "12"))
# Multiples of about what fits.
FACTORS = (0.5, 1, 2, 4, 10)
SHORTAGE = "memory_limit_bytes"
MONITORS = "/apis/monitoring.coreos.com/v1/servicemonitors"


def get(url: str) -> str:
    """The body of any answer, or the error."""
    try:
        with urllib.request.urlopen(url, timeout=30) as answer:
            return str(answer.read().decode())
    except urllib.error.HTTPError as refusal:
        return refusal.read().decode()
    except OSError as error:
        return str(error)


def soon(holds: Callable[[], bool], seconds: int = 45) -> bool:
    deadline = time.time() + seconds
    while time.time() < deadline:
        if holds():
            return True
        time.sleep(0.5)
    return False


def exposition(series: int) -> bytes:
    return gzip.compress(b"".join(b'requests_total{code="200",path="/orders/%d"} 1\n' % n for n in range(series)), 1)


class World:
    """Targets, HTTP discovery, a Kubernetes API server, and a receiver that never answers.

    It has one thread, because one for each scrape would take the node's CPU time.
    """

    def __init__(self, stack: contextlib.ExitStack) -> None:
        listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.bodies = {"/small": exposition(10), "/large": exposition(10), "/sd": b"[]"}
        self.monitors = 0
        self.loop = asyncio.new_event_loop()
        self.loop.run_until_complete(self.loop.create_server(lambda: Connection(self), sock=listener, backlog=4096))
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        stack.callback(self.loop.call_soon_threadsafe, self.loop.stop)

    def page(self, path: str, first: int) -> bytes:
        count = self.monitors if path == MONITORS else 0
        items = [
            {
                "metadata": {"name": f"m{n}", "namespace": "a"},
                "spec": {"selector": {"matchLabels": {"app": f"m{n}"}}, "endpoints": [{"port": "web"}]},
            }
            for n in range(first, min(first + 500, count))
        ]
        following = str(first + 500) if first + 500 < count else ""
        return json.dumps({"metadata": {"resourceVersion": str(count), "continue": following}, "items": items}).encode()


class Connection(asyncio.Protocol):
    """Answers one GET, and no POST."""

    def __init__(self, world: World) -> None:
        self.world, self.request = world, b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.request += data
        if self.request.startswith(b"POST"):
            self.transport.pause_reading()
            self.world.loop.call_later(60, self.transport.close)
        elif self.request.endswith(b"\r\n\r\n"):
            path, _, text = self.request.split()[1].decode().partition("?")
            query = dict(urllib.parse.parse_qsl(text))
            self.world.loop.call_later(1 if "watch" in query else 0, self.answer, path, query)

    def answer(self, path: str, query: dict[str, str]) -> None:
        if "watch" in query:
            has_expired = path == MONITORS and query["resourceVersion"] != str(self.world.monitors)
            body = b'{"type": "ERROR", "object": {"code": 410}}\n' if has_expired else b""
        else:
            body = self.world.bodies.get(path) or self.world.page(path, int(query.get("continue", "0")))
        kind = b"text/plain\r\nContent-Encoding: gzip" if body.startswith(b"\x1f") else b"application/json"
        self.transport.write(b"HTTP/1.0 200 OK\r\nContent-Type: %s\r\nContent-Length: %d\r\n\r\n%s" % (kind, len(body), body))
        self.transport.close()


class Node:
    def __init__(self, run: "Run", settings: dict[str, object]) -> None:
        name, http, self.grpc = f"n{len(run.nodes)}", *(f"127.0.0.1:{peers.free_port()}" for _ in range(2))
        self.run, self.url, self.log = run, f"http://{http}", run.directory / f"{name}.log"
        self.file = run.directory / f"{name}.yaml"
        own = {"node_name": name, "http": http, "grpc": self.grpc, "data_dir": str(run.directory / name)}
        self.file.write_text(json.dumps(own | settings))
        self.peak_mib = 0
        self.start()

    def start(self) -> None:
        self.child = self.run.spawn(self.log, "serve", "--config", self.file)
        threading.Thread(target=self.follow, args=(self.child,), daemon=True).start()
        peers.wait_ready(self.url, self.child, str(self.log))

    def follow(self, child: subprocess.Popen[bytes]) -> None:
        with contextlib.suppress(OSError, IndexError):
            while child.returncode is None:
                status = pathlib.Path(f"/proc/{child.pid}/status").read_text()
                self.peak_mib = max(self.peak_mib, int(status.split("RssAnon:")[1].split()[0]) // 1024)
                time.sleep(0.01)

    def query(self, query: str) -> str:
        return get(f"{self.url}/api/v1/query?{urllib.parse.urlencode({'query': query})}")

    def finds(self, query: str) -> bool:
        return soon(lambda: '"value"' in self.query(query))


class Run:
    """One input at one limit."""

    def __init__(self, limit_mib: int, stack: contextlib.ExitStack) -> None:
        self.limit_mib, self.stack, self.world = limit_mib, stack, World(stack)
        # The small target must not wait in the flood's queue of connections.
        self.bystander = World(stack)
        self.directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="overload-")))
        self.nodes: list[Node] = []
        self.faults: list[str] = []
        self.writer: subprocess.Popen[bytes] | None = None

    def spawn(self, log: pathlib.Path, *arguments: object) -> subprocess.Popen[bytes]:
        with log.open("ab") as out:
            child = subprocess.Popen([peers.METROLITH, *map(str, arguments)], stdout=out, stderr=out)
        self.stack.callback(child.wait)
        self.stack.callback(child.kill)
        return child

    def start(self, **settings: object) -> Node:
        own, apart = ([{"targets": [server.address]}] for server in (self.world, self.bystander))
        found = [{"url": f"http://{self.world.address}/sd", "refresh_interval": "4s"}]
        jobs = [
            {"job_name": "small", "metrics_path": "/small", "scrape_interval": "3s", "static_configs": apart},
            {"job_name": "large", "metrics_path": "/large", "scrape_interval": "5s", "static_configs": own},
            {"job_name": "found", "metrics_path": "/small", "scrape_interval": "30s", "http_sd_configs": found},
        ]
        common = {SHORTAGE: f"{self.limit_mib}MiB", "bucket": str(self.directory / "bucket"), "scrape_configs": jobs}
        self.add_rule("always_new", 'count_values("at", vector(time()))')
        self.nodes.append(Node(self, {**common, "rule_files": [str(self.directory / "*.rules")], **settings}))
        return self.nodes[-1]

    def steps(self, per_mib: float) -> Iterator[int]:
        self.check("at the start")
        for factor in FACTORS:
            yield int(factor * per_mib * self.limit_mib)
            time.sleep(STEP)
            self.check(f"at {factor} times")

    def check(self, when: str) -> None:
        node, now = self.nodes[0], time.time()
        if not node.finds(f'timestamp(up{{job="small"}}) > {now} and up{{job="small"}} == 1'):
            self.faults.append(f"the small target is not scraped {when}: {get(f'{node.url}/api/v1/targets?scrapePool=small')}")
        if not node.finds(f"timestamp(always_new) > {now - STEP}"):
            self.faults.append(f"the rule records nothing {when}: {get(f'{node.url}/api/v1/rules')}")

    def add_rule(self, name: str, query: str) -> None:
        group = {"name": name, "interval": "5s", "rules": [{"record": name, "expr": query}]}
        (self.directory / f"{name}.rules").write_text(json.dumps({"groups": [group]}))

    def write(self, series: int, concurrency: int) -> None:
        """Replaces the running writer."""
        if self.writer:
            self.writer.kill()
        options = ["--series", series, "--concurrency", concurrency, "--interval", "100ms", "--duration", "1h"]
        self.writer = self.spawn(self.directory / "load.log", "load", "--url", self.nodes[0].url, "--retry-for", "1s", *options)

    def has_counted(self, metric: str) -> bool:
        lines = get(f"{self.nodes[0].url}/metrics").splitlines()
        return any(line.startswith(metric) and float(line.split()[-1]) > 0 for line in lines)

    def is_full_of_series(self) -> bool:
        """Refusals alone do not show it, because a node that is short of CPU time refuses too."""
        log = self.nodes[0].log.read_text()
        is_full = "new series are refused" in log or "refuses new series" in log
        return is_full and self.has_counted("metrolith_write_overloaded_total")

    def names_shortage(self) -> bool:
        return SHORTAGE in get(f"{self.nodes[0].url}/api/v1/targets")


# Each input returns whether the node has refused some of it.


def remote_write(run: Run, **settings: object) -> bool:
    run.start(**settings)
    for series in run.steps(800):
        run.write(series, concurrency=min(series // 8000, 64))
    refused = soon(run.is_full_of_series, 300)
    run.check("on the full node")
    return refused


def large_target(run: Run) -> bool:
    run.start()
    refused = False
    for series in run.steps(600):
        # The last body may exceed body_size_limit too.
        refused |= run.names_shortage()
        run.world.bodies["/large"] = exposition(series)
    return soon(lambda: (refused or run.names_shortage()) and '"value"' in run.nodes[0].query('up{job="large"} == 0'))


def discover(run: Run, per_mib: float) -> bool:
    run.start()
    for count in run.steps(per_mib):
        group = b'{"targets": ["%s"], "labels": {"pod": "p%%d"}}' % run.world.address.encode()
        run.world.bodies["/sd"] = b"[%s]" % b", ".join(group % n for n in range(count))
    return soon(run.names_shortage)


def exploding_rule(run: Run) -> bool:
    """Each evaluation gives every series of the large target a new one."""
    run.add_rule("exploding", 'requests_total * on () group_left (at) count_values("at", vector(time()))')
    node = run.start()
    for series in run.steps(10):
        run.world.bodies["/large"] = exposition(series)
    return soon(lambda: SHORTAGE in get(f"{node.url}/api/v1/rules"), 300)


def compaction(run: Run) -> bool:
    """Merges a past day beside full heads. Compaction spills to disk, so the refusals are those of writes."""
    node = run.start(compaction={"check_interval": "2s", "quiet_period": "30s"})
    day_ms = (int(time.time()) // 86_400 - 3) * 86_400_000
    # Each minute has its own series, 2,000 for each MiB in all.
    for minute in range(run.limit_mib // 5):
        lines = (b'past{pod="%d-%d"} 1 %d\n' % (minute, n, day_ms + minute * 60_000) for n in range(10_000))
        urllib.request.urlopen(f"{node.url}/api/v1/import/prometheus", b"".join(lines), timeout=120).close()
    run.write(8000 * run.limit_mib, concurrency=4)
    if not soon(lambda: run.has_counted("metrolith_compaction_compactions_total"), 600):
        run.faults.append("nothing was compacted")
    run.check("after the compaction")
    return soon(run.is_full_of_series, 300)


def monitors(run: Run) -> bool:
    kubeconfig = run.directory / "kubeconfig"
    cluster = {"name": "a", "cluster": {"server": f"http://{run.world.address}"}}
    context = {"name": "a", "context": {"cluster": "a", "user": "a"}}
    users = [{"name": "a", "user": {"token": "a"}}]
    kubeconfig.write_text(json.dumps({"current-context": "a", "clusters": [cluster], "contexts": [context], "users": users}))
    run.start(operator={"enabled": True, "kubeconfig_file": str(kubeconfig)})
    for count in run.steps(5):
        run.world.monitors = count
    return soon(run.names_shortage)


def stalled_receiver(run: Run) -> bool:
    run.start(remote_write=[{"url": f"http://{run.world.address}/write", "mirror": True}])
    # Without a bucket, the backlog stays in memory.
    (run.directory / "bucket").rename(run.directory / "away")
    (run.directory / "bucket").touch()
    for series in run.steps(20):
        run.write(series, concurrency=4)
    refused = soon(lambda: "the bucket does not take them" in run.nodes[0].log.read_text(), 600)
    (run.directory / "bucket").unlink()
    (run.directory / "away").rename(run.directory / "bucket")
    return refused


def stalled_peer(run: Run) -> bool:
    first = run.start()
    _, stalled = (run.start(join=first.grpc) for _ in range(2))
    # Time for the replicas to spread.
    time.sleep(20)
    stalled.child.send_signal(signal.SIGSTOP)
    for series in run.steps(800):
        run.write(series, concurrency=min(series // 8000, 64))
    refused = soon(run.is_full_of_series, 300)
    stalled.child.send_signal(signal.SIGCONT)
    time.sleep(STEP)
    return refused


def queries(run: Run) -> bool:
    node, refused = run.start(), False
    run.world.bodies["/large"] = exposition(400 * run.limit_mib)
    shapes = ["sort(requests_total)", "quantile(0.5, requests_total + requests_total)[1m:1s]", "requests_total[1m:100ms]"]
    for clients in run.steps(1 / 64):
        with concurrent.futures.ThreadPoolExecutor(clients) as pool:
            refused |= any(list(pool.map(lambda query: "try again later" in node.query(query), shapes * clients)))
    return refused


INPUTS: dict[str, Callable[[Run], bool]] = {
    "remote-write": remote_write,
    "relabelling": lambda run: remote_write(run, limits={"metric_relabel_configs": [{"target_label": "site", "replacement": "a"}]}),
    "large-target": large_target,
    "many-targets": lambda run: discover(run, 16),
    "discovery": lambda run: discover(run, 400),
    "monitors": monitors,
    "stalled-receiver": stalled_receiver,
    "stalled-peer": stalled_peer,
    "queries": queries,
    "exploding-rule": exploding_rule,
    "compaction": compaction,
}


def passes(name: str, limit_mib: int) -> bool:
    with contextlib.ExitStack() as stack:
        run = Run(limit_mib, stack)
        if not INPUTS[name](run):
            run.faults.append("nothing was refused")
        run.faults += [f"{node.url} has ended" for node in run.nodes if node.child.poll() is not None]
        first = run.nodes[0]
        first.child.kill()
        first.child.wait()
        loaded, first.peak_mib = max(node.peak_mib for node in run.nodes), 0
        first.start()
        time.sleep(STEP)
        run.check("after the restart")
        if max(loaded, *(node.peak_mib for node in run.nodes)) >= limit_mib:
            run.faults.append("over the limit")
        print(f"{name:18}{limit_mib:7}{loaded:7}{first.peak_mib:11}  {'; '.join(run.faults) or 'ok'}", flush=True)
        return not run.faults


def main() -> None:
    print(f"{'MiB':18}  limit   peak  restarted")
    names, limits = os.environ.get("INPUTS", "").split() or list(INPUTS), os.environ.get("LIMITS", "256 512").split()
    results = [passes(name, int(limit)) for limit in limits for name in names]
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
