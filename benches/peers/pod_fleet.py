"""Generates pods with 200 series each, for reads_beside_dashboards.py, a_week_of_rollouts.py and other_ways_in.py.

Ten pods run one app, and the apps are of 50 programs. Every pod has a classic histogram, counters and gauges of common
names, and 20 metrics of its program, so the fleet has about 1,000 metric names. Half of the series outside the
histogram never change.
"""

import functools
import itertools
from collections.abc import Iterator

import numpy as np
import numpy.typing as npt
from capacity_fleet import SAMPLE
from dashboard_data import SAMPLE_BYTES, SAMPLE_START, Labels, encoded_labels, pa
from rule_peers import varint

SERIES_PER_POD, PODS_PER_APP, PROGRAMS = 200, 10, 50
BOUNDS = ["0.005", "0.01", "0.025", "0.05", "0.1", "0.25", "0.5", "1", "2.5", "+Inf"]
HISTOGRAMS = 6
BUCKETS = HISTOGRAMS * len(BOUNDS)
INTERVAL_MS = 15_000
SAMPLES_PER_LOAD = 200_000
RANDOM = np.random.default_rng(1)


def program_series(program: int) -> Iterator[Labels]:
    for handler, bound in itertools.product(range(HISTOGRAMS), BOUNDS):
        yield {"__name__": "http_request_seconds_bucket", "handler": f"/api/v1/path{handler}", "le": bound}
    for handler, code in itertools.product(range(10), ["200", "500"]):
        yield {"__name__": "http_requests_total", "handler": f"/api/v1/path{handler}", "code": code}
    for gauge in range(40):
        yield {"__name__": f"runtime_gauge_{gauge}_bytes"}
    for metric, part in itertools.product(range(20), range(4)):
        yield {"__name__": f"program{program}_metric_{metric}_total", f"part{program % 20}": f"p{part}"}


def program_of(pod: int) -> int:
    return pod // PODS_PER_APP % PROGRAMS


@functools.cache
def encoded_series(program: int) -> list[bytes]:
    return [encoded_labels(labels) for labels in program_series(program)]


def target_labels(pod: int, generation: int = 0) -> Labels:
    """A rollout begins a new generation, in which the pod has another name and address."""
    app, serial = pod // PODS_PER_APP, pod + 100_003 * generation
    return {
        "instance": f"10.{serial >> 16}.{serial >> 8 & 255}.{serial & 255}:8080",
        "job": f"app-{app}",
        "namespace": f"team-{app % 20}",
        "node": f"node-{pod % 97}.eu-west-1.compute.internal",
        "pod": f"app-{app}-{generation:03}f8c6b5-{serial * 2654435761 & 0xFFFFF:05x}",
        "region": "eu-west-1",
    }


def groups(series: int, pods_each: int) -> list[range]:
    """Divides the pods of a fleet among requests."""
    pods = range(series // SERIES_PER_POD)
    return [pods[first : first + pods_each] for first in pods[::pods_each]]


class Pods:
    """The pods of one request. Each call of `scrape` continues their counters."""

    def __init__(self, numbers: range, generation: int = 0) -> None:
        self.numbers, self.generation = numbers, generation
        shape = (len(numbers), SERIES_PER_POD, 1)
        self.totals = np.zeros(shape)
        self.rates = RANDOM.lognormal(1.5, 2, shape) * RANDOM.integers(0, 2, shape)
        self.rates[:, :BUCKETS] = 3

    def scrape(self, scrapes: int = 1) -> npt.NDArray[np.float64]:
        """The next values, by pod, series and scrape."""
        rises = RANDOM.poisson(self.rates, (len(self.numbers), SERIES_PER_POD, scrapes))
        by_bound = rises[:, :BUCKETS].reshape(-1, HISTOGRAMS, len(BOUNDS), scrapes)
        rises[:, :BUCKETS] = by_bound.cumsum(axis=2).reshape(-1, BUCKETS, scrapes)
        values: npt.NDArray[np.float64] = self.totals + rises.cumsum(axis=2)
        self.totals = values[..., -1:]
        return values

    @functools.cached_property
    def labels(self) -> list[bytes]:
        targets = {pod: encoded_labels(target_labels(pod, self.generation)) for pod in self.numbers}
        return [own + target for pod, target in targets.items() for own in encoded_series(program_of(pod))]

    def remote_write(self, first_ms: int, scrapes: int = 1, interval_ms: int = INTERVAL_MS) -> bytes:
        """A message of version 1.0. Each pod is scraped at its own offset, of less than a second."""
        offsets = np.array(self.numbers)[:, None, None] * 7919 % 1000
        times = first_ms + offsets + interval_ms * np.arange(scrapes)
        samples = np.empty((len(self.numbers), SERIES_PER_POD, scrapes), SAMPLE)
        samples["tags"] = SAMPLE_START
        samples["value"] = self.scrape(scrapes)
        samples["time"][..., 0] = 0x10
        samples["time"][..., 1:] = times[..., None] >> 7 * np.arange(6) & 0x7F | [*[0x80] * 5, 0]
        encoded, size = samples.tobytes(), scrapes * SAMPLE_BYTES
        rows = (
            row_start(len(labels) + size) + labels + encoded[row * size : (row + 1) * size]
            for row, labels in enumerate(self.labels)
        )
        return b"".join(rows)


@functools.cache
def row_start(length: int) -> bytes:
    return b"\x0a" + varint(length)


def snappy(message: bytes) -> bytes:
    return bytes(pa.compress(message, "snappy", asbytes=True))


def history(series: int, first_ms: int, scrapes: int, interval_ms: int = INTERVAL_MS, generation: int = 0) -> Iterator[bytes]:
    """The bodies of remote write that bring each series with all its samples."""
    for numbers in groups(series, max(1, SAMPLES_PER_LOAD // SERIES_PER_POD // scrapes)):
        yield snappy(Pods(numbers, generation).remote_write(first_ms, scrapes, interval_ms))
