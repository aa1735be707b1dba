"""What the benchmarks share: choosing and starting Metrolith builds and other servers, reading their cost, and tables.

Environment:
  METROLITH_BINS  Metrolith builds as space-separated NAME=PATH: "old=/tmp/metrolith new=target/release/metrolith".
                  The last one generates the load. Default: METROLITH_BIN or METROLITH (a path), or else the release build
                  (cargo build --release)
  PEERS           other servers, from target/tools or PATH: "victoria-metrics prometheus". NAME=PATH selects another
                  build, whose file name must start with the server's name
  ONLY            measure only the server with this name
  HOLD            if set, shape_peers and rule_spread leave their servers running until they are interrupted
  SCRAPES (20), SETTLE seconds (15)
"""

import contextlib
import dataclasses
import gzip
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable

ROOT = pathlib.Path(__file__).resolve().parents[2]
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


# For each type of server, the function that builds its arguments from an address and a directory.
KINDS: dict[str, Callable[[str, str], list[str]]] = {
    "metrolith": metrolith,
    "victoria-metrics": victoria_metrics,
    "alertmanager": alertmanager,
    # Debian's name. It has to precede its prefix.
    "prometheus-alertmanager": alertmanager,
    "prometheus": prometheus,
}


@dataclasses.dataclass(frozen=True)
class Server:
    """A binary to measure; `name` is its column heading."""

    name: str
    kind: str
    program: str

    def command(self, port: int, directory: str) -> list[str]:
        return [self.program, *KINDS[self.kind](f"127.0.0.1:{port}", directory)]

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
    release = os.environ.get("METROLITH_BIN") or os.environ.get("METROLITH") or str(ROOT / "target/release/metrolith")
    given = pairs(os.environ.get("METROLITH_BINS", "")) or [("metrolith", release)]
    for name, path in given:
        if not os.access(path, os.X_OK):
            sys.exit(f"{path} is no program (METROLITH_BINS, METROLITH, or cargo build --release)")
    return [Server(name, "metrolith", os.path.abspath(path)) for name, path in given]


def others() -> list[Server]:
    """The servers to compare Metrolith with."""
    servers = []
    for name, path in pairs(os.environ.get("PEERS", "victoria-metrics prometheus")):
        kind = next((kind for kind in KINDS if pathlib.Path(path or name).name.startswith(kind)), None)
        if kind is None:
            sys.exit(f"PEERS: {path or name} is none of {', '.join(KINDS)}")
        # Debian testing has a newer VictoriaMetrics than Debian 12.
        newest = ROOT / "target/tools/victoria-metrics/usr/bin" / name
        servers.append(Server(name, kind, path or (str(newest) if newest.exists() else tool(name))))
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


def hold() -> None:
    """With HOLD, waits for SIGINT or SIGTERM, so that the loaded servers can be queried and profiled."""
    if os.environ.get("HOLD"):
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        print(f"The servers run until Ctrl-C or `kill {os.getpid()}`.", flush=True)
        with contextlib.suppress(KeyboardInterrupt):
            signal.pause()


def with_ratio(name: str, values: list[float], digits: int) -> list[tuple[str, list[str]]]:
    ratios = [f"{value / values[0]:.2f}" for value in values]
    return [(name, [f"{value:.{digits}f}" for value in values]), ("ratio", ratios)]


def show(corner: str, servers: list[Server], rows: list[tuple[str, list[str]]]) -> None:
    """Prints a table with a column for each server."""
    versions = ("version", [server.version() for server in servers])
    print(f"| {corner} | " + " | ".join(server.name for server in servers) + " |\n|" + "---|" * (len(servers) + 1))
    for name, cells in [versions, *rows]:
        print(f"| {name} | " + " | ".join(cells) + " |")
