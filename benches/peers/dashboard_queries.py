"""The queries of dashboard_peers.py, after the dashboards and alerts of kube-prometheus and the node exporter.

An empty answer would measure nothing, so alerts have no threshold, or one that the data crosses.
"""

import dataclasses
import string
import urllib.parse

from dashboard_data import HOSTS, HOUR, NAMESPACES, SECONDS


@dataclasses.dataclass(frozen=True)
class Query:
    """A request to /api/v1/`path`. Without `seconds`, it asks for an instant."""

    path: str
    text: str
    seconds: int = 0
    step: int = 0

    def __str__(self) -> str:
        span = f"{self.seconds / HOUR:g} h" if self.seconds else "instant"
        return f"{span}: {self.text if self.path.startswith('query') else f'{self.path} {self.text}'.strip()}"

    def url(self, viewer: int, end: int) -> str:
        """Each viewer has chosen another host and namespace in the dashboard's variables."""
        name, neighbour = (HOSTS[number % len(HOSTS)] for number in (viewer, viewer + 1))
        chosen = {"node": name, "neighbour": neighbour, "namespace": NAMESPACES[viewer % len(NAMESPACES)]}
        chosen |= {"host": f'job="node-exporter",instance="{name}:9100"', "ns": f'namespace="{chosen["namespace"]}"'}
        fields = {
            "query" if self.path.startswith("query") else "match[]": string.Template(self.text).substitute(chosen),
            "step": self.step,
            **({"start": end - self.seconds, "end": end} if self.seconds else {"time": end}),
        }
        return f"/api/v1/{self.path}?{urllib.parse.urlencode({key: value for key, value in fields.items() if value})}"


def panel(hours: int, text: str) -> Query:
    return Query("query_range", text, hours * HOUR, {1: 15, 3: 30, 6: 60}[hours])


def now(text: str) -> Query:
    return Query("query", text)


def variable(path: str, selector: str = "", seconds: int = SECONDS) -> Query:
    """VictoriaMetrics answers for whole days, so a shorter range must ask for something that does not churn."""
    return Query(path, selector, seconds)


OWNER = "namespace_workload_pod:kube_pod_owner:relabel"

ONE_HOST = [
    panel(6, '(1 - sum without (mode) (rate(node_cpu_seconds_total{$host,mode=~"idle|iowait|steal"}[2m])))'
             ' / ignoring (cpu) group_left count without (cpu, mode) (node_cpu_seconds_total{$host,mode="user"})'),
    panel(3, "node_load15{$host}"),
    panel(6, "node_memory_Slab_bytes{$host} + node_memory_PageTables_bytes{$host} + node_memory_Buffers_bytes{$host}"),
    panel(1, "100 * node_memory_Committed_AS_bytes{$host} / node_memory_CommitLimit_bytes{$host}"),
    panel(6, 'rate(node_disk_io_time_seconds_total{$host,device=~"mmcblk.p.+|nvme.+|rbd.+|sd.+|vd.+|xvd.+|dm-.+"}[2m])'),
    panel(3, "irate(node_disk_writes_completed_total{$host}[2m])"),
    panel(6, 'rate(node_network_transmit_packets_total{$host,device!="lo"}[2m])'),
    panel(1, "node_tcp_connection_states{$host}"),
    panel(3, "rate(node_vmstat_pgfault{$host}[2m]) - rate(node_vmstat_pgmajfault{$host}[2m])"),
    panel(1, "rate(node_interrupts_total{$host}[2m])"),
]

FLEET = [
    panel(6, '1 - avg by (cluster) (rate(node_cpu_seconds_total{job="node-exporter",mode="idle"}[5m]))'),
    panel(6, 'rate(node_disk_io_time_weighted_seconds_total{device="vda"}[5m])'),
    panel(3, 'sum by (instance) (rate(node_network_receive_packets_total{device!="lo"}[5m]))'),
    panel(6, "quantile by (cluster) (0.9, node_filefd_allocated / node_filefd_maximum)"),
    panel(6, 'sum by (namespace) (container_memory_rss{job="kubelet",container!=""})'),
    panel(3, "sum by (pod) (rate(container_network_transmit_bytes_total{$ns}[5m]))"),
    panel(6, 'sum by (workload) (container_memory_working_set_bytes{$ns,image!=""}'
             f" * on (namespace, pod) group_left (workload) {OWNER}{{$ns}})"),
    panel(1, 'sum by (node) (rate(container_cpu_usage_seconds_total{cluster="prod-eu"}[5m]))'
             ' / sum by (node) (kube_pod_container_resource_requests{cluster="prod-eu",resource="cpu"})'),
    panel(6, "histogram_quantile(0.95, sum by (job, le) (rate(grpc_server_handling_seconds_bucket{$ns}[5m])))"),
    panel(3, "sum by (grpc_method, grpc_code) (rate(grpc_server_handled_total[5m]))"),
]

