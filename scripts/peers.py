"""Compares the CPU and memory cost of writes across Metrolith builds, VictoriaMetrics and Prometheus.

The servers run one at a time, each with an empty directory and free loopback ports, under the same `metrolith load`.
CPU time covers only the server, from before the load until it settles, so it includes the merges that the load causes.
Memory is the resident size at that point minus the idle size. Each server gets a column with its reported version.

Environment:
  METROLITH_BINS  Metrolith builds as space-separated NAME=PATH: "old=/tmp/metrolith new=target/release/metrolith".
                  The last one generates the load. Default: METROLITH (a path), or else the dist build
                  (cargo build --profile dist)
  PEERS           other servers, from PATH or target/tools: "victoria-metrics prometheus". NAME=PATH selects another
                  build, whose file name must start with the server's name
  ONLY            measure only the server with this name
  SERIES (200000), SCRAPES (20), SETTLE seconds (15)
"""

import dataclasses
import gzip
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from typing import Any

ROOT = pathlib.Path(__file__).resolve().parent.parent
SERIES = int(os.environ.get("SERIES", "200000"))
SCRAPES = int(os.environ.get("SCRAPES", "20"))
SETTLE = float(os.environ.get("SETTLE", "15"))


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def metrolith(http: str, directory: str) -> list[str]:
    command = ["serve", "--data-dir", f"{directory}/data", "--http", http, "--grpc", f"127.0.0.1:{free_port()}"]
    return [*command, "--self-monitoring-enabled", "false"]


def victoria_metrics(http: str, directory: str) -> list[str]:
    return [f"-storageDataPath={directory}/data", f"-httpListenAddr={http}", "-retentionPeriod=10y"]


def prometheus(http: str, directory: str) -> list[str]:
    pathlib.Path(directory, "empty.yml").write_text("global: {}\n")
    files = [f"--config.file={directory}/empty.yml", f"--storage.tsdb.path={directory}/data"]
    return ["--web.enable-remote-write-receiver", f"--web.listen-address={http}", *files]


def alertmanager(http: str, directory: str) -> list[str]:
    files = [f"--config.file={directory}/alertmanager.yml", f"--storage.path={directory}/data"]
    return ["--cluster.listen-address=", f"--web.listen-address={http}", *files]


@dataclasses.dataclass(frozen=True)
class Kind:
    """A server type, with a function that builds its arguments from an address and a directory."""

    arguments: Callable[[str, str], list[str]]
    # Whether a 2xx response means that the samples are on disk.
    durable: bool


KINDS = {
    "metrolith": Kind(metrolith, True),
    "victoria-metrics": Kind(victoria_metrics, False),
    "alertmanager": Kind(alertmanager, False),
    # Debian's name. It has to precede its prefix.
    "prometheus-alertmanager": Kind(alertmanager, False),
    "prometheus": Kind(prometheus, False),
}


@dataclasses.dataclass(frozen=True)
class Server:
    """A binary to measure; `name` is its column heading."""

    name: str
    kind: str
    program: str

    def command(self, port: int, directory: str) -> list[str]:
        return [self.program, *KINDS[self.kind].arguments(f"127.0.0.1:{port}", directory)]

    def version(self) -> str:
        """The version that the binary reports."""
        said = subprocess.run([self.program, "--version"], capture_output=True, text=True, timeout=60, check=False)
        found = re.search(r"\bv?(\d+\.\d+[^\s,)]*)", said.stdout + said.stderr)
        return found[1] if found else self.packaged_version()

    def packaged_version(self) -> str:
        """The Debian package version, for builds that do not report their own."""
        program = pathlib.Path(self.program)
        changes = program.parents[1] / "share/doc" / program.name / "changelog.Debian.gz"
        if not changes.exists():
            return "unknown"
        with gzip.open(changes, "rt") as lines:
            return lines.readline().partition("(")[2].partition(")")[0]


def tool(name: str) -> str:
    """The path of a program from PATH or target/tools."""
    found = shutil.which(name) or str(ROOT / "target/tools/root/usr/bin" / name)
    if not os.path.exists(found):
        sys.exit(f"{name} is missing: run scripts/tools.sh")
    return found


def pairs(text: str) -> list[tuple[str, str]]:
    """Parses `NAME=PATH NAME …` into names and paths; a missing path is empty."""
    return [(name, path) for name, _, path in (word.partition("=") for word in text.split())]


def builds() -> list[Server]:
    """The builds of Metrolith."""
    release = os.environ.get("METROLITH") or str(ROOT / "target/dist/metrolith")
    given = pairs(os.environ.get("METROLITH_BINS", "")) or [("metrolith", release)]
    for name, path in given:
        if not os.access(path, os.X_OK):
            sys.exit(f"{path} is no program (METROLITH_BINS, METROLITH, or cargo build --profile dist)")
    return [Server(name, "metrolith", os.path.abspath(path)) for name, path in given]


def others() -> list[Server]:
    """The servers to compare Metrolith with."""
    servers = []
    for name, path in pairs(os.environ.get("PEERS", "victoria-metrics prometheus")):
        kind = next((kind for kind in KINDS if pathlib.Path(path or name).name.startswith(kind)), None)
        if kind is None:
            sys.exit(f"PEERS: {path or name} is none of {', '.join(KINDS)}")
        servers.append(Server(name, kind, path or tool(name)))
    return servers


