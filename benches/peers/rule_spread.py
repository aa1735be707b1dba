"""Measures what one evaluation of the Kubernetes mixin costs on clusters of several sizes, and prints Markdown tables.

Samples are written beforehand, and the CPU time of the idle nodes is subtracted. A failed rule or a missed evaluation
fails the run. Parts:
  rules    the cluster runs all groups at one interval. After the evaluation that creates the recorded series, one interval
           counts. It includes storing the results, on three replicas in a cluster
  queries  each rule's expression is sent to the node that has its group. Nothing is stored, but results become JSON.
           Without the first part, selectors are new to the nodes, and no recorded series exist

Environment, besides that of peers.py: SERIES (1000000), NODES ("1 6"), INTERVAL seconds (30; the samples last for up to 60),
PARTS ("rules queries"), and RULES as in rule_peers.py, a directory with kubernetes.yaml.
"""

import contextlib
import dataclasses
import importlib
import json
import os
import re
import sys
import time
import urllib.parse
from collections.abc import Callable
from typing import Any

import capacity
import churn_servers
import kubernetes_fleet
import numpy as np
import numpy.typing as npt
import peers
from churn_servers import wait_until
from dashboard_peers import log, print_table
from rule_peers import RULES

# Imported dynamically because this module has no type stubs.
yaml = importlib.import_module("yaml")

SERIES = int(os.environ.get("SERIES", "1000000"))
SIZES = [int(size) for size in os.environ.get("NODES", "1 6").split()]
INTERVAL = int(os.environ.get("INTERVAL", "30"))
PARTS = os.environ.get("PARTS", "rules queries").split()
IDLE_SECONDS, ATTEMPTS, LISTED_RULES = 5, 3, 20

# CPU seconds, for each node.
Seconds = npt.NDArray[np.float64]


@dataclasses.dataclass
class Run:
    nodes: list[capacity.Process]
    groups: list[Any]
    end: int
    idle: Seconds = dataclasses.field(init=False)
    parts: dict[str, Seconds] = dataclasses.field(default_factory=dict)
    queries: dict[str, float] = dataclasses.field(default_factory=dict)
    results: dict[str, int] = dataclasses.field(default_factory=dict)
    faults: list[str] = dataclasses.field(default_factory=list)

    def cpu(self) -> Seconds:
        # The clock leaves out the latest work of a thread that is still running.
        time.sleep(0.002)
        return np.array([peers.cpu_seconds(node.child.pid) for node in self.nodes])

    def load(self, bodies: list[bytes]) -> None:
        kubernetes_fleet.send(lambda body: self.nodes[0].ask("/api/v1/write", body, capacity.HEADERS), bodies)
        self.rest()
        before = self.cpu()
        time.sleep(IDLE_SECONDS)
        self.idle = (self.cpu() - before) / IDLE_SECONDS
        log(f"loaded with {before.sum():.1f} CPU-s, idle at {self.idle.sum():.3f} cores; query at time={self.end}")
        for node in self.nodes:
            log(f"  {node.url}, pid {node.child.pid}")

    def rest(self) -> None:
        def is_idle() -> bool:
            before = self.cpu()
            time.sleep(1)
            return bool((self.cpu() - before).max() < 0.05)

        wait_until("the nodes are idle", is_idle)

    def meter(self) -> Callable[[], Seconds]:
        """Returns a function that gives the CPU time from now on, above that of idle nodes."""
        before, began = self.cpu(), time.monotonic()
        return lambda: self.cpu() - before - self.idle * (time.monotonic() - began)

    def schedule(self, seconds: int) -> None:
        """The rules begin one interval before the end of the samples, however long the loading took."""
        times = {"interval": f"{seconds}s", "query_offset": f"{time.time() - self.end + INTERVAL:.0f}s"}
        for group in self.groups:
            self.nodes[0].ask("/prometheus/config/v1/rules/mixin", json.dumps(group | times).encode())

    def counter(self, name: str) -> int:
        text = "".join(node.ask("/metrics").decode() for node in self.nodes)
        return sum(map(int, re.findall(rf"^prometheus_rule_{name}_total(?:{{.*}})? (\d+)", text, re.MULTILINE)))

    def rules(self) -> list[Any]:
        return [rule for group in self.nodes[0].get("rules", exclude_alerts="true")["groups"] for rule in group["rules"]]

    def measure_rules(self) -> None:
        self.schedule(INTERVAL)
        wait_until("every rule has run", lambda: all(rule["health"] != "unknown" for rule in self.rules()))
        expected = len(self.rules())
        # A stall moves evaluations into the next interval, and then neither counts.
        for _ in range(ATTEMPTS):
            before, used = self.counter("evaluations"), self.meter()
            time.sleep(INTERVAL)
            self.parts["rules"] = used()
            evaluated = self.counter("evaluations") - before
            log(f"rules: {self.parts['rules'].sum():.2f} CPU-s, {evaluated} evaluations of {expected} rules")
            if evaluated == expected:
                break
        else:
            self.faults.append("no interval had one evaluation of each rule: raise INTERVAL")
        self.faults += [f"{rule['name']}: {rule['lastError']}" for rule in self.rules() if rule["health"] == "err"]
        for name in "evaluation_failures", "group_iterations_missed":
            if count := self.counter(name):
                self.faults.append(f"{name}: {count}")

    def pause(self) -> None:
        """Removing the groups instead would end their series."""
        self.schedule(86400)
        self.rest()

    def owners(self) -> dict[str, capacity.Process]:
        groups = self.nodes[0].get("alerting/groups")["groups"]
        return {group["name"]: self.nodes[int(group["node"].removeprefix("n"))] for group in groups}

    def measure_query(self, node: capacity.Process, name: str, expression: str) -> None:
        # By that time, every group has recorded results.
        parameters = urllib.parse.urlencode({"query": expression, "time": self.end + INTERVAL})
        used, answer = self.meter(), b""
        try:
            answer = node.ask(f"/api/v1/query?{parameters}")
        except OSError as error:
            self.faults.append(f"{name}: {error}")
        cost = used()
        self.parts["queries"] = self.parts.get("queries", 0) + cost
        self.queries[name], self.results[name] = cost.sum(), answer.count(b'"metric":')


