"""Compares the CPU cost of evaluating rules over the same series across Metrolith builds and Prometheus.

The servers run one at a time, each with an empty directory and a free loopback port. Each receives real scrapes by
remote write, shifted to the present: half an hour at once, then one every 15 s. It runs without rules for a minute as a
baseline, then loads RULES with a common interval. Counting starts after a 30 s warm-up. The cost of the evaluations is
the CPU time above the baseline.

Environment: RULES (a directory of rule files) and SAMPLES (a directory with real_series.parquet and
real_samples.parquet), both under METROLITH_SHARED by default; INTERVAL seconds (5), WINDOW seconds (120).
METROLITH_BINS, PEERS and ONLY select the servers, as in peers.py.
"""

import dataclasses
import importlib
import os
import pathlib
import re
import signal
import struct
import sys
import tempfile
import time
import urllib.request

import peers

# Imported dynamically because these modules have no type stubs.
pc, pq = importlib.import_module("pyarrow.compute"), importlib.import_module("pyarrow.parquet")

SHARED = pathlib.Path(os.environ.get("METROLITH_SHARED", peers.ROOT.parent / "shared"))
RULES = pathlib.Path(os.environ.get("RULES", SHARED / "rules/testdata/mixins"))
SAMPLES = pathlib.Path(os.environ.get("SAMPLES", SHARED / "data"))
INTERVAL = int(os.environ.get("INTERVAL", "5"))
WINDOW = int(os.environ.get("WINDOW", "120"))

SCRAPE = 15
PAST = 120
BASELINE = 60
WARM = 30


def varint(n: int) -> bytes:
    out = bytearray()
    while n >= 0x80:
        out.append(n & 0x7F | 0x80)
        n >>= 7
    return bytes([*out, n])


def field(number: int, content: bytes) -> bytes:
    """Encodes a length-delimited protobuf field."""
    return varint(number << 3 | 2) + varint(len(content)) + content


def snappy(content: bytes) -> bytes:
    """Wraps bytes in snappy's block format without compressing them."""
    return varint(len(content)) + b"\xfc" + struct.pack("<I", len(content) - 1) + content


class Scrapes:
    """Recorded real scrapes, indexed by sequence number."""

    def __init__(self, count: int) -> None:
        table = pq.read_table(SAMPLES / "real_samples.parquet")
        begin = pc.min(table["timestamp_ms"]).as_py()
        table = table.filter(pc.less(table["timestamp_ms"], begin + count * SCRAPE * 1000))
        labels = pq.read_table(SAMPLES / "real_series.parquet").to_pydict()
        self.series = {
            number: b"".join(field(1, field(1, k.encode()) + field(2, v.encode())) for k, v in sorted(pairs))
            for number, pairs in zip(labels["series_id"], labels["labels"], strict=True)
        }
        self.samples: list[list[tuple[int, int, float]]] = [[] for _ in range(count)]
        columns = (table[name].to_pylist() for name in ("series_id", "timestamp_ms", "value"))
        for series, t, value in zip(*columns, strict=True):
            number, offset = divmod(t - begin, SCRAPE * 1000)
            self.samples[number].append((series, offset, value))

    def send(self, url: str, number: int, at_ms: int) -> None:
        """Writes a scrape with its timestamps shifted to `at_ms`."""
        rows = []
        for series, offset, value in self.samples[number]:
            sample = b"\x09" + struct.pack("<d", value) + b"\x10" + varint(at_ms + offset)
            rows.append(field(1, self.series[series] + field(2, sample)))
        headers = {"Content-Encoding": "snappy", "Content-Type": "application/x-protobuf"}
        request = urllib.request.Request(f"{url}/api/v1/write", data=snappy(b"".join(rows)), headers=headers)
        urllib.request.urlopen(request, timeout=60).close()


