"""Compares the CPU time of a sample in each protocol with VictoriaMetrics'. The series are those of pod_fleet.py.

The ways run one after the other on the same servers, in requests of 2,000 samples, so the later ones meet a tenant that has
grown, gained shards and flushed. A refused request or a missed bar fails the run.

Bars: no ratio below 1, and a mean of 2 for all but Remote Write 2.0 and OTLP. VictoriaMetrics does not accept Remote
Write 2.0, so it gets those samples in version 1.0. Prometheus, if it is among the PEERS, gets only Remote Write 2.0.

Environment, besides that of peers.py:
  SERIES   20000; "20000 200000" runs both sizes
  QUERIES  a regular expression for the names of the ways to measure
"""

import contextlib
import dataclasses
import functools
import itertools
import json
import math
import os
import struct
import time
from collections.abc import Callable, Iterator

import peers
import pod_fleet
import read_cases
from dashboard_data import Labels, pa
from dashboard_peers import Running, log, print_table
from pod_fleet import INTERVAL_MS, Pods, snappy
from read_cases import Verdict
from rule_peers import field, varint
from scrape_targets import attributes

WARM_UP_SCRAPES, SCRAPES = 3, 12
PODS_PER_REQUEST = 10
PROTOBUF = {"Content-Type": "application/x-protobuf"}
VERSION_1 = PROTOBUF | {"Content-Encoding": "snappy", "X-Prometheus-Remote-Write-Version": "0.1.0"}
VERSION_2 = {
    "Content-Type": "application/x-protobuf;proto=io.prometheus.write.v2.Request",
    "Content-Encoding": "snappy",
    "X-Prometheus-Remote-Write-Version": "2.0.0",
}

# Gives the body for a time, in milliseconds.
Sender = Callable[[int], bytes]


def remote_write(pods: range, generation: int, compress: Callable[[bytes], bytes] = snappy) -> Sender:
    group = Pods(pods, generation)
    return lambda at_ms: compress(group.remote_write(at_ms))


def new_series(pods: range) -> Sender:
    generations = itertools.count(10)
    return lambda at_ms: snappy(Pods(pods, next(generations)).remote_write(at_ms))


def zstd(message: bytes) -> bytes:
    return bytes(pa.Codec("zstd", 1).compress(message, asbytes=True))


def series_of(pods: range, way: str) -> Iterator[Labels]:
    for pod in pods:
        target = pod_fleet.target_labels(pod) | {"way": way}
        yield from (own | target for own in pod_fleet.program_series(pod_fleet.program_of(pod)))


