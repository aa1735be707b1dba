"""Replays recorded scrapes of real exporters for scrape_peers.py: as scrape targets, remote write and OTLP.

Values change, and series come and go, as they were recorded.
"""

import asyncio
import collections
import contextlib
import dataclasses
import importlib
import json
import struct
import time
import zlib

from rule_peers import SAMPLES, field, varint

# Imported dynamically because these modules have no type stubs.
pc, pq = importlib.import_module("pyarrow.compute"), importlib.import_module("pyarrow.parquet")

RECORDED_INTERVAL_MS = 15_000
# Stands for the instance in a pushed request. Its replacement must have the same length.
INSTANCE = "@instance@"
HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Encoding: gzip\r\nContent-Length: %d\r\n\r\n"

Labels = list[tuple[str, str]]
# The samples of one program, by metric.
Scrape = dict[str, list[tuple[Labels, float]]]
# One scrape of each program, by job.
Round = dict[str, Scrape]


def recorded(count: int) -> list[Round]:
    """Consecutive rounds, from an hour into the recording."""
    table = pq.read_table(SAMPLES / "real_samples.parquet")
    begin = pc.min(table["timestamp_ms"]).as_py() + 3_600_000
    at = pc.field("timestamp_ms")
    table = table.filter((at >= begin) & (at < begin + count * RECORDED_INTERVAL_MS))
    series = {}
    for row in pq.read_table(SAMPLES / "real_series.parquet").to_pylist():
        labels = dict(row["labels"])
        name, job, instance = (labels.pop(key, "") for key in ("__name__", "job", "instance"))
        if job and instance and name != "up" and not name.startswith("scrape_"):
            series[row["series_id"]] = (job, name, list(labels.items()))
    columns = zip(*(table[name].to_pylist() for name in ("series_id", "timestamp_ms", "value")), strict=True)
    values = {((t - begin) // RECORDED_INTERVAL_MS, key): value for key, t, value in columns if key in series}
    rounds: list[Round] = [collections.defaultdict(dict) for _ in range(count)]
    for (number, key), value in values.items():
        job, name, pairs = series[key]
        rounds[number][job].setdefault(name, []).append((pairs, value))
    # A program that missed a round repeats its last one.
    for number in range(1, count):
        rounds[number] = rounds[number - 1] | rounds[number]
    return rounds


def exposition(scrape: Scrape) -> bytes:
    lines = []
    for name, samples in scrape.items():
        lines.append(f"# HELP {name} The current value of {name.replace('_', ' ')}.\n")
        lines.append(f"# TYPE {name} {'counter' if name.endswith('_total') else 'gauge'}\n")
        for labels, value in samples:
            pairs = ",".join(f"{key}={json.dumps(text, ensure_ascii=False)}" for key, text in labels)
            lines.append(f"{name}{pairs and '{' + pairs + '}'} {repr(value).removesuffix('.0')}\n")
    return "".join(lines).encode()


class OpenGzip:
    """A body that is compressed once, and gets another last line for each target."""

    def __init__(self, content: bytes) -> None:
        self.compressor = zlib.compressobj(wbits=31)
        self.start = self.compressor.compress(content) + self.compressor.flush(zlib.Z_SYNC_FLUSH)

    def ending_with(self, line: str) -> bytes:
        compressor = self.compressor.copy()
        return self.start + compressor.compress(line.encode()) + compressor.flush()


@dataclasses.dataclass(frozen=True)
class Target:
    job: str
    replica: int


class Targets:
    """The bodies of all targets. Every second replica of a program has a series that no other has."""

    def __init__(self, rounds: list[Round], interval: int) -> None:
        self.bodies = [{job: OpenGzip(exposition(scrape)) for job, scrape in one.items()} for one in rounds]
        self.interval, self.started = interval, time.monotonic()

    def body(self, target: Target) -> bytes:
        number = int(time.monotonic() - self.started) // self.interval % len(self.bodies)
        identity = target.replica * (target.replica % 2)
        return self.bodies[number][target.job].ending_with(f'replica_info{{id="{identity}"}} 1\n')

    async def listen(self, target: Target) -> str:
        """Serves a target, and returns its address."""

        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
                while await reader.readuntil(b"\r\n\r\n"):
                    body = self.body(target)
                    writer.write(HEAD % len(body) + body)

        server = await asyncio.start_server(answer, "127.0.0.1", 0)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


def remote_write(programs: Round, at_ms: int) -> bytes:
    rows = []
    for job, scrape in programs.items():
        for name, samples in scrape.items():
            for labels, value in samples:
                pairs = sorted([("__name__", name), ("job", job), ("instance", INSTANCE), *labels])
                series = b"".join(field(1, field(1, key.encode()) + field(2, text.encode())) for key, text in pairs)
                rows.append(field(1, series + field(2, struct.pack("<BdB", 0x09, value, 0x10) + varint(at_ms))))
    return b"".join(rows)


def attributes(number: int, labels: Labels) -> bytes:
    return b"".join(field(number, field(1, key.encode()) + field(2, field(1, text.encode()))) for key, text in labels)


def otlp(programs: Round, at_ms: int) -> bytes:
    """The same samples as `remote_write`, as cumulative sums and gauges."""
    resources = []
    for job, scrape in programs.items():
        metrics = []
        for name, samples in scrape.items():
            points = b"".join(
                field(1, struct.pack("<BQBd", 0x19, at_ms * 1_000_000, 0x21, value) + attributes(7, labels))
                for labels, value in samples
            )
            data = field(7, points + b"\x10\x02\x18\x01") if name.endswith("_total") else field(5, points)
            metrics.append(field(2, field(1, name.removesuffix("_total").replace("_", ".").encode()) + data))
        resource = attributes(1, [("service.name", job), ("service.instance.id", INSTANCE)])
        resources.append(field(1, field(1, resource) + field(2, b"".join(metrics))))
    return b"".join(resources)
