"""Measures what rules cost with ten remote-write senders and with 10,000, and prints a Markdown table.

Both cases have the same series, with a sample a minute, and as many requests. Among many senders, a request has the
series of one host. Among ten, it has one series each of ten hosts of a site. Each case runs on a node with rules and on
one without, all at once.
The difference of their CPU times is the rules', and includes reporting the senders to the alerting group.

Environment, besides that of peers.py: SENDERS (10000), RULES (200), INTERVALS of 15 s (8, after 12 to warm up).
"""

import contextlib
import json
import os
import pathlib
import re
import socket
import struct
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import capacity
import peers
from capacity_fleet import encoded
from dashboard_peers import print_table
from rule_peers import field, snappy, varint

HOSTS = int(os.environ.get("SENDERS", "10000"))
RULES = int(os.environ.get("RULES", "200"))
INTERVALS = int(os.environ.get("INTERVALS", "8"))
SITES, METRICS, INTERVAL, WARM_UP, CONNECTIONS = 10, 10, 15, 12, 20
SEND_INTERVAL = 60


def labels_of(request: int, are_many: bool) -> list[bytes]:
    hosts = [request if are_many else (request + metric * SITES) % HOSTS for metric in range(METRICS)]
    return [encoded(__name__=f"m{metric}_total", host=f"h{host}", site=f"s{host % SITES}") for metric, host in enumerate(hosts)]


def sample(value: float, time_ms: int) -> bytes:
    return field(2, b"\x09" + struct.pack("<d", value) + b"\x10" + varint(time_ms))


# As long as any sample of these years.
BLANK = sample(-1, 1 << 41)


def template(request: int, are_many: bool) -> bytes:
    """A whole HTTP request, with the sample BLANK. Encoding each anew would take a core from the nodes."""
    body = snappy(b"".join(field(1, labels + BLANK) for labels in labels_of(request, are_many)))
    headers = {**capacity.HEADERS, "Host": "node", "Content-Length": len(body)}
    head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"POST /api/v1/write HTTP/1.1\r\n{head}\r\n".encode() + body


def send(node: capacity.Process, are_many: bool, first: int, done: threading.Event) -> None:
    """Sends one connection's share of the requests, evenly over each interval."""
    requests = [template(request, are_many) for request in range(first, HOSTS, CONNECTIONS)]
    began, sent = time.monotonic() + first * SEND_INTERVAL / HOSTS, 0
    with socket.create_connection(("127.0.0.1", node.port)) as connection:
        while not done.wait(max(0, began + sent * SEND_INTERVAL / len(requests) - time.monotonic())):
            current = sample(sent // len(requests), int(time.time() * 1000))
            connection.sendall(requests[sent % len(requests)].replace(BLANK, current))
            if not (answer := connection.recv(4096)).startswith(b"HTTP/1.1 204"):
                raise OSError(f"write: {answer!r}")
            sent += 1
    if time.monotonic() - began - sent * SEND_INTERVAL / len(requests) > INTERVAL:
        raise OSError("the senders fell behind: lower SENDERS")


def define_rules(node: capacity.Process) -> None:
    for group in range(RULES // METRICS):
        queries = [f"sum by (site) (rate(m{metric}_total[{150 + group}s]))" for metric in range(METRICS)]
        rules = [{"record": f"r{group}:{n}", "expr": query} if n % 2 else {"alert": f"A{n}", "expr": f"{query} < 0"} for n, query in enumerate(queries)]
        node.ask("/prometheus/config/v1/rules/all", json.dumps({"name": f"g{group}", "interval": f"{INTERVAL}s", "rules": rules}).encode())


def totals(node: capacity.Process) -> tuple[float, int]:
    """CPU-seconds and evaluations."""
    counts = re.findall(r"^prometheus_rule_evaluations_total(?:{.*})? (\d+)", node.ask("/metrics").decode(), re.MULTILINE)
    return peers.cpu_seconds(node.child.pid), sum(map(int, counts))


def measure(nodes: dict[tuple[bool, bool], capacity.Process]) -> dict[tuple[bool, bool], tuple[float, int]]:
    done = threading.Event()
    with ThreadPoolExecutor(len(nodes) * CONNECTIONS) as pool:
        senders = [pool.submit(send, node, are_many, first, done) for (are_many, _), node in nodes.items() for first in range(CONNECTIONS)]
        try:
            time.sleep(WARM_UP * INTERVAL)
            before = {case: totals(node) for case, node in nodes.items()}
            time.sleep(INTERVALS * INTERVAL)
            after = {case: totals(node) for case, node in nodes.items()}
        finally:
            done.set()
    for sender in senders:
        sender.result()
    return {case: (after[case][0] - cpu, after[case][1] - count) for case, (cpu, count) in before.items()}


def main() -> None:
    nodes: dict[tuple[bool, bool], capacity.Process] = {}
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        for case in [(are_many, has_rules) for are_many in (False, True) for has_rules in (False, True)]:
            nodes[case] = capacity.Process(peers.builds()[-1], pathlib.Path(directory, str(len(nodes))), ["--enable-admin-api"])
            stack.callback(nodes[case].kill)
        for are_many in False, True:
            define_rules(nodes[are_many, True])
        costs = measure(nodes)
    rows = []
    for are_many in False, True:
        (idle, idle_count), (busy, count) = costs[are_many, False], costs[are_many, True]
        if count - idle_count < 0.95 * RULES * INTERVALS:
            sys.exit(f"only {count - idle_count} of {RULES * INTERVALS} evaluations took place")
        each = (busy - idle) / (count - idle_count) * 1000
        rows.append([f"{HOSTS if are_many else SITES:,}", f"{idle:.1f}", f"{busy:.1f}", f"{each:.2f}"])
    print_table(["senders", "without rules, CPU-s", "with rules, CPU-s", "an evaluation, ms"], rows)


if __name__ == "__main__":
    main()
