"""The samples of dashboard_peers.py, as remote write: hosts, churning pods and native histograms.

Hosts replay the recorded node exporter, each from its own place in the recording. The rest is generated from a fixed
seed. Times are milliseconds since the data's beginning, until they are encoded.
"""

import array
import bisect
import collections
import dataclasses
import functools
import importlib
import itertools
import math
import os
import random
import struct
from collections.abc import Iterable, Iterator, Sequence

from rule_peers import SAMPLES, field, varint

# Imported dynamically because these modules have no type stubs.
pa, pq = importlib.import_module("pyarrow"), importlib.import_module("pyarrow.parquet")

SCALE = float(os.environ.get("SCALE", "1"))
HOUR = 3600
# The time that queries read, and the time after it that is written while panels load.
SECONDS, SPARE_SECONDS = 7 * HOUR, 600
INTERVAL, POD_INTERVAL = 15, 30
HOSTS = [f"worker-{number:03}" for number in range(max(4, round(30 * SCALE)))]
CORES, REPLICAS = 8, 3
NAMESPACES = ["checkout", "identity", "ledger", "media", "routing", "shipping", "support", "telemetry"]
ROLES = ["gateway", "indexer", "notifier", "scheduler"]
WORKLOADS_PER_NAMESPACE = max(1, round(12 * SCALE))
HISTOGRAM_PODS, HISTOGRAM_SECONDS = max(2, round(40 * SCALE)), 2 * HOUR
METHODS = ["Create", "Delete", "Get", "List", "Watch"]
# Bounds of a classic histogram, with the share of the calls that each adds.
BOUNDS = {"0.005": 8, "0.01": 17, "0.02": 26, "0.05": 24, "0.1": 13, "0.2": 6, "0.5": 3, "1": 2, "5": 1, "+Inf": 0.3}
STALE = struct.pack("<Q", 0x7FF0000000000002)
# A sample's field up to its value, and its whole size with a timestamp of this century.
SAMPLE_START, SAMPLE_BYTES = b"\x12\x10\x09", 18

Labels = dict[str, str]
Series = tuple[Labels, Sequence[float]]


def encoded_labels(labels: Labels) -> bytes:
    return b"".join(field(1, field(1, name.encode()) + field(2, text.encode())) for name, text in sorted(labels.items()))


@dataclasses.dataclass(frozen=True)
class Target:
    """Series that share their timestamps. Each has its labels encoded, and its values as little-endian doubles."""

    times: list[int]
    series: list[tuple[bytes, bytes]]

    def rows(self, origin: int, start: int, end: int) -> list[bytes]:
        """The series with their samples of the seconds `start` to before `end`, for data that begins at `origin`."""
        low, high = (bisect.bisect_left(self.times, 1000 * second) for second in (start, end))
        if low == high:
            return []
        blank = b"".join(SAMPLE_START + bytes(8) + b"\x10" + varint(1000 * origin + t) for t in self.times[low:high])
        samples = bytearray(blank * len(self.series))
        doubles = b"".join(values[8 * low : 8 * high] for _, values in self.series)
        # Eight strided copies fill in all values. A loop over the samples would take minutes.
        for byte in range(8):
            samples[len(SAMPLE_START) + byte :: SAMPLE_BYTES] = doubles[byte::8]
        size = len(blank)
        return [field(1, labels + samples[n * size : (n + 1) * size]) for n, (labels, _) in enumerate(self.series)]


def target(common: Labels, times: list[int], series: Iterable[Series], ends: bool = False) -> Target:
    """A target that `ends` has staleness markers as its last scrape."""
    packed = [(encoded_labels(labels | common), array.array("d", values).tobytes()) for labels, values in series]
    return Target(times, [(labels, values[:-8] + STALE) for labels, values in packed] if ends else packed)


class Recording:
    """The node exporter's series that are in all of its scrapes, and how late each scrape was."""

    def __init__(self) -> None:
        listed = {row["series_id"]: dict(row["labels"]) for row in pq.read_table(SAMPLES / "real_series.parquet").to_pylist()}
        ids = [key for key, labels in listed.items() if labels.get("job") == "node" and "instance" in labels]
        table = pq.read_table(SAMPLES / "real_samples.parquet", filters=[("series_id", "in", ids)])
        lists = table.group_by("series_id", use_threads=False).aggregate([("value", "list"), ("timestamp_ms", "list")])
        columns = dict(zip(lists["series_id"].to_pylist(), lists["value_list"].to_pylist(), strict=True))
        self.scrapes = max(map(len, columns.values()))
        self.series: list[Series] = [
            (listed[key], array.array("d", values)) for key, values in columns.items() if len(values) == self.scrapes
        ]
        times = max(lists["timestamp_ms_list"], key=len).as_py()
        # The recording was stretched from one scrape a second, so only the milliseconds are its own.
        self.delays: list[int] = [(t - times[0] + 500) % 1000 - 500 for t in times]

    def times(self, rng: random.Random, interval: int, start: int, end: int) -> list[int]:
        seconds, phase = range(start, end, interval), rng.randrange(1000, 1000 * (interval - 1))
        delays = self.delays[rng.randrange(self.scrapes - len(seconds)) :]
        return [1000 * second + phase + delay for second, delay in zip(seconds, delays, strict=False)]


