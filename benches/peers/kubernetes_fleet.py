"""Generates five scrapes of Kubernetes clusters as remote write, for shape_peers.py and rule_spread.py.

The series of a kind of object are encoded once, and a request is a table of copies. No Python code runs per series.
Counters rise evenly, so servers agree on their rates whether they extrapolate or not.
"""

import dataclasses
import hashlib
import itertools
import re
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from capacity_fleet import SAMPLE
from dashboard_data import (
    BOUNDS,
    SAMPLE_BYTES,
    SAMPLE_START,
    Labels,
    encoded_labels,
    pa,
)
from rule_peers import field, varint

SCRAPES, INTERVAL = 5, 60
SERIES_PER_REQUEST, SENDERS = 10_000, 3
PODS_PER_NODE, PODS_PER_APP, TEAMS = 30, 5, 40
UID = "<uid>".ljust(32, "_")
# Marks in label values, and the text of the same length that an object's number gives them.
MARKS: dict[str, Callable[[int], str]] = {
    "<self>": lambda number: f"{number:06}",
    "<node>": lambda number: f"{number // PODS_PER_NODE:06}",
    "<app_>": lambda number: f"{number // PODS_PER_APP:06}",
    "<t>": lambda number: f"{number // PODS_PER_APP % TEAMS:03}",
    UID: lambda number: hashlib.sha256(str(number).encode()).hexdigest()[:32],
}
COMMON = {"cluster": "production", "endpoint": "https-metrics", "prometheus": "monitoring/kubernetes"}
POD = {"namespace": "team-<t>", "pod": "app-<app_>-<self>"}
STATE = {"job": "kube-state-metrics", "instance": "10.0.0.7:8443", "service": "kube-state-metrics"}
KUBELET = {"job": "kubelet", "instance": "worker-<node>:10250", "node": "worker-<node>", "service": "kubelet"}
CONTAINER = {"id": f"/kubepods/burstable/pod{UID}", "image": "registry.example/shop/app-<app_>:v2.11.0", "name": UID}


@dataclasses.dataclass(frozen=True)
class Metric:
    """The series of each of the space-separated `names`, with each combination of the space-separated label values."""

    names: str
    labels: Labels
    value: float = 1
    # Makes them counters. Per scrape, they rise by this times the number of objects, plus the object's own number.
    rise: int = 0

    def series(self) -> list[bytes]:
        labels = COMMON | self.labels | {"__name__": self.names}
        return [encoded_labels(dict(zip(labels, values))) for values in itertools.product(*map(str.split, labels.values()))]


class Objects:
    """Objects of one kind, such as pods. Their numbers are `stride` apart."""

    def __init__(self, metrics: Iterable[Metric], count: int, stride: int = 1) -> None:
        self.series = [(labels, metric) for metric in metrics for labels in metric.series()]
        self.numbers = range(0, count * stride, stride)

    def __len__(self) -> int:
        return len(self.series) * len(self.numbers)

    def bodies(self, end: int) -> Iterator[bytes]:
        """The last scrape is seven seconds before `end`, so that no sample lies on the edge of a window."""
        times = [1000 * (end - 7 - INTERVAL * age) for age in reversed(range(SCRAPES))]
        blank = b"".join(SAMPLE_START + bytes(8) + b"\x10" + varint(time) for time in times)
        rows = [field(1, labels + blank) for labels, _ in self.series]
        template, step = b"".join(rows), SERIES_PER_REQUEST // len(rows)
        places = {mark: [slice(*found.span()) for found in re.finditer(mark.encode(), template)] for mark in MARKS}
        for first in range(0, len(self.numbers), step):
            numbers = np.array(self.numbers[first : first + step])
            table = np.tile(np.frombuffer(template, np.uint8), (len(numbers), 1))
            for mark, text in MARKS.items():
                column = np.frombuffer("".join(map(text, numbers.tolist())).encode(), np.uint8).reshape(-1, len(mark))
                for place in places[mark]:
                    table[:, place] = column
            for stop, (_, metric) in zip(itertools.accumulate(map(len, rows)), self.series, strict=True):
                values = table[:, stop - SCRAPES * SAMPLE_BYTES : stop].view(SAMPLE)["value"]
                rises = metric.rise * len(self.numbers) + numbers
                values[...] = np.outer(rises, 100 + np.arange(SCRAPES)) if metric.rise else metric.value
            yield pa.compress(table, "snappy", asbytes=True)


def send(write: Callable[[bytes], object], bodies: list[bytes]) -> None:
    with ThreadPoolExecutor(SENDERS) as pool:
        list(pool.map(write, bodies))


def histogram(name: str, labels: Labels, bounds: Iterable[str] = BOUNDS, rise: int = 1) -> Iterator[Metric]:
    for number, bound in enumerate(bounds):
        yield Metric(f"{name}_bucket", labels | {"le": bound}, rise=rise + number)


def unread(count: int, labels: Labels) -> Metric:
    return Metric(" ".join(f"container_setting_{number}" for number in range(count)), labels)


