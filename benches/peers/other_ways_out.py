"""Times remote read, export, and the requests of the web UI whose cost depends on the number of series.

Remote read and federation as protobuf are compared with Prometheus, and the others with the request of VictoriaMetrics that tells the same.
The data is an hour of pod_fleet.py: first in the heads, then flushed. Prometheus always answers from its head.

Bar: no ratio below 1.

Environment, besides that of peers.py:
  SERIES   40000; "40000 400000" runs both sizes
  QUERIES  a regular expression for the names of the cases to measure
  ROUNDS   5; the median counts
"""

import dataclasses
import functools
import http.client
import json
import statistics
import sys
import time
import urllib.parse
from collections.abc import Callable

import peers
import pod_fleet
import read_cases
from dashboard_peers import ROUNDS, Running, ask, log, print_table, unpacked
from read_cases import Verdict, url
from rule_peers import field, varint

SCRAPES, INTERVAL = 240, pod_fleet.INTERVAL_MS // 1000
BUCKETS, REQUESTS, JOB = "http_request_seconds_bucket", "http_requests_total", '{job="app-3"}'
SAMPLES, CHUNKS = 0, 1
PROTOBUF = "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited"
ACCEPT_VERSION_1 = "--web.remote-write-receiver.accepted-protobuf-messages=prometheus.WriteRequest"

# Returns the bytes that it has received.
Request = Callable[[http.client.HTTPConnection], int]


@dataclasses.dataclass(frozen=True)
class Case:
    ours: Request
    peer: str
    theirs: Request


def send(connection: http.client.HTTPConnection, path: str, body: bytes | None, headers: dict[str, str]) -> bytes:
    connection.request("GET" if body is None else "POST", path, body, headers)
    response = connection.getresponse()
    answer = response.read()
    if response.status != 200:
        raise RuntimeError(f"port {connection.port}, {path}: {response.status} {unpacked(answer)[:400]!r}")
    return answer


def get(path: str) -> Request:
    return lambda connection: len(ask(connection, path))


def remote_read(start: int, end: int, response_type: int, **labels: str) -> Case:
    matchers = b"".join(field(3, field(2, name.encode()) + field(3, value.encode())) for name, value in labels.items())
    query = b"\x08" + varint(1000 * start) + b"\x10" + varint(1000 * end) + matchers
    body = pod_fleet.snappy(field(1, query) + b"\x10" + varint(response_type))
    headers = {"Content-Encoding": "snappy", "Accept-Encoding": "snappy", "Content-Type": "application/x-protobuf"}

    def read(connection: http.client.HTTPConnection) -> int:
        return len(send(connection, "/api/v1/read", body, headers))

    return Case(read, "prometheus", read)


def federate(match: str, connection: http.client.HTTPConnection) -> int:
    return len(send(connection, url("/federate", match), None, {"Accept": PROTOBUF, "Accept-Encoding": "gzip"}))


def export_pages(form: dict[str, object], connection: http.client.HTTPConnection) -> int:
    """As `metrolith export` asks."""
    headers, received = {"Content-Type": "application/x-www-form-urlencoded", "Accept-Encoding": "gzip"}, 0
    while True:
        answer = send(connection, "/api/v1/export/series", urllib.parse.urlencode(form).encode(), headers)
        received += len(answer)
        after = json.loads(answer.partition(b"\n")[0])["next"]
        if after is None:
            return received
        form = form | {"after": json.dumps(after)}