def measure_queries(runs: list[Run]) -> None:
    """The clusters take turns, because the machine's speed drifts."""
    first, owners = runs[0], [run.owners() for run in runs]
    for group in first.groups:
        for number, rule in enumerate(group["rules"], 1):
            name = f"{group['name']} {number}: {rule.get('alert') or rule['record']}"
            for run, nodes in zip(runs, owners, strict=True):
                run.measure_query(nodes[group["name"]], name, rule["expr"])
                if run.results[name] != first.results[name]:
                    run.faults.append(f"{name}: {run.results[name]} results, not {first.results[name]}")


def report(runs: list[Run]) -> None:
    first, rows = runs[0], []
    for part, base in first.parts.items():
        for cost in (run.parts[part] for run in runs):
            figures = [f"{figure:.2f}" for figure in (cost.sum(), cost.sum() / base.sum(), cost.max() / cost.mean())]
            rows.append([part, str(len(cost)), *figures, " ".join(f"{share:.0%}" for share in cost / cost.sum())])
    print_table(["", "nodes", "CPU-s", "ratio", "busiest node / mean", "shares"], rows)
    if names := sorted(first.queries, key=lambda name: -runs[-1].queries[name])[:LISTED_RULES]:
        rows = [[name, str(first.results[name]), *(f"{1000 * run.queries[name]:.0f}" for run in runs)] for name in names]
        print_table(["the costliest queries", "results", *(f"CPU-ms on {len(run.nodes)}" for run in runs)], rows)


def main() -> None:
    if not PARTS or set(PARTS) - {"rules", "queries"}:
        sys.exit("PARTS must name rules, queries or both")
    if not (mixin := RULES / "kubernetes.yaml").exists():
        sys.exit(f"{mixin} is missing: set METROLITH_SHARED or RULES")
    groups, end = yaml.safe_load(mixin.read_text())["groups"], int(time.time())
    kinds, runs = kubernetes_fleet.cluster(SERIES), []
    bodies = [body for kind in kinds for body in kind.bodies(end)]
    with contextlib.ExitStack() as stack:
        for size in SIZES:
            nodes = stack.enter_context(capacity.running(peers.builds()[-1], size, churn_servers.QUERY_FLAGS))
            runs.append(run := Run(nodes, groups, end))
            run.load(bodies)
            if "rules" in PARTS:
                run.measure_rules()
            run.pause()
        if "queries" in PARTS:
            measure_queries(runs)
        print(f"{sum(len(group['rules']) for group in groups)} rules over {sum(map(len, kinds)):,} series, {os.cpu_count()} cores.")
        report(runs)
        faults = [f"on {len(run.nodes)}: {fault}" for run in runs for fault in run.faults]
        print("", *faults or ["No rule failed."], sep="\n")
        peers.hold()
    sys.exit(bool(faults))


if __name__ == "__main__":
    main()
