"""Generates the counters of Kubernetes pods in VictoriaMetrics' native format, which Metrolith imports too.

A fleet has a fixed number of slots. Each runs one pod, and replaces it daily at a time of its own. Every pod has its own
scrape offset, and a tenth of its scrapes are some milliseconds late. All series belong to one metric.

A sample depends only on its slot, series and time, so a smaller fleet is a subset of a larger one. No code runs per
sample: a column is a slice of a tape of random deltas, which is encoded once.
"""

import array
import dataclasses
import functools
import hashlib
import itertools
import random
from collections.abc import Iterator

METRIC = "http_requests_total"
DAY_MS = 86_400_000
SLOTS_PER_JOB = 10
# The pods of slot 0 keep this name, as in a StatefulSet. Their address changes, and so do their series.
STATEFUL_POD = "app-0-0"
CODES = (200, 400, 404, 500)
# A column begins at one of this many places of its tape, and is at most a day of 10 s long.
TAPE_STARTS = 1 << 20
TAPE_LENGTH = TAPE_STARTS + 8640
DELTA_ENCODING = b"\x06"


def uvarint(number: int) -> bytes:
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def varint(number: int) -> bytes:
    """The zigzag form of a number that is not negative."""
    return uvarint(2 * number)


def noise(*key: object) -> int:
    return int.from_bytes(hashlib.blake2b(repr(key).encode(), digest_size=8).digest())


class Tape:
    """A rising sequence, whose deltas all take the same number of bytes."""

    def __init__(self, deltas: list[int]) -> None:
        codes = {delta: varint(delta) for delta in set(deltas)}
        [self.width] = {len(code) for code in codes.values()}
        self.encoded = b"".join(map(codes.__getitem__, deltas))
        self.values = array.array("q", itertools.accumulate(deltas, initial=0))

    def column(self, origin: int, rows: range) -> tuple[int, int, bytes]:
        """The first value, the last value and the encoded deltas of some rows. Row 0 lies at `origin`, and is 0."""
        first, last, zero = origin + rows[0], origin + rows[-1], self.values[origin]
        deltas = self.encoded[first * self.width : last * self.width]
        return self.values[first] - zero, self.values[last] - zero, uvarint(len(deltas)) + deltas


@functools.cache
def time_tape(interval_ms: int) -> Tape:
    delays = random.Random(0).choices(range(11), [90] + [1] * 10, k=TAPE_LENGTH)
    return Tape([interval_ms + after - before for before, after in itertools.pairwise(delays)])


@functools.cache
def counter_tape(is_busy: bool) -> Tape:
    steps = range(20, 52) if is_busy else [0] * 19 + [1]
    return Tape(random.Random(1).choices(steps, k=TAPE_LENGTH))


def pod_name(slot: int, generation: int) -> str:
    return f"app-{slot // SLOTS_PER_JOB}-{noise(slot, generation):016x}" if slot else STATEFUL_POD


def target_labels(slot: int, generation: int) -> str:
    job, address = slot // SLOTS_PER_JOB, noise("address", slot, generation).to_bytes(8)
    labels = {
        "cluster": "production",
        "instance": f"10.{address[0]}.{address[1]}.{address[2]}:8080",
        "job": f"app-{job}",
        "namespace": f"namespace-{job % 25}",
        "node": f"worker-{address[3]}",
        "pod": pod_name(slot, generation),
    }
    return "".join(f"{name}\x01{value}\x01" for name, value in labels.items())


@dataclasses.dataclass(frozen=True)
class Fleet:
    slots: int
    series_per_pod: int
    days: int
    interval_ms: int
    # A midnight.
    end_ms: int
    # If false, all pods are replaced at midnight, so a day has exactly one pod in each slot.
    is_staggered: bool = True

    def __post_init__(self) -> None:
        if not 10_000 <= self.interval_ms <= 600_000 or 3_600_000 % self.interval_ms:
            raise ValueError("the scrape interval must be from 10 to 600 s, and divide an hour")

    @property
    def daily_scrapes(self) -> int:
        return DAY_MS // self.interval_ms

    @property
    def series(self) -> int:
        return self.slots * self.series_per_pod * (self.days + self.is_staggered)

    @property
    def samples(self) -> int:
        return self.slots * self.series_per_pod * self.days * self.daily_scrapes

    def dumps(self, has_old_layout: bool = False) -> Iterator[bytes]:
        """Yields a dump for each half of a day, so that every day has blocks to merge.

        src/transfer/dump/native.rs describes the format and its two layouts.
        """
        daily, half = self.daily_scrapes, self.daily_scrapes // 2
        for first in range(0, self.days * daily, half):
            parts = [bytes(8), (2 * self.end_ms).to_bytes(8)]
            for slot in range(self.slots):
                age = first + (1 + noise("age", slot) % (daily - 1) if self.is_staggered else 0)
                for generation in range(age // daily, (age + half - 1) // daily + 1):
                    row = age - generation * daily
                    born_ms = self.end_ms - self.days * DAY_MS + (first - row) * self.interval_ms
                    rows = range(max(row, 0), min(row + half, daily))
                    parts += self._pod(slot, generation, born_ms, rows, has_old_layout)
            yield b"".join(parts)

    def _pod(self, slot: int, generation: int, born_ms: int, rows: range, has_old_layout: bool) -> Iterator[bytes]:
        """Yields the series of a pod. `rows` counts scrapes from its start."""
        seed, target = noise("samples", slot, generation), target_labels(slot, generation)
        # The margin keeps a late scrape within its interval.
        start_ms = born_ms + 20 + seed % (self.interval_ms - 40)
        first, last, times = time_tape(self.interval_ms).column(seed % TAPE_STARTS, rows)
        max_time, precision = (b"", b"") if has_old_layout else (varint(start_ms + last), bytes([64]))
        before_value = varint(start_ms + first) + max_time
        after_value = uvarint(len(rows)) + varint(0) + 2 * DELTA_ENCODING + precision + times
        for number in range(self.series_per_pod):
            handler, code = divmod(number, len(CODES))
            name = f"{METRIC}\x01{target}code\x01{CODES[code]}\x01handler\x01/api/{handler}\x01".encode()
            value, _, values = counter_tape(code == 0).column(seed // (number + 2) % TAPE_STARTS, rows)
            block = before_value + varint(value) + after_value + values
            yield len(name).to_bytes(4) + name + len(block).to_bytes(4) + block