def servers(series: int) -> Objects:
    """Pods with 60 series of about 15 labels. 40 belong to one histogram, and no two of those rise alike."""
    labels = POD | KUBELET | CONTAINER | {"container": "app"}
    metrics = [Metric("up kube_pod_info", labels), unread(18, labels)]
    for number, method in enumerate(["Create", "Delete", "Get", "List"]):
        metrics += histogram("rpc_duration_seconds", labels | {"method": method}, rise=1 + number * len(BOUNDS))
    return Objects(metrics, series // 60)


def pod_metrics() -> Iterator[Metric]:
    state, containers = POD | STATE | {"uid": UID}, {"container": "app envoy"}
    measured = POD | KUBELET | CONTAINER | containers | {"metrics_path": "/metrics/cadvisor"}
    yield Metric("container_cpu_usage_seconds_total container_cpu_cfs_periods_total", measured, rise=20)
    yield Metric("container_cpu_cfs_throttled_periods_total", measured, rise=1)
    for name in "working_set_bytes", "rss", "cache", "swap":
        yield Metric(f"container_memory_{name}", measured, rise=4096)
    for name in "requests", "limits":
        yield Metric(f"kube_pod_container_resource_{name}", state | containers | {"resource": "cpu memory", "node": "worker-<node>"})
    yield Metric("kube_pod_info", state | {"node": "worker-<node>"})
    yield Metric("kube_pod_owner", state | {"owner_kind": "ReplicaSet", "owner_name": "app-<app_>-1"})
    yield Metric("kube_pod_status_phase", state | {"phase": "Running"})
    yield Metric("kube_pod_status_phase", state | {"phase": "Failed Pending Succeeded Unknown"}, 0)
    yield Metric("kube_pod_status_ready", state | {"condition": "true"})
    yield Metric("kube_pod_status_ready", state | {"condition": "false unknown"}, 0)
    yield Metric("kube_pod_status_reason", state | {"reason": "Evicted NodeAffinity NodeLost SchedulingGated Shutdown"}, 0)


def app_metrics() -> Iterator[Metric]:
    state = STATE | {"namespace": "team-<t>"}
    yield Metric("kube_replicaset_owner", state | {"replicaset": "app-<app_>-1", "owner_kind": "Deployment", "owner_name": "app-<app_>"})
    for name in "metadata_generation", "status_observed_generation", "spec_replicas", "status_replicas_available", "status_replicas_updated":
        yield Metric(f"kube_deployment_{name}", state | {"deployment": "app-<app_>"}, PODS_PER_APP)
    volume = KUBELET | {"metrics_path": "/metrics", "namespace": "team-<t>", "persistentvolumeclaim": "app-<app_>"}
    for name in "available_bytes", "capacity_bytes", "used_bytes", "inodes", "inodes_free", "inodes_used":
        yield Metric(f"kubelet_volume_stats_{name}", volume)


def node_metrics() -> Iterator[Metric]:
    kubelet, state = KUBELET | {"metrics_path": "/metrics"}, STATE | {"node": "worker-<node>"}
    yield Metric("up kubelet_node_name", kubelet)
    yield Metric("kubelet_running_pods", kubelet, PODS_PER_NODE)
    yield from histogram("kubelet_pleg_relist_duration_seconds", kubelet)
    yield from histogram("kubelet_pod_worker_duration_seconds", kubelet | {"operation_type": "create sync update"})
    yield Metric("kube_node_info", state)
    yield Metric("kube_node_spec_unschedulable", state, 0)
    yield Metric("kube_node_status_allocatable kube_node_status_capacity", state | {"resource": "cpu memory pods"}, 110)
    yield Metric("kube_node_status_condition", state | {"condition": "Ready", "status": "true"})
    yield Metric("kube_node_status_condition", state | {"condition": "DiskPressure MemoryPressure PIDPressure", "status": "true"}, 0)
    exporter = POD | {"job": "node-exporter", "instance": "worker-<node>"}
    cores = {"cpu": " ".join(map(str, range(16))), "mode": "idle iowait irq nice softirq steal system user"}
    yield Metric("node_cpu_seconds_total", exporter | cores, rise=1)
    yield Metric("node_memory_MemAvailable_bytes", exporter, 2**34)


def api_resource_metrics() -> Iterator[Metric]:
    labels = {"job": "apiserver", "instance": "10.0.0.1:6443 10.0.0.2:6443 10.0.0.3:6443", "resource": "kind<self>"}
    labels |= {"verb": "DELETE GET LIST PATCH POST PUT", "scope": "cluster namespace resource", "version": "v1"}
    bounds = [*map(str, [0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1, 1.25, 1.5, 2, 3, 4, 5, 6, 8, 10, 15, 20, 30, 45, 60]), "+Inf"]
    yield from histogram("apiserver_request_sli_duration_seconds", labels, bounds, 10_001)
    yield Metric("apiserver_request_sli_duration_seconds_count", labels, rise=10_000 + len(bounds))
    yield Metric("apiserver_request_total", labels | {"code": "200"}, rise=10_000)
    yield Metric("apiserver_request_total", labels | {"code": "404 500"}, rise=1)


def cluster(series: int) -> list[Objects]:
    """A healthy cluster with a pod for every 100 series. Two thirds of them belong to metrics that the mixin reads."""
    pods = series // 100
    kinds = [
        Objects(pod_metrics(), pods),
        Objects(app_metrics(), pods // PODS_PER_APP, PODS_PER_APP),
        Objects(node_metrics(), pods // PODS_PER_NODE, PODS_PER_NODE),
        Objects(api_resource_metrics(), pods // 66),
        Objects([Metric("up", {"job": "apiserver kube-controller-manager kube-scheduler"})], 1),
    ]
    return [*kinds, Objects([unread(40, POD | KUBELET | CONTAINER)], (series - sum(map(len, kinds))) // 40)]