def configure(server: peers.Server, directory: str, command: list[str]) -> list[str]:
    """Extends the command with a configuration that loads rules from the `rules` directory."""
    pathlib.Path(directory, "rules").mkdir()
    pathlib.Path(directory, "rules/none.yaml").write_text("groups: []\n")
    times = f"evaluation_interval: {INTERVAL}s"
    times = f"global: {{{times}}}" if server.kind == "prometheus" else times
    config = pathlib.Path(directory, "config.yml")
    config.write_text(f"{times}\nrule_files: ['{directory}/rules/*.yaml']\n")
    command = [word for word in command if not word.startswith("--config.file=")]
    return [*command, f"--config.file={config}"] if server.kind == "prometheus" else [*command, "--config", str(config)]


def evaluations(url: str) -> int:
    """How many rules were evaluated since the server's start."""
    with urllib.request.urlopen(f"{url}/metrics", timeout=10) as answer:
        text = answer.read().decode()
    return sum(int(float(n)) for n in re.findall(r"^prometheus_rule_evaluations_total(?:{.*})? (\S+)", text, re.MULTILINE))


@dataclasses.dataclass
class Feed:
    """Sends scrapes to a server in real time."""

    scrapes: Scrapes
    url: str
    sent: int = 0

    def __post_init__(self) -> None:
        self.begin_ms = int(time.time() * 1000) - PAST * SCRAPE * 1000
        while self.sent < PAST - 1:
            self.send()

    def send(self) -> None:
        self.scrapes.send(self.url, self.sent, self.begin_ms + self.sent * SCRAPE * 1000)
        self.sent += 1

    def run(self, seconds: float) -> None:
        end = time.time() + seconds
        while time.time() < end:
            # A scrape's samples are spread over its interval, so send it when the next one begins.
            due = (self.begin_ms / 1000) + (self.sent + 1) * SCRAPE
            time.sleep(max(0.0, min(due, end) - time.time()))
            if time.time() >= due:
                self.send()


def measure(server: peers.Server, scrapes: Scrapes) -> tuple[float, int, float]:
    """Returns CPU microseconds per evaluation, the evaluation count, and the share of a core used without rules."""
    port = peers.free_port()
    url = f"http://127.0.0.1:{port}"
    with tempfile.TemporaryDirectory(prefix="rules-", dir=peers.ROOT / "target") as directory:
        child = peers.start(configure(server, directory, server.command(port, directory)), url, f"{directory}/log")
        try:
            feed = Feed(scrapes, url)
            feed.run(SCRAPE)
            before = peers.cpu_seconds(child.pid)
            feed.run(BASELINE)
            baseline = (peers.cpu_seconds(child.pid) - before) / BASELINE
            for path in RULES.glob("*.yaml"):
                text = re.sub(r"^\s+interval:.*\n", "", path.read_text(), flags=re.MULTILINE)
                pathlib.Path(directory, "rules", path.name).write_text(text)
            child.send_signal(signal.SIGHUP)
            feed.run(WARM)
            counted, before = evaluations(url), peers.cpu_seconds(child.pid)
            feed.run(WINDOW)
            counted, used = evaluations(url) - counted, peers.cpu_seconds(child.pid) - before
        finally:
            child.kill()
            child.wait()
    if counted == 0:
        sys.exit(f"{server.name} evaluated no rules")
    return (used - baseline * WINDOW) / counted * 1e6, counted, baseline


def main() -> None:
    os.environ.setdefault("PEERS", "prometheus")
    scrapes = Scrapes(PAST + (SCRAPE + BASELINE + WARM + WINDOW) // SCRAPE + 2)
    servers, costs = peers.chosen(), []
    for server in servers:
        print(f"rule peers: {server.name}", file=sys.stderr)
        costs.append(measure(server, scrapes))
    first = costs[0][0]
    print(f"rules of {RULES.name} each {INTERVAL} s for {WINDOW} s, {len(scrapes.series)} series\n")
    rows = [
        ("evaluations", [str(count) for _, count, _ in costs]),
        ("CPU-us / evaluation", [f"{cost:.0f}" for cost, _, _ in costs]),
        ("ratio", [f"{cost / first:.2f}" for cost, _, _ in costs]),
        ("CPU share without rules", [f"{100 * baseline:.1f} %" for _, _, baseline in costs]),
    ]
    peers.show("rules", servers, rows)


if __name__ == "__main__":
    main()