def cases(start: int, end: int) -> dict[str, Case]:
    def api(path: str, match: str | None = None, **parameters: object) -> Request:
        return get(url(f"/api/v1/{path}", match, start=start, end=end, **parameters))

    def beside(ours: Request, theirs: Request | None = None) -> Case:
        return Case(ours, "victoria-metrics", theirs or ours)

    def export(match: str) -> Case:
        return beside(functools.partial(export_pages, {"match[]": match, "start": start, "end": end}), api("export/native", match))

    def counts(match: str | None = None, **parameters: object) -> Request:
        return get(url("/api/v1/status/tsdb", match, topN=50, **parameters))

    stats = {"include_stats": "true", "include_metadata": "true"}
    federation = functools.partial(federate, '{namespace="team-3"}')
    return {
        "remote read of a metric, chunks": remote_read(start, end, CHUNKS, __name__=REQUESTS),
        "remote read of a metric, samples": remote_read(start, end, SAMPLES, __name__=REQUESTS),
        "remote read of a job, chunks": remote_read(start, end, CHUNKS, job="app-3"),
        "remote read of the last 5 minutes, chunks": remote_read(end - 300, end, CHUNKS, __name__=BUCKETS),
        "federation of a team as protobuf": Case(federation, "prometheus", federation),
        "export of a team": export('{namespace="team-3"}'),
        "export of everything": export('{job=~".+"}'),
        "Metrics screen: the largest metrics": beside(api("search/metric_names", sort_by="series", sort_dir="dsc", limit=50, **stats), counts()),
        "Metrics screen: one metric": beside(api("search/metric_names", BUCKETS, **stats), counts(BUCKETS)),
        "Metrics screen: its labels": beside(api("search/label_names", BUCKETS), api("labels", BUCKETS)),
        "Metrics screen: its series by pod": beside(
            api("status/usage", by="label", label="pod", selector=BUCKETS, sort="series", limit=50), counts(BUCKETS, focusLabel="pod")
        ),
        "Storage screen: usage by metric": beside(api("status/usage", by="metric", limit=50), counts()),
        "Jobs screen: jobs": beside(api("label/job/values")),
        "Jobs screen: the instances of a job": beside(api("label/instance/values", JOB)),
        "Jobs screen: its metrics": beside(api("search/metric_names", JOB, limit=1000), api("label/__name__/values", JOB)),
        "Explore screen: one series of a metric": beside(api("series", BUCKETS, limit=1)),
        "Explore screen: completing a name": beside(
            api("search/metric_names", None, **{"search[]": "metric_1", "sort_by": "score"}), api("label/__name__/values", '{__name__=~".*metric_1.*"}')
        ),
    }


def cost(node: Running, request: Request) -> tuple[float, int]:
    """The median CPU-seconds after a request that fills the caches, and the size of the answer."""
    with node.connect() as connection:
        size, seconds = request(connection), []
        for _ in range(ROUNDS):
            before = node.cpu()
            request(connection)
            seconds.append(node.cpu() - before)
    return statistics.median(seconds), size


def measure(series: int, verdict: Verdict) -> None:
    prometheus = next((server for server in peers.others() if server.kind == "prometheus"), None)
    if prometheus is None:
        sys.exit("PEERS: this benchmark needs prometheus")
    end = int(time.time()) - 30
    start = end - SCRAPES * INTERVAL
    chosen, ratios, rows = read_cases.wanted(cases(start, end)), {}, []
    with (
        read_cases.scratch() as root,
        read_cases.running_pair(root) as pair,
        read_cases.running(prometheus, root / "prometheus", ACCEPT_VERSION_1) as third,
    ):
        nodes = [*pair, third]
        read_cases.load(nodes, pod_fleet.history(series, 1000 * start, SCRAPES))
        read_cases.settle(nodes)
        by_kind = {node.server.kind: node for node in nodes}
        of_peers = {name: cost(by_kind[case.peer], case.theirs) for name, case in chosen.items()}
        for state in ("recent", "flushed"):
            if state == "flushed":
                pair[0].admin("cluster/flush")
                pair[0].settle()
                # Federation reads only the last five minutes.
                chosen = {name: case for name, case in chosen.items() if not name.startswith("federation")}
            for name, case in chosen.items():
                (ours, our_size), (theirs, their_size) = cost(pair[0], case.ours), of_peers[name]
                ratios[f"{state}, {name}"] = theirs / ours
                rows.append([f"{state}, {name}", case.peer, *read_cases.milliseconds([ours, theirs]), f"{our_size:,}", f"{their_size:,}"])
                log(" | ".join(rows[-1]))
        print_table([f"{series:,} series", "peer", "CPU-ms", "peer's", "ratio", "bytes", "peer's"], rows)
        verdict.worst(ratios, 1)
        peers.hold()


def main() -> None:
    verdict = Verdict()
    for series in sorted(read_cases.sizes(40_000)):
        measure(series, verdict)
    verdict.exit()


if __name__ == "__main__":
    main()
