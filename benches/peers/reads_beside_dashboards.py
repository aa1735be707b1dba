"""Compares 29 requests of Grafana's Explore and Drilldown, of scripts and of federating servers with VictoriaMetrics.

They are label and series queries, large answers, subqueries and rarer functions, over an hour of pod_fleet.py: first
from the heads, then flushed. Unlike or empty answers fail the run, and so does a missed bar. Wall times need idle cores.

Bars: a mean ratio of 3.5, or of 3 above 40,000 series, and no ratio below 0.8. The ten heaviest cases take half of the
peer's wall time. Between two sizes, no cost grows more than 1.3 times as much as the series.

Environment, besides that of peers.py:
  SERIES   40000; "40000 400000" runs both sizes
  QUERIES  a regular expression for the names of the cases to measure
  ROUNDS   5; the median counts
  NODES    1; with more, a further node with only the role query answers, and the CPU time of all counts
"""

import itertools
import os
import time

import peers
import pod_fleet
import read_cases
from read_cases import Case, Run, Verdict, counted, federated, unchecked, url

NODES = int(os.environ.get("NODES", "1"))
SCRAPES, INTERVAL = 240, pod_fleet.INTERVAL_MS // 1000
TEAM, REGION, EVERYTHING = '{namespace="team-3"}', '{region="eu-west-1"}', '{job=~".+"}'
BUCKETS, REQUESTS = "http_request_seconds_bucket", "http_requests_total"
RATES = f"rate({REQUESTS}[1m])"
# These read only the heads.
RECENT_CASES = {
    "status/tsdb": Case("/api/v1/status/tsdb", unchecked),
    "federation of a team": Case(url("/federate", TEAM), federated),
    "federation of everything": Case(url("/federate", EVERYTHING), federated),
}


def cases(start: int, end: int) -> dict[str, Case]:
    def listing(path: str, match: str | None = None, **parameters: object) -> str:
        return url(f"/api/v1/{path}", match, start=start, end=end, **parameters)

    def instant(query: str) -> str:
        return url("/api/v1/query", query=query, time=end - 30)

    def graph(query: str) -> str:
        return url("/api/v1/query_range", query=query, start=start + 600, end=end - 30, step=INTERVAL)

    gauge = "runtime_gauge_1_bytes"
    return {
        "series of a team": Case(listing("series", TEAM)),
        "series of a metric": Case(listing("series", BUCKETS)),
        "the first 1,000 series": Case(listing("series", EVERYTHING, limit=1000), counted),
        "label names": Case(listing("labels")),
        "label names of a metric": Case(listing("labels", BUCKETS)),
        "label names of a region": Case(listing("labels", REGION)),
        "metric names": Case(listing("label/__name__/values")),
        "metric names of a region": Case(listing("label/__name__/values", REGION)),
        "metric names that contain a word": Case(listing("label/__name__/values", '{__name__=~"(?i).*metric_1.*"}')),
        "pods of a metric": Case(listing("label/pod/values", BUCKETS)),
        **RECENT_CASES,
        "raw samples of a metric": Case(instant(f"{REQUESTS}[50m]")),
        "a table of a metric": Case(instant(BUCKETS)),
        "series by metric name": Case(instant('count by (__name__) ({__name__=~".+"})')),
        "sorted rates": Case(instant(f"sort_desc(rate({REQUESTS}[5m]))")),
        "a graph of every counter": Case(graph(RATES)),
        "a graph of a gauge of each pod": Case(graph("runtime_gauge_7_bytes")),
        "a heatmap": Case(graph(f"sum by (le) (increase({BUCKETS}[1m]))")),
        "quantiles by pod": Case(graph(f"histogram_quantile(0.99, sum by (pod, le) (rate({BUCKETS}[5m])))")),
        "a subquery": Case(graph(f"max by (job) (max_over_time({RATES}[10m:15s]))")),
        "a moving percentile": Case(graph(f"max(quantile_over_time(0.95, {REQUESTS}[10m]))")),
        "a standard score": Case(graph(f"max(({gauge} - avg_over_time({gauge}[10m])) / stddev_over_time({gauge}[10m]))")),
        "a forecast": Case(graph("max(predict_linear(runtime_gauge_2_bytes[10m], 3600))")),
        "a percentile across series": Case(graph(f"quantile(0.9, {RATES})")),
        # The values of rates choose the series here and in count_values, and VictoriaMetrics computes them differently.
        "topk": Case(graph(f"topk(5, {RATES})"), unchecked),
        "label_replace": Case(graph(f'sum by (team) (label_replace({RATES}, "team", "$1", "namespace", "team-(.*)"))')),
        "count_values": Case(graph(f'count_values("value", floor(rate({BUCKETS}{{le="0.1"}}[1m])))'), unchecked),
    }


def measure(series: int, verdict: Verdict) -> Run:
    end = int(time.time()) - 30
    start = end - SCRAPES * INTERVAL
    run, chosen = Run(series, verdict), read_cases.wanted(cases(start, end))
    with read_cases.scratch() as root, read_cases.running_pair(root, NODES) as pair:
        read_cases.load(pair, pod_fleet.history(series, 1000 * start, SCRAPES))
        read_cases.settle(pair)
        run.repeated(pair, "recent", chosen)
        pair[0].admin("cluster/flush")
        read_cases.settle(pair)
        run.repeated(pair, "flushed", {name: case for name, case in chosen.items() if name not in RECENT_CASES})
        run.report(mean_bar=3.5 if series <= 40_000 else 3, worst_bar=0.8)
        peers.hold()
    return run


def main() -> None:
    verdict = Verdict()
    runs = [measure(series, verdict) for series in sorted(read_cases.sizes(40_000))]
    for small, large in itertools.pairwise(runs):
        growth = {name: timing.cpu[0] / small.timings[name].cpu[0] for name, timing in large.timings.items()}
        worst, bar = max(growth, key=growth.__getitem__), 1.3 * large.series / small.series
        what = f"from {small.series:,} to {large.series:,} series, the steepest cost ({worst}) grows at most {bar:g} times"
        verdict.bar(what, growth[worst], growth[worst] <= bar)
    verdict.exit()


if __name__ == "__main__":
    main()