def chosen() -> list[Server]:
    """The servers to measure, in the order of their columns."""
    servers = [*builds(), *others()]
    names = [server.name for server in servers]
    if len(set(names)) < len(names):
        sys.exit(f"METROLITH_BINS, PEERS: a name is given twice: {' '.join(names)}")
    only = os.environ.get("ONLY")
    if only and only not in names:
        sys.exit(f"ONLY: {only} is none of {', '.join(names)}")
    return [server for server in servers if only in (None, "", server.name)]


# The build that generates the load, and that the cluster scripts start.
METROLITH = builds()[-1].program


def cpu_seconds(pid: int) -> float:
    """The CPU time of a process, to the nanosecond. The id of its clock is built as by Linux's clock_getcpuclockid."""
    return time.clock_gettime(~pid << 3 | 2)


def resident_bytes(pid: int) -> int:
    status = pathlib.Path(f"/proc/{pid}/status").read_text()
    return int(next(line for line in status.splitlines() if line.startswith("VmRSS")).split()[1]) * 1024


def peak_mebibytes(pid: int) -> int:
    return int(pathlib.Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


def wait_ready(url: str, child: subprocess.Popen[bytes], log: str) -> None:
    for _ in range(600):
        if child.poll() is not None:
            sys.exit(f"{url} ended before it was ready:\n{pathlib.Path(log).read_text()[-2000:]}")
        # VictoriaMetrics uses /health.
        for page in ("/-/ready", "/health"):
            try:
                with urllib.request.urlopen(url + page, timeout=2) as answer:
                    if answer.status == 200:
                        return
            except OSError as error:
                if getattr(error, "code", None) == 503:
                    break
        time.sleep(0.1)
    sys.exit(f"{url} was not ready within 60 s")


def start(command: list[str], url: str, log: str, variables: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
    """Starts a server and waits until it is ready. `variables` replaces its environment."""
    with open(log, "ab") as out:
        child = subprocess.Popen(command, env=variables, stdout=out, stderr=out)
    try:
        wait_ready(url, child, log)
    except BaseException:
        child.kill()
        raise
    return child


def load(url: str, *options: str) -> dict[str, Any]:
    """Sends the load and returns its report."""
    command = [METROLITH, "load", "--url", url, "--series", str(SERIES), "--scrapes", str(SCRAPES), *options]
    out = subprocess.run([*command, "--max-speed", "--json"], stdout=subprocess.PIPE, check=True)
    report: dict[str, Any] = json.loads(out.stdout)
    return report


@dataclasses.dataclass(frozen=True)
class Cost:
    """A server's resource usage and performance under the load."""

    cpu: float
    memory: float
    rate: float
    p99: float


def measure(server: Server) -> Cost:
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    with tempfile.TemporaryDirectory(prefix="peers-", dir=ROOT / "target") as directory:
        child = start(server.command(port, directory), url, f"{directory}/log")
        try:
            time.sleep(2)
            idle, before = resident_bytes(child.pid), cpu_seconds(child.pid)
            report = load(url)
            time.sleep(SETTLE)
            used, held = cpu_seconds(child.pid) - before, resident_bytes(child.pid)
        finally:
            child.kill()
            child.wait()
    millions = report["samples_acked"] / 1e6
    memory = (held - idle) / SERIES
    return Cost(used / millions, memory, report["samples_per_second"], report["latency_ms"]["p99"])


def with_ratio(name: str, values: list[float], digits: int) -> list[tuple[str, list[str]]]:
    ratios = [f"{value / values[0]:.2f}" for value in values]
    return [(name, [f"{value:.{digits}f}" for value in values]), ("ratio", ratios)]


def show(corner: str, servers: list[Server], rows: list[tuple[str, list[str]]]) -> None:
    """Prints a table with a column for each server."""
    versions = ("version", [server.version() for server in servers])
    print(f"| {corner} | " + " | ".join(server.name for server in servers) + " |\n|" + "---|" * (len(servers) + 1))
    for name, cells in [versions, *rows]:
        print(f"| {name} | " + " | ".join(cells) + " |")


def main() -> None:
    servers, costs = chosen(), []
    for server in servers:
        print(f"peers: {server.name}: {SERIES} series x {SCRAPES} scrapes", file=sys.stderr)
        costs.append(measure(server))
    first = costs[0]
    print(f"{SERIES} series x {SCRAPES} scrapes, one server after the other, {os.cpu_count()} cores\n")
    show(
        "writes",
        servers,
        [
            ("on disk at 2xx", ["yes" if KINDS[server.kind].durable else "no" for server in servers]),
            ("CPU-s / M samples", [f"{cost.cpu:.2f}" for cost in costs]),
            ("ratio", [f"{cost.cpu / first.cpu:.2f}" for cost in costs]),
            ("bytes / series", [f"{cost.memory:.0f}" for cost in costs]),
            ("ratio", [f"{cost.memory / first.memory:.2f}" for cost in costs]),
            ("samples / s", [f"{cost.rate:.0f}" for cost in costs]),
            ("p99 ms", [f"{cost.p99:.0f}" for cost in costs]),
        ],
    )


if __name__ == "__main__":
    main()
