"""Measures the first request of each query of dashboard_peers.py, and prints Markdown tables.

Stages:
  restart  CPU time beside VictoriaMetrics. Both servers restart and come to rest before each round, with their files in
           the page cache. What they use until then is given apart
  cold     bucket requests and round trips in a row, while a node with empty caches opens 30 panels at once. The last
           seven hours are flushed. The 30 days before them repeat every 20th scrape of those, and are compacted

Environment: STAGES (both; separated by spaces), ROUNDS (5), SCALE, QUERIES and NODE_FLAGS (such as "--shards 48") as
in dashboard_peers.py. `cold` measures each of METROLITH_BINS.
"""

import concurrent.futures
import contextlib
import dataclasses
import os
import pathlib
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator

import churn_servers
import dashboard_data as data
import dashboard_peers as dashboards
import dashboard_queries as queries
import peers
import slow_bucket
from dashboard_peers import END, ORIGIN, Running

DAY = 24 * data.HOUR
KEPT_SCRAPES = 20


@contextlib.contextmanager
def started(servers: list[peers.Server], root: pathlib.Path) -> Iterator[list[Running]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(dashboards.running_in(server, root / server.name)) for server in servers]


def first_round(pair: list[Running], asked: list[queries.Query], report: dashboards.Report) -> list[list[float]]:
    """The CPU seconds of each server: for its start, and then for each query."""
    for node in pair:
        dashboards.timed(node, [queries.panel(6, "no_such_metric").url(0, END)])
        node.settle()
    costs = [[node.cpu() for node in pair]]
    for query in asked:
        ours, theirs = (dashboards.timed(node, [query.url(0, END)]) for node in pair)
        report.check("first", query, ours[2], theirs[2])
        costs.append([ours[0], theirs[0]])
    return costs


def restart(root: pathlib.Path, targets: list[data.Target]) -> None:
    servers, report = [peers.builds()[-1], dashboards.peer("victoria-metrics")], dashboards.Report()
    suites, columns = dashboards.wanted_suites(), []
    asked = [query for suite in suites.values() for query in suite]
    for state in "flushed", "compacted":
        with started(servers, root) as pair:
            if state == "flushed":
                dashboards.load(pair, targets)
            dashboards.enter(pair[0], state)
        rounds = []
        for _ in range(dashboards.ROUNDS):
            with started(servers, root) as pair:
                rounds.append(first_round(pair, asked, report))
        start, *costs = ([statistics.median(side) for side in zip(*runs)] for runs in zip(*rounds))
        ratios = {query: theirs / ours for query, (ours, theirs) in zip(asked, costs, strict=True)}
        for query, (ours, theirs) in zip(asked, costs, strict=True):
            dashboards.log(f"{state:9} {ratios[query]:5.2f} = {1000 * theirs:6.2f} / {1000 * ours:6.2f} ms  {query}")
        means = [statistics.geometric_mean(ratios[query] for query in suite) for suite in [*suites.values(), asked]]
        columns.append([*(f"{ratio:.2f}" for ratio in [*means, min(ratios.values())]), f"{start[1]:.2f} / {start[0]:.2f}"])
    names = [*suites, "all queries", "the worst query", "the start, CPU-seconds"]
    dashboards.print_table(["VictoriaMetrics / Metrolith", "flushed", "compacted"], [*map(list, zip(names, *columns))])
    if report.unlike:
        sys.exit("\n".join(["These answers are empty or unlike, so the figures do not count:", *report.unlike]))


def load_month(node: Running, targets: list[data.Target]) -> None:
    def thinned(values: bytes) -> bytes:
        return memoryview(values).cast("Q")[::KEPT_SCRAPES].tobytes()

    past = [data.Target(one.times[::KEPT_SCRAPES], [(name, thinned(v)) for name, v in one.series]) for one in targets]
    for origin in reversed(range(ORIGIN - data.SECONDS, END - 31 * DAY, -data.SECONDS)):
        # Each half lies within the out-of-order window.
        for start in 0, data.SECONDS // 2:
            node.write(data.bodies(data.scraped(past, origin, start, start + data.SECONDS // 2), 10_000))
    node.flush()
    node.compact()
    for start in range(0, data.SECONDS, 1200):
        node.write(data.bodies(data.scraped(targets, ORIGIN, start, start + 1200), 1000))
    dashboards.enter(node, "flushed")


def is_quiet(bucket: slow_bucket.Bucket) -> bool:
    before = len(bucket.depths)
    time.sleep(2)
    return len(bucket.depths) == before


def open_panels(dataset: churn_servers.Dataset, seconds: int, step: int, latency: float) -> tuple[int, int, int, float]:
    """Returns the requests of a new node before the panels and for them, and the panels' round trips and seconds."""

    def path(panel: queries.Query) -> str:
        # Grafana widens the windows of rates with the step.
        text = re.sub(r"\[\d+m\]", f"[{max(step, 1200)}s]", panel.text)
        return dataclasses.replace(panel, text=text, seconds=seconds, step=step).url(0, END).removeprefix("/api/v1/")

    with dataset.serving_from_afar() as (node, bucket), concurrent.futures.ThreadPoolExecutor(len(queries.PANELS)) as pool:
        bucket.latency = latency
        churn_servers.wait_until("the node has started", lambda: is_quiet(bucket))
        requests, trips, began = len(bucket.depths), bucket.round_trips(), time.monotonic()
        if not all(answer["result"] for answer in pool.map(node.get, map(path, queries.PANELS))):
            sys.exit("a panel is empty, so the figures do not count")
        return requests, len(bucket.depths) - requests, bucket.round_trips() - trips, time.monotonic() - began


def cold(root: pathlib.Path, targets: list[data.Target]) -> None:
    rows = []
    for build in peers.builds():
        with started([build], root) as [node]:
            load_month(node, targets)
        dataset = churn_servers.Dataset(build, node.directory)
        for name, seconds, step in ("24 h", DAY, 120), ("30 d", 30 * DAY, data.HOUR):
            *counts, _ = open_panels(dataset, seconds, step, slow_bucket.LATENCY_SECONDS)
            rows.append([f"{build.name}, {name}", *map(str, counts), f"{open_panels(dataset, seconds, step, 0.03)[3]:.2f}"])
    dashboards.print_table(["", "requests at the start", "for the panels", "round trips", "seconds at 30 ms"], rows)


def main() -> None:
    dashboards.check_settings()
    stages = {"restart": restart, "cold": cold}
    wanted = os.environ.get("STAGES", "").split() or list(stages)
    if unknown := set(wanted) - set(stages):
        sys.exit(f"STAGES: {min(unknown)} is none of {' '.join(stages)}")
    targets = data.fleet()
    print(f"{sum(len(one.series) for one in targets):,} series, {os.cpu_count()} cores.")
    for name in wanted:
        with tempfile.TemporaryDirectory(prefix="first-", dir=peers.ROOT / "target") as directory:
            stages[name](pathlib.Path(directory), targets)


if __name__ == "__main__":
    main()
