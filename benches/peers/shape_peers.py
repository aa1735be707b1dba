"""Compares the CPU time of twelve shapes of large instant queries with VictoriaMetrics', and prints a Markdown table.

Each reads two thirds of the series, from the heads, and has a small result. The servers take turns, with their results
caches off. A plain sum comes first and is not part of the mean: it fills their caches of selectors and labels.
Neither are two operators that have to be evaluated in parts.
A refused query or unlike answers fail the run.

Environment, besides that of peers.py (an empty PEERS measures Metrolith alone):
  SERIES     1000000
  MAX_BYTES  128MiB, for `query.max_bytes`
  QUERIES    a regular expression for the names of the shapes to measure
  ROUNDS     1; the median counts
  KEEP       a directory in which VictoriaMetrics' data stays for the next runs, which use it for up to twelve hours
"""

import contextlib
import dataclasses
import json
import math
import os
import pathlib
import statistics
import sys
import tempfile
import time
import urllib.parse

import capacity
import churn_servers
import kubernetes_fleet
import peers
from dashboard_peers import WANTED, Running, log, print_table, timed, unpacked

PODS = kubernetes_fleet.servers(int(os.environ.get("SERIES", "1000000")))
MAX_BYTES = os.environ.get("MAX_BYTES", "128MiB")
ROUNDS = int(os.environ.get("ROUNDS", "1"))
# Ten minutes after midnight or noon: samples that are a day old would bypass the heads.
END = (int(time.time()) - 600) // 43_200 * 43_200 + 600


@dataclasses.dataclass(frozen=True)
class Shape:
    name: str
    expression: str
    option: str = ""
    is_empty: bool = False

    @property
    def text(self) -> str:
        """The node reports peaks by a query's text, so each shape needs its own."""
        return f"{self.expression} # {self.name}"

    @property
    def path(self) -> str:
        return f"/api/v1/query?{urllib.parse.urlencode({'query': self.text, 'time': END})}&{self.option}"


BUCKETS = "rpc_duration_seconds_bucket"
RATES = f"rate({BUCKETS}[5m])"
# Ten series rise faster.
THRESHOLD = ((1 + max(metric.rise for _, metric in PODS.series)) * len(PODS.numbers) - 10.5) / kubernetes_fleet.INTERVAL
FIRST = Shape("first request", f"sum by (namespace) ({RATES})")
SHAPES = [
    Shape("threshold", f"{RATES} > {THRESHOLD}"),
    Shape("absent", f"absent({BUCKETS})", is_empty=True),
    Shape("topk", f"topk(10, {RATES})"),
    Shape("join", f"sum by (node) ({RATES} * on (namespace, pod) group_left (node) kube_pod_info)"),
    Shape("and", f"sum by (namespace) ({BUCKETS} and on (pod) up > 0)"),
    Shape("label_replace", f'sum by (owner) (label_replace({RATES}, "owner", "$1", "namespace", "team-(.+)"))'),
    Shape("own past", f"count({BUCKETS} - {BUCKETS} offset 1m > 0)"),
    Shape("subquery", f"max by (namespace) (max_over_time(rate({BUCKETS}[2m])[2m:15s]))"),
    Shape("stddev", f"stddev by (namespace) ({BUCKETS})"),
    Shape("statistics", FIRST.expression, "stats=all"),
    Shape("partial response", FIRST.expression, "partial_response=true"),
    Shape("label filter", FIRST.expression, "extra_label=cluster%3Dproduction"),
]
IN_PARTS = [
    Shape("or", f'sum({BUCKETS} or {{__name__=~"container_setting_.*|up|kube_pod_info"}})'),
    Shape("quantile", f"max by (namespace) (histogram_quantile(0.9, {RATES}))"),
]