def lines(pods: range, way: str, template: Callable[[Labels], str]) -> Sender:
    """A template has places for a value and a time. Six series in seven are counters."""
    templates = [template(labels) for labels in series_of(pods, way)]

    def body(at_ms: int) -> bytes:
        values = [rate * at_ms // INTERVAL_MS % 1_000_000 for rate in range(7)]
        return "".join(text % (value, at_ms) for text, value in zip(templates, itertools.cycle(values))).encode()

    return body


def without_name(labels: Labels) -> list[tuple[str, str]]:
    return [pair for pair in labels.items() if pair[0] != "__name__"]


def influx_line(labels: Labels) -> str:
    return ",".join([labels["__name__"], *map("=".join, without_name(labels))]) + " value=%d %d\n"


def exposition_line(labels: Labels) -> str:
    return labels["__name__"] + "{" + ",".join(f'{name}="{value}"' for name, value in without_name(labels)) + "} %d %d\n"


def json_line(labels: Labels) -> str:
    return '{"metric":' + json.dumps(labels) + ',"values":[%d],"timestamps":[%d]}\n'


def remote_write_2(pods: range, generation: int) -> Sender:
    """Each series has a type, as Prometheus sends it."""
    group, symbols, references = Pods(pods, generation), {"": 0}, []
    for pod in pods:
        target = pod_fleet.target_labels(pod, generation)
        for own in pod_fleet.program_series(pod_fleet.program_of(pod)):
            texts = itertools.chain.from_iterable(sorted((own | target).items()))
            references.append(field(1, b"".join(varint(symbols.setdefault(text, len(symbols))) for text in texts)))
    table, counter = b"".join(field(4, text.encode()) for text in symbols), field(5, b"\x08\x01")

    def body(at_ms: int) -> bytes:
        stamp = varint(at_ms)
        samples = (field(2, struct.pack("<BdB", 0x09, value, 0x10) + stamp) for value in group.scrape().flat)
        return snappy(table + b"".join(field(5, labels + sample + counter) for labels, sample in zip(references, samples, strict=True)))

    return body


def otlp(pods: range, generation: int) -> Sender:
    """A pod is a resource, and all its series are cumulative sums."""
    group = Pods(pods, generation)

    @functools.cache
    def metrics_of(program: int) -> list[tuple[bytes, list[bytes]]]:
        by_name = itertools.groupby(pod_fleet.program_series(program), lambda labels: labels["__name__"])
        return [(field(1, name.encode()), [attributes(7, without_name(labels)) for labels in series]) for name, series in by_name]

    def resource(pod: int, values: Iterator[float], at_ms: int) -> bytes:
        target = pod_fleet.target_labels(pod, generation)
        target |= {"service.name": target.pop("job"), "service.instance.id": target.pop("instance")}
        metrics = []
        for name, series in metrics_of(pod_fleet.program_of(pod)):
            points = b"".join(field(1, struct.pack("<BQBd", 0x19, at_ms * 1_000_000, 0x21, next(values)) + labels) for labels in series)
            metrics.append(field(2, name + field(7, points + b"\x10\x02\x18\x01")))
        return field(1, field(1, attributes(1, list(target.items()))) + field(2, b"".join(metrics)))

    def body(at_ms: int) -> bytes:
        values = iter(group.scrape().flatten().tolist())
        return b"".join(resource(pod, values, at_ms) for pod in pods)

    return body


@dataclasses.dataclass(frozen=True)
class Way:
    path: str
    headers: dict[str, str]
    sender: Callable[[range], Sender]
    is_in_mean: bool = True
    is_for_prometheus: bool = False
    # What VictoriaMetrics gets in place of these requests.
    for_victoria: "Way | None" = None

    def for_server(self, kind: str) -> "Way | None":
        if kind == "prometheus":
            return self if self.is_for_prometheus else None
        return self.for_victoria if self.for_victoria and kind == "victoria-metrics" else self


WRITE = "/api/v1/write"
WAYS = {
    "remote write": Way(WRITE, VERSION_1, lambda pods: remote_write(pods, 0)),
    "remote write of new series": Way(WRITE, VERSION_1, new_series),
    "remote write with zstd": Way(
        WRITE,
        PROTOBUF | {"Content-Encoding": "zstd", "X-VictoriaMetrics-Remote-Write-Version": "1"},
        lambda pods: remote_write(pods, 1, zstd),
    ),
    "InfluxDB lines": Way("/write?precision=ms", {}, lambda pods: lines(pods, "influx", influx_line)),
    "exposition text": Way("/api/v1/import/prometheus", {}, lambda pods: lines(pods, "text", exposition_line)),
    "JSON lines": Way("/api/v1/import", {}, lambda pods: lines(pods, "json", json_line)),
    "Remote Write 2.0": Way(
        WRITE,
        VERSION_2,
        lambda pods: remote_write_2(pods, 2),
        is_in_mean=False,
        is_for_prometheus=True,
        for_victoria=Way(WRITE, VERSION_1, lambda pods: remote_write(pods, 2)),
    ),
    "OTLP": Way("/opentelemetry/v1/metrics", PROTOBUF, lambda pods: otlp(pods, 3), is_in_mean=False),
}


def send(node: Running, way: Way, bodies: list[bytes]) -> None:
    with node.connect() as connection:
        for body in bodies:
            connection.request("POST", way.path, body, way.headers)
            response = connection.getresponse()
            answer = response.read()
            if response.status // 100 != 2:
                raise RuntimeError(f"{node.server.name}, {way.path}: {response.status} {answer[:400]!r}")
    node.settle()


def measure(node: Running, way: Way, series: int, times: range) -> float:
    """The CPU microseconds of a sample, with the work that the server does after it has answered."""
    senders = [way.sender(pods) for pods in pod_fleet.groups(series, PODS_PER_REQUEST)]
    warm_up, measured = ([body(at_ms) for at_ms in part for body in senders] for part in (times[:WARM_UP_SCRAPES], times[WARM_UP_SCRAPES:]))
    send(node, way, warm_up)
    before = node.cpu()
    send(node, way, measured)
    return (node.cpu() - before) / SCRAPES / series * 1e6


def measure_size(series: int, ways: dict[str, Way], verdict: Verdict) -> None:
    servers, costs = [peers.builds()[-1], *peers.others()], {}
    with read_cases.scratch() as root, contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(read_cases.running(server, root / server.name)) for server in servers]
        for name, way in ways.items():
            end_ms = int(1000 * time.time()) - INTERVAL_MS
            times = range(end_ms - (WARM_UP_SCRAPES + SCRAPES) * INTERVAL_MS, end_ms, INTERVAL_MS)
            own_ways = [way.for_server(server.kind) for server in servers]
            costs[name] = [measure(node, own, series, times) if own else math.nan for node, own in zip(nodes, own_ways, strict=True)]
            log(f"{name:28}" + "".join(f"{cost:8.2f}" for cost in costs[name]))
        peers.hold()
    ratios = {name: min(cost for cost in theirs if not math.isnan(cost)) / ours for name, (ours, *theirs) in costs.items()}
    rows = [[name, *(f"{cost:.2f}".replace("nan", "") for cost in [*row, ratios[name]])] for name, row in costs.items()]
    print_table([f"CPU-µs a sample, {series:,} series", *(server.name for server in servers), "ratio to the best peer"], rows)
    print()
    if in_mean := [ratio for name, ratio in ratios.items() if ways[name].is_in_mean]:
        verdict.mean(in_mean, 2)
    verdict.worst(ratios, 1)


def main() -> None:
    os.environ.setdefault("PEERS", "victoria-metrics")
    verdict, ways = Verdict(), read_cases.wanted(WAYS)
    for series in read_cases.sizes(20_000):
        measure_size(series, ways, verdict)
    verdict.exit()


if __name__ == "__main__":
    main()