ALERTS = [
    now("sum by (cluster, namespace, pod, container) (increase(container_cpu_cfs_throttled_periods_total[5m]))"
        " / sum by (cluster, namespace, pod, container) (increase(container_cpu_cfs_periods_total[5m])) > 0"),
    now('sum by (cluster) (kube_pod_container_resource_requests{resource="memory"})'
        " - (sum by (cluster) (node_memory_MemTotal_bytes) - max by (cluster) (node_memory_MemTotal_bytes))"),
    now('sum by (namespace, workload) (max by (namespace, pod) (kube_pod_status_ready{condition="true"})'
        f" * on (namespace, pod) group_left (workload) topk by (namespace, pod) (1, {OWNER})) > 0"),
    now('node_filesystem_files_free{fstype!=""} / node_filesystem_files{fstype!=""} * 100 < 100'
        ' and predict_linear(node_filesystem_files_free{fstype!=""}[6h], 4 * 3600)'),
    now("rate(node_network_receive_errs_total[2m]) / (rate(node_network_receive_packets_total[2m]) + 1)"),
    now("min_over_time(node_timex_sync_status[5m]) >= 0 and node_timex_maxerror_seconds >= 0"),
    now('100 * sum without (cpu) (rate(node_cpu_seconds_total{mode!~"idle|iowait"}[2m]))'),
    now('100 * sum by (job) (rate(grpc_server_handled_total{grpc_code=~"Unknown|Internal|Unavailable"}[30m]))'
        ' / sum by (job) (rate(grpc_server_handled_total{grpc_code!=""}[30m])) > 1'),
    now('histogram_quantile(0.9, sum without (pod, node) (rate(grpc_server_handling_seconds_bucket{cluster="prod-us"}[10m])))'),
]

VARIABLES = [
    variable("label/cluster/values", 'up{job="node-exporter"}', HOUR),
    variable("label/nodename/values", 'node_uname_info{sysname!="Darwin"}'),
    variable("label/namespace/values", 'kube_pod_info{job="kube-state-metrics"}', HOUR),
    variable("label/workload/values", f"{OWNER}{{$ns}}", 3 * HOUR),
    variable("label/pod/values", "kube_pod_info{$ns}"),
    variable("label/image/values"),
    variable("label/__name__/values", "{$host}", HOUR),
    variable("labels", seconds=3 * HOUR),
    variable("labels", "grpc_server_handled_total{$ns}"),
    variable("series", "kube_pod_container_status_restarts_total{$ns}"),
]

# Aggregated, so that the cost is the function's and not that of a large answer.
RANGE_FUNCTIONS = [
    panel(6, "avg(avg_over_time(node_load5[1h]))"),
    panel(6, "sum(sum_over_time(container_memory_cache{$ns}[15m]))"),
    panel(6, "avg(stddev_over_time(node_memory_AnonPages_bytes[1h]))"),
    panel(3, "min(min_over_time(node_memory_MemAvailable_bytes[30m]))"),
    panel(6, 'avg(quantile_over_time(0.9, container_memory_rss{$ns,container="app"}[30m]))'),
    panel(6, "max(deriv(node_memory_Inactive_file_bytes[30m]))"),
    panel(3, "min(predict_linear(node_filesystem_free_bytes[3h], 24 * 3600))"),
    panel(6, "sum(changes(node_sockstat_TCP_alloc[15m]))"),
    panel(6, "sum(increase(container_network_receive_bytes_total{$ns}[30m]))"),
    panel(6, "avg(avg_over_time(rate(node_forks_total[2m])[1h:2m]))"),
]

SELECTIVE_REGEX = [
    panel(6, 'sum by (container) (container_memory_rss{pod=~"$namespace-gateway-.+"})'),
    panel(3, 'sum(rate(container_cpu_cfs_periods_total{pod=~"$namespace-(gateway|indexer)-[a-f0-9]{9}-[a-z0-9]{5}"}[5m]))'),
    panel(1, 'sum by (grpc_code) (rate(grpc_server_handled_total{job=~".*$namespace-gate.*",grpc_code!~"OK|Canceled"}[5m]))'),
    panel(6, 'node_procs_blocked{instance=~"$node:9100|$neighbour:9100"}'),
    panel(3, 'max({__name__=~"node_sockstat_(TCP|UDP)_(inuse|tw)",instance=~"$node(:[0-9]+)?"})'),
    panel(1, 'sum(container_memory_cache{image=~".+/$namespace-gateway:v2[.].+"})'),
    now('kube_pod_info{pod=~"(?i).*$namespace-GATEWAY-.*"}'),
    now('count by (job) ({pod=~"$namespace-gateway-.*",container!~"envoy|POD"})'),
]

SUITES = {
    "one host": ONE_HOST,
    "fleet": FLEET,
    "alerts": ALERTS,
    "variables": VARIABLES,
    "range functions": RANGE_FUNCTIONS,
    "selective regex": SELECTIVE_REGEX,
}

# A dashboard of 30 panels.
PANELS = [*ONE_HOST, *FLEET, *RANGE_FUNCTIONS[:4], *SELECTIVE_REGEX[:6]]

# Reads nearly all samples of all hosts.
LARGE = panel(6, 'sum by (instance) (last_over_time({job="node-exporter",__name__=~"node_.+"}[2m]))')

HISTOGRAMS = [
    panel(1, "histogram_quantile(0.95, sum by (method) (rate(rpc_duration_seconds[2m])))"),
    panel(1, 'histogram_fraction(0, 0.1, sum by (cluster) (rate(rpc_duration_seconds{method=~"Get|List"}[5m])))'),
    panel(1, 'histogram_avg(rate(rpc_duration_seconds{pod="rpc-1"}[5m]))'),
    panel(1, 'sum(increase(rpc_duration_seconds{method="Create"}[2m]))'),
    panel(1, 'sum by (pod) (histogram_count(rate(rpc_duration_seconds{cluster="prod-eu"}[5m])))'),
    now("histogram_quantile(0.999, sum by (cluster, method) (rate(rpc_duration_seconds[30m])))"),
]
