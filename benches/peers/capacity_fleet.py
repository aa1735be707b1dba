"""Generates remote write for Kubernetes pods, whose series have 15 labels of about 400 bytes in all.

A fleet has a fixed number of slots, and each replaces its pod once a day. Every pod has its own scrape offset, and a
tenth of its scrapes are some milliseconds late. Seven series in ten are constant. No Python code runs per series.
"""

import dataclasses
import functools
import hashlib

import numpy as np
import numpy.typing as npt
from churn_fleet import DAY_MS
from dashboard_data import pa
from rule_peers import field

INTERVAL_MS = 15_000
SERIES_PER_POD = 200
PODS_PER_REQUEST = 10
DAILY_SCRAPES = DAY_MS // INTERVAL_MS
# The first series of a pod change: counts of requests, seconds with six digits, and bytes in pages.
METRICS = ["http_requests_total"] * 40 + ["cpu_usage_seconds_total"] * 10 + ["memory_mapped_bytes"] * 10
SCALES = np.repeat([20, 50_000, 100], [40, 10, 10])[:, None]
DIVISORS = np.repeat([1, 1e6, 1 / 4096], [40, 10, 10])[:, None]
NOISE = np.random.default_rng(0).random(1 << 16)
SAMPLE = np.dtype([("tags", "S3"), ("value", "<f8"), ("time", "u1", 7)])


def encoded(**labels: str) -> bytes:
    return b"".join(field(1, field(1, name.encode()) + field(2, value.encode())) for name, value in labels.items())


def own_labels(number: int) -> bytes:
    """All have the same length, so that a request is a table."""
    name = METRICS[number] if number < len(METRICS) else f"container_setting_{number // 2:03}"
    return encoded(__name__=name, area=f"/api/{number}".ljust(40 - len(name), "_"))


@functools.cache
def target_labels(slot: int, generation: int) -> bytes:
    uid, job = hashlib.sha256(f"{slot} {generation}".encode()).hexdigest(), f"app-{slot % 200:03}"
    return encoded(
        cluster="production", container="application", endpoint="metrics", id=f"/kubepods/burstable/pod{uid[:32]}",
        image=f"registry.example/shop/{job}:v2.11.0", instance=f"[fd00::{uid[:4]}:{uid[4:8]}]:8080", job=job, name=uid[32:],
        namespace=f"team-{slot % 40:02}", node=f"worker-{slot // 30:05}", pod=f"{job}-{uid[:15]}",
        prometheus="monitoring/kubernetes", service="kubelet",
    )  # fmt: skip


@functools.cache
def template(depth: int) -> npt.NDArray[np.void]:
    rest = target_labels(0, 0) + field(2, b"\x09" + np.float64(1).tobytes() + bytes(7)) * depth
    rows = [field(1, own_labels(number) + rest) for number in range(SERIES_PER_POD)]
    layout = [("own", f"V{len(rows[0]) - len(rest)}"), ("target", f"S{len(target_labels(0, 0))}"), ("samples", SAMPLE, (depth,))]
    return np.frombuffer(b"".join(rows) * PODS_PER_REQUEST, np.dtype(layout)).reshape(PODS_PER_REQUEST, -1)


@dataclasses.dataclass(frozen=True)
class Fleet:
    series: int
    start_ms: int

    @property
    def requests(self) -> int:
        """The requests of one scrape."""
        return self.series // SERIES_PER_POD // PODS_PER_REQUEST

    def seconds(self, scrape: int) -> float:
        return (self.start_ms + scrape * INTERVAL_MS) / 1000

    def body(self, request: int, scrapes: range) -> bytes:
        slots = range(request * PODS_PER_REQUEST, (request + 1) * PODS_PER_REQUEST)
        usual = template(len(scrapes))
        rows = usual.view(np.uint8).copy().view(usual.dtype)
        rows["target"] = [[target_labels(slot, (scrapes[0] + slot * 2557 % DAILY_SCRAPES) // DAILY_SCRAPES)] for slot in slots]
        slot, scrape = np.array(slots)[:, None, None], np.array(scrapes)
        delay = (NOISE[(slot * 613 + scrape) & 0xFFFF] * 100).astype(int)
        times = self.start_ms + scrape * INTERVAL_MS + 1 + slot * 4099 % (INTERVAL_MS - 20) + delay * (delay <= 10)
        varints = (times[..., None] << 7 | 0x10) >> 7 * np.arange(7) & 0x7F | [0, *[0x80] * 5, 0]
        rows["samples"]["time"].view("V7")[...] = varints.astype(np.uint8).view("V7")
        noise = NOISE[((slot * SERIES_PER_POD + np.arange(len(METRICS))[:, None]) * 811 + scrape) & 0xFFFF]
        rows["samples"]["value"][:, : len(METRICS)] = np.floor((900 + scrape * (DIVISORS >= 1) + noise) * SCALES) / DIVISORS
        return bytes(pa.compress(rows.view(np.uint8), "snappy", asbytes=True))
