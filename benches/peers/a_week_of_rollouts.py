"""Compares dashboards and label queries over a week in which every pod is replaced twice a day with VictoriaMetrics.

Both servers have merged the week (pod_fleet.py, a sample every two minutes). Each case is timed as the first request after
a restart, and repeated. Unlike or empty answers fail the run, and so does a missed bar. Wall times need idle cores.

Bars: a mean ratio of 3, and no ratio below 0.8. The ten heaviest cases take half of the peer's wall time.

Environment, besides that of peers.py:
  SERIES   6000 at a time, and 14 times as many in the week; "6000 60000" runs both sizes
  QUERIES  a regular expression for the names of the cases to measure
  ROUNDS   5; the median counts
"""

import pathlib
import time

import history_cost
import peers
import pod_fleet
import read_cases
from read_cases import Case, Run, Verdict, url

DAY, DAYS, INTERVAL = 86_400, 7, 120
POD_LIFE = DAY // 2
END = (int(time.time()) // DAY - 1) * DAY
# Users' ranges do not begin at midnight.
INSET = 777


def cases(days: int) -> dict[str, Case]:
    start, end, step = END - days * DAY + INSET, END - INSET, INTERVAL * days + 60
    # Grafana's $__rate_interval.
    window = f"[{step + 4 * INTERVAL}s]"

    def graph(query: str) -> str:
        return url("/api/v1/query_range", query=query, start=start, end=end, step=step)

    def listing(path: str, match: str | None = None) -> str:
        return url(f"/api/v1/{path}", match, start=start, end=end)

    failures = f'sum(increase(http_requests_total{{code="500"}}[{days}d])) / sum(increase(http_requests_total[{days}d]))'
    paths = {
        "a service's requests": graph(f'sum(rate(http_requests_total{{job="app-1"}}{window}))'),
        "requests by pod": graph(f"sum by (pod) (rate(http_requests_total{window}))"),
        "a quantile": graph(f"histogram_quantile(0.99, sum by (job, le) (rate(http_request_seconds_bucket{window})))"),
        "a gauge of each pod": graph("runtime_gauge_7_bytes"),
        "a join": graph("sum by (node) (runtime_gauge_1_bytes * on (pod) group_left () runtime_gauge_2_bytes)"),
        "an error budget": url("/api/v1/query", query=failures, time=end),
        "pods": listing("label/pod/values", 'runtime_gauge_1_bytes{job="app-1"}'),
        "metric names": listing("label/__name__/values"),
        "series": listing("series", 'http_requests_total{job="app-1"}'),
    }
    return {f"{name}, {days} d": Case(path) for name, path in paths.items()}


def load_week(root: pathlib.Path, series: int) -> None:
    with read_cases.running_pair(root) as pair:
        for generation, born in enumerate(range(END - DAYS * DAY, END, POD_LIFE)):
            read_cases.load(pair, pod_fleet.history(series, 1000 * born, POD_LIFE // INTERVAL, 1000 * INTERVAL, generation))
        ours, theirs = pair
        ours.admin("cluster/flush")
        ours.admin("compact")
        theirs.settle()
        history_cost.post(f"{theirs.url}/internal/force_merge")
        read_cases.settle(pair)


def main() -> None:
    verdict, chosen = Verdict(), read_cases.wanted(cases(1) | cases(DAYS))
    for series in read_cases.sizes(6000):
        with read_cases.scratch() as root:
            load_week(root, series)
            with read_cases.running_pair(root) as pair:
                read_cases.settle(pair)
                run = Run(series, verdict)
                run.first(pair, "first", chosen)
                run.repeated(pair, "repeated", chosen)
                run.report(mean_bar=3, worst_bar=0.8)
                peers.hold()
    verdict.exit()


if __name__ == "__main__":
    main()