def host(rng: random.Random, recording: Recording, number: int) -> Target:
    times = recording.times(rng, INTERVAL, 0, SECONDS + SPARE_SECONDS)
    # The recorded machine has two cores. Each further pair replays another part of the recording.
    places = [rng.randrange(recording.scrapes - len(times)) for _ in range(CORES // 2)]
    series: list[Series] = []
    for labels, values in recording.series:
        if labels["__name__"] == "node_cpu_seconds_total":
            for pair, place in enumerate(places):
                series.append((labels | {"cpu": str(2 * pair + int(labels["cpu"]))}, values[place : place + len(times)]))
        else:
            own = {"nodename": HOSTS[number]} if "nodename" in labels else {}
            series.append((labels | own, values[places[0] : places[0] + len(times)]))
    return target({"job": "node-exporter", "instance": f"{HOSTS[number]}:9100", "cluster": cluster(number)}, times, series)


def cluster(number: int) -> str:
    return ("prod-eu", "prod-us")[number % 2]


def counter(rng: random.Random, count: int, mean: float) -> list[int]:
    """Rises by about `mean` at each scrape."""
    rises = [int(rng.gammavariate(6, mean / 6) + rng.random()) for _ in range(min(count, 100))]
    return list(itertools.accumulate(rng.choices(rises, k=count)))


def memory(rng: random.Random, count: int) -> list[int]:
    """Wanders in whole pages."""
    moves = rng.choices(range(-150 * 4096, 160 * 4096, 4096), k=count - 1)
    return list(itertools.accumulate(moves, initial=4096 * rng.randrange(30_000, 120_000)))


def container_series(rng: random.Random, count: int, container: str, image: str) -> Iterator[Series]:
    def measured(name: str) -> Labels:
        return {"__name__": f"container_{name}", "job": "kubelet", "container": container, "image": image}

    def declared(name: str, **more: str) -> Labels:
        return {"__name__": f"kube_pod_container_{name}", "job": "kube-state-metrics", "container": container, **more}

    yield measured("cpu_usage_seconds_total"), [micros / 1e6 for micros in counter(rng, count, rng.uniform(1e6, 9e6))]
    yield measured("cpu_cfs_periods_total"), counter(rng, count, 250)
    yield measured("cpu_cfs_throttled_periods_total"), counter(rng, count, rng.uniform(2, 90))
    for name in "working_set_bytes", "rss", "cache":
        yield measured(f"memory_{name}"), memory(rng, count)
    yield declared("resource_requests", resource="cpu", unit="core"), [0.25] * count
    yield declared("resource_requests", resource="memory", unit="byte"), [2**29] * count
    yield declared("status_restarts_total"), [0] * count


def pod_series(rng: random.Random, count: int, workload: str, release: int) -> Iterator[Series]:
    yield from container_series(rng, count, "app", f"registry.example/{workload}:v2.{release}")
    yield from container_series(rng, count, "envoy", "registry.example/envoy:v1.31")
    calls = rng.uniform(100, 2000)
    for way in "receive", "transmit":
        labels = {"__name__": f"container_network_{way}_bytes_total", "job": "kubelet", "interface": "eth0"}
        yield labels, counter(rng, count, 900 * calls)
    state = {"job": "kube-state-metrics"}
    yield state | {"__name__": "kube_pod_info", "created_by_kind": "ReplicaSet"}, [1] * count
    for condition in "true", "false":
        yield state | {"__name__": "kube_pod_status_ready", "condition": condition}, [condition == "true"] * count
    yield {"__name__": "namespace_workload_pod:kube_pod_owner:relabel", "workload": workload}, [1] * count
    for method, (code, share) in itertools.product(("Get", "List"), {"OK": 0.47, "NotFound": 0.02, "Unavailable": 0.01}.items()):
        labels = {"__name__": "grpc_server_handled_total", "job": workload, "grpc_method": method, "grpc_code": code}
        yield labels, counter(rng, count, share * calls)
    below = [0] * count
    for bound, percent in BOUNDS.items():
        below = [a + b for a, b in zip(below, counter(rng, count, percent * calls / 100), strict=True)]
        yield {"__name__": "grpc_server_handling_seconds_bucket", "job": workload, "le": bound}, below


def pods(rng: random.Random, recording: Recording, namespace: str, number: int) -> Iterator[Target]:
    """All pods of a workload, which is rolled out up to three times."""
    workload = f"{namespace}-{ROLES[number % len(ROLES)]}{number // len(ROLES) or ''}"
    # The servers disagree on whether a series that ends just before a range is in it, and ranges begin on the hour.
    hours = sorted(rng.sample(range(1, SECONDS // HOUR), (number + 2) % 4))
    edges = [0, *(HOUR * hour + 60 * rng.randrange(8, 22) for hour in hours), SECONDS + SPARE_SECONDS]
    for release, (start, end) in enumerate(itertools.pairwise(edges)):
        replica_set = f"{workload}-{rng.getrandbits(36):09x}"
        for _ in range(REPLICAS):
            pod = f"{replica_set}-{''.join(rng.choices('bcdfghjklmnpqrstvwxz2456789', k=5))}"
            labels = {"namespace": namespace, "pod": pod, "node": rng.choice(HOSTS), "cluster": cluster(NAMESPACES.index(namespace))}
            times = recording.times(rng, POD_INTERVAL, start, end)
            yield target(labels, times, pod_series(rng, len(times), workload, release), ends=end != edges[-1])


def fleet() -> list[Target]:
    rng, recording = random.Random(0), Recording()
    targets = [host(rng, recording, number) for number in range(len(HOSTS))]
    for namespace, number in itertools.product(NAMESPACES, range(WORKLOADS_PER_NAMESPACE)):
        targets += pods(rng, recording, namespace, number)
    return targets


def scraped(targets: list[Target], origin: int, start: int, end: int) -> list[bytes]:
    return [row for one in targets for row in one.rows(origin, start, end)]


@functools.cache
def zigzag(number: int) -> bytes:
    return varint(2 * number if number >= 0 else -2 * number - 1)


@functools.cache
def spans(indexes: tuple[int, ...]) -> bytes:
    """The runs of adjacent buckets, as fields of a histogram."""
    encoded, after = b"", 0
    for _, pairs in itertools.groupby(enumerate(indexes), lambda pair: pair[1] - pair[0]):
        run = [index for _, index in pairs]
        encoded += field(11, b"\x08" + zigzag(run[0] - after) + b"\x10" + varint(len(run)))
        after = run[-1] + 1
    return encoded


def histogram_samples(rng: random.Random, origin: int) -> Iterator[bytes]:
    """The latencies of a process that has run for a while, in Go's usual schema 3. Rare buckets appear over time."""
    median, calls, phase = rng.uniform(-5, -2), rng.randrange(10, 150), rng.randrange(1000 * INTERVAL)
    latencies = [rng.lognormvariate(median, 0.7) for _ in range(5000)]
    bucket = {latency: math.ceil(8 * math.log2(latency)) for latency in latencies}
    counts, total = collections.Counter[int](), 0.0
    for second in range(0, HISTOGRAM_SECONDS, INTERVAL):
        observed = rng.choices(latencies, k=rng.randrange(calls, 2 * calls) if second else 100 * calls)
        counts.update(map(bucket.__getitem__, observed))
        total += sum(observed)
        indexes = tuple(sorted(counts))
        deltas = b"".join(zigzag(b - a) for a, b in itertools.pairwise([0, *map(counts.__getitem__, indexes)]))
        # The fields: count, sum, schema, the zero bucket's width and count, spans, deltas, timestamp.
        head = b"\x08" + varint(counts.total()) + struct.pack("<BdBBBdBB", 0x19, total, 0x20, 6, 0x29, 2**-128, 0x30, 0)
        yield field(4, head + spans(indexes) + field(12, deltas) + b"\x78" + varint(1000 * (origin + second) + phase))


def histogram_rows(origin: int) -> Iterator[bytes]:
    """Native histograms in the order of time, five minutes to a row."""
    rng, series = random.Random(0), []
    for number, method in itertools.product(range(HISTOGRAM_PODS), METHODS):
        labels = {"__name__": "rpc_duration_seconds", "pod": f"rpc-{number}", "cluster": cluster(number), "method": method}
        series.append((encoded_labels(labels), histogram_samples(rng, origin)))
    for _ in range(HISTOGRAM_SECONDS // 300):
        for encoded, samples in series:
            yield field(1, encoded + b"".join(itertools.islice(samples, 300 // INTERVAL)))


def bodies(rows: Iterable[bytes], rows_each: int) -> Iterator[bytes]:
    """The bodies of write requests."""
    rest = iter(rows)
    while content := b"".join(itertools.islice(rest, rows_each)):
        yield pa.compress(content, codec="snappy", asbytes=True)