def loaded(stack: contextlib.ExitStack, server: peers.Server, bodies: list[bytes]) -> Running:
    if server.kind == "metrolith":
        # Flushes are held back, so up to 0.3.0 the ended epochs of a growing tenant would never be emptied.
        flags = [*churn_servers.QUERY_FLAGS, "--query-max-bytes", MAX_BYTES, "--small-tenant-series", "0"]
        [process] = stack.enter_context(capacity.running(server, more_flags=flags))
        node = Running(process.url, process.child.pid, server, process.log.parent)
    else:
        root = os.environ.get("KEEP") or stack.enter_context(tempfile.TemporaryDirectory(prefix="shapes-"))
        directory = pathlib.Path(root, f"{server.name}-{len(PODS)}-{END}")
        if directory.exists() and not (directory / "complete").exists():
            sys.exit(f"{directory} is only partly loaded: remove it")
        directory.mkdir(parents=True, exist_ok=True)
        started = stack.enter_context(churn_servers.running(server, directory))
        node = Running(started.url, started.pid, server, directory)
    if not (node.directory / "complete").exists():
        kubernetes_fleet.send(lambda body: node.write([body]), bodies)
    node.settle()
    (node.directory / "complete").touch()
    log(f"{server.name}: {node.url}, pid {node.pid}, loaded with {node.cpu():.1f} CPU-s; query at time={END}")
    return node


def values(body: bytes) -> dict[str, float]:
    result = json.loads(unpacked(body))["data"]["result"]
    return {json.dumps(series["metric"], sort_keys=True): float(series["value"][1]) for series in result}


def measure(nodes: list[Running], shape: Shape, faults: list[str]) -> list[float]:
    """The CPU seconds of each server, or NaN if it refuses."""
    costs, answers = [], []
    for node in nodes:
        try:
            runs = [timed(node, [shape.path]) for _ in range(1 if shape is FIRST else ROUNDS)]
        except RuntimeError as error:
            faults.append(f"{shape.name}, {node.server.name}: {error}")
            costs.append(math.nan)
            continue
        costs.append(statistics.median(cpu for cpu, _, _ in runs))
        answers.append(values(runs[0][2]))
        first, own = answers[0], answers[-1]
        if bool(own) == shape.is_empty:
            faults.append(f"{shape.name}, {node.server.name}: {len(own)} results")
        for labels in first | own:
            if not math.isclose(first.get(labels, math.nan), own.get(labels, math.nan), rel_tol=1e-9):
                faults.append(f"{shape.name}, {node.server.name}: {labels} is {own.get(labels)}, not {first.get(labels)}")
                break
    log(f"{shape.name:17}" + "".join(f"{cost:9.3f}" for cost in costs))
    return costs


def report(nodes: list[Running], costs: dict[Shape, list[float]]) -> None:
    """Ratios and peaks refer to the last build."""
    ours = len(peers.builds()) - 1
    peaks = {query["query"]: query["peakBytes"] for query in nodes[ours].get("status/top_queries")["queries"]}
    columns = {f"{node.server.name}, CPU-s": [row[at] for row in costs.values()] for at, node in enumerate(nodes)}
    for at, node in enumerate(nodes):
        if at != ours:
            columns[f"{node.server.name} / {nodes[ours].server.name}"] = [row[at] / row[ours] for row in costs.values()]
    rows = [
        [shape.name, *(f"{cell:.3f}" for cell in cells), f"{peaks[shape.text] / 2**20:.1f}"]
        for shape, *cells in zip(costs, *columns.values(), strict=True)
    ]
    if counted := [at for at, shape in enumerate(costs) if shape in SHAPES]:
        means = [statistics.geometric_mean(column[at] for at in counted) for column in columns.values()]
        rows.append(["**geometric mean of the twelve shapes**", *(f"{mean:.3f}" for mean in means), ""])
    print(", ".join(f"{node.server.name} {node.server.version()}" for node in nodes) + f"; {len(PODS):,} series.")
    print_table(["", *columns, f"peak MiB, of {MAX_BYTES}"], rows)


def main() -> None:
    os.environ.setdefault("PEERS", "victoria-metrics")
    shapes = [shape for shape in SHAPES + IN_PARTS if WANTED.search(shape.name)]
    if not shapes:
        sys.exit(f"QUERIES: {WANTED.pattern} matches none of {', '.join(shape.name for shape in SHAPES + IN_PARTS)}")
    faults: list[str] = []
    bodies = list(PODS.bodies(END))
    with contextlib.ExitStack() as stack:
        nodes = [loaded(stack, server, bodies) for server in [*peers.builds(), *peers.others()]]
        report(nodes, {shape: measure(nodes, shape, faults) for shape in [FIRST, *shapes]})
        print("", *faults or ["No query was refused, and no answers differ."], sep="\n")
        peers.hold()
    sys.exit(bool(faults))


if __name__ == "__main__":
    main()
