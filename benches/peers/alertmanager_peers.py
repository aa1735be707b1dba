"""Compares the CPU time and memory of Metrolith's Alertmanager with upstream's, and checks that they notify alike.

The servers run side by side with the same file. They get the silences, then three rounds of alerts: all fire, all are
resent, and all are resent while a tenth resolves. Each request is a group of 100 alerts. Half of the silences mute an
alert, and each inhibition rule mutes half a group. CPU time and memory are those of the whole process, from its start.
Upstream matches each new alert with every silence, which can take it an hour. If it has not finished
after LIMIT seconds, it is stopped, and its costs are lower bounds. Metrolith must have sent exactly the due alerts.

Then each Metrolith build gets the same rounds at four times the pace, while it takes writes and evaluates rules. A node
without alerts does the same beside it, so that a busy machine delays both.

Environment: ALERTS (100000), SILENCES (10000), INHIBITIONS (100), ROUND seconds, which is also group_interval (45),
LIMIT (four rounds and 20 s), SERIES written per second (10000), PARTS ("cost delay"). METROLITH_BINS, PEERS and ONLY
select the servers, as in peers.py.
"""

import contextlib
import dataclasses
import http.client
import http.server
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

import peers
from churn_servers import Node, wait_until

ALERTS = int(os.environ.get("ALERTS", "100000"))
SILENCES = int(os.environ.get("SILENCES", "10000"))
INHIBITIONS = int(os.environ.get("INHIBITIONS", "100"))
ROUND = float(os.environ.get("ROUND", "45"))
LIMIT = float(os.environ.get("LIMIT", 4 * ROUND + 20))
SERIES = int(os.environ.get("SERIES", "10000"))
PARTS = os.environ.get("PARTS", "cost delay").split()

GROUP_SIZE = 100
TEAMS = 20
ROUNDS = 3
RULE_GROUPS = 10
SILENCE_SENDERS = 8


def timestamp(seconds: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def labels(number: int) -> dict[str, str]:
    group = number // GROUP_SIZE
    return {
        "alertname": f"KubePodProblem{group % 50}",
        "cluster": "production-eu",
        "container": f"container-{number % 3}",
        "instance": f"worker-{number % 500}:10250",
        "job": "kubelet",
        "namespace": f"namespace-{group}",
        "pod": f"service-{group}-7d9f8b6c5-{number}",
        "severity": "warning" if number % 2 else "critical",
        "team": f"team-{group % TEAMS}",
    }


def alert(number: int, starts_at: str, ends_at: str) -> dict[str, Any]:
    own = labels(number)
    annotations = {
        "summary": "Pod has been in a non-ready state for more than 15 minutes.",
        "description": f"Pod {own['namespace']}/{own['pod']} has been in a non-ready state for longer than 15 minutes.",
        "runbook_url": f"https://runbooks.invalid/kubernetes/{own['alertname']}",
    }
    url = f"http://prometheus.invalid/graph?g0.expr={own['alertname']}+%3E+0&g0.tab=1"
    return {"labels": own, "annotations": annotations, "startsAt": starts_at, "endsAt": ends_at, "generatorURL": url}


def silenced_alert(number: int) -> int:
    """The alert that a silence matches. Every second one does not exist."""
    return number * ALERTS // SILENCES + number % 2 * ALERTS


def silence(number: int) -> dict[str, Any]:
    target = labels(silenced_alert(number))
    matchers = [{"name": name, "value": target[name], "isRegex": False} for name in ("alertname", "namespace", "pod")]
    if number % 5 == 0:
        matchers[-1] = {"name": "pod", "value": f"service-.+-{silenced_alert(number)}", "isRegex": True}
    times = {"startsAt": timestamp(time.time()), "endsAt": timestamp(time.time() + 86400)}
    return {"matchers": matchers, "createdBy": "someone", "comment": f"planned work, ticket {number}", **times}


def resolves(number: int) -> bool:
    return number // GROUP_SIZE % 10 == 0


def expected(status: str) -> set[int]:
    """The alerts that must be notified with this status."""
    muted = {*map(silenced_alert, range(SILENCES)), *range(1, INHIBITIONS * GROUP_SIZE, 2)}
    return {number for number in range(ALERTS) if status == "firing" or resolves(number)} - muted


def configuration(webhook: str, pace: float) -> dict[str, Any]:
    teams = [f"team-{number}" for number in range(TEAMS)]
    route = {
        "receiver": "nobody",
        "group_by": ["alertname", "namespace"],
        "group_wait": f"{pace * 100:.0f}ms",
        "group_interval": f"{pace * 1000:.0f}ms",
        "routes": [{"matchers": [f"team={team}"], "receiver": team} for team in teams],
    }
    receivers = [{"name": team, "webhook_configs": [{"url": webhook}]} for team in teams]
    target = {"target_matchers": ['severity=~"warning|info"'], "equal": ["namespace"]}
    rules = [{"source_matchers": [f"alertname=Outage{number}"], **target} for number in range(INHIBITIONS)]
    return {"route": route, "receivers": [{"name": "nobody"}, *receivers], "inhibit_rules": rules}


class Webhook(http.server.ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.groups: list[tuple[str, str]] = []
        self.alerts: dict[str, set[int]] = {"firing": set(), "resolved": set()}
        # A hash of each notified alert, with its receiver and group.
        self.contents: set[int] = set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def record(self, message: dict[str, Any]) -> None:
        group = (message["receiver"], message["groupKey"])
        self.groups.append(group)
        for one in message["alerts"]:
            pairs = frozenset([*one["labels"].items(), *one["annotations"].items()])
            self.contents.add(hash((group, one["status"], one["fingerprint"], pairs)))
            self.alerts[one["status"]].add(int(one["labels"]["pod"].rpartition("-")[2]))


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Webhook

    def handle(self) -> None:
        # A server that is killed resets its idle connections.
        with contextlib.suppress(ConnectionResetError):
            super().handle()

    def do_POST(self) -> None:
        self.server.record(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response_only(204)
        self.end_headers()


@dataclasses.dataclass(frozen=True)
class Subject:
    """A running server with its webhook. A round takes `pace` seconds."""

    server: peers.Server
    node: Node
    webhook: Webhook
    pace: float

    def post(self, path: str, bodies: Iterator[Any]) -> None:
        prefix = "/alertmanager" if self.server.kind == "metrolith" else ""
        address = self.node.url.removeprefix("http://")
        with contextlib.closing(http.client.HTTPConnection(address, timeout=LIMIT)) as connection:
            for body in bodies:
                headers = {"Content-Type": "application/json"}
                connection.request("POST", f"{prefix}/api/v2/{path}", json.dumps(body).encode(), headers)
                response = connection.getresponse()
                text = response.read()
                if response.status != 200:
                    raise RuntimeError(f"{self.server.name}: {path}: {response.status} {text[:400]!r}")

    def prepare(self) -> None:
        """Posts the sources of the inhibitions, and the silences."""
        sources = [{"alertname": f"Outage{n}", "namespace": f"namespace-{n}"} for n in range(INHIBITIONS)]
        self.post("alerts", ([{"labels": source, "endsAt": timestamp(time.time() + 86400)}] for source in sources))
        with ThreadPoolExecutor(SILENCE_SENDERS) as pool:
            shares = [range(first, SILENCES, SILENCE_SENDERS) for first in range(SILENCE_SENDERS)]
            list(pool.map(lambda share: self.post("silences", map(silence, share)), shares))

    def requests(self, starts: dict[int, str], deadline: float, is_last: bool) -> Iterator[list[dict[str, Any]]]:
        begin = time.monotonic()
        for first in range(0, ALERTS, GROUP_SIZE):
            time.sleep(max(0.0, begin + self.pace * first / ALERTS - time.monotonic()))
            if time.monotonic() > deadline:
                raise TimeoutError(f"{self.server.name} takes alerts too slowly")
            starts_at = starts.setdefault(first, timestamp(time.time()))
            ends_at = timestamp(time.time() + (0 if is_last and resolves(first) else 3600))
            yield [alert(number, starts_at, ends_at) for number in range(first, min(first + GROUP_SIZE, ALERTS))]

    def expect(self, status: str, deadline: float) -> None:
        due, found = expected(status), self.webhook.alerts[status]
        while not due <= found and time.monotonic() < deadline:
            time.sleep(0.5)
        if found - due:
            raise RuntimeError(f"{self.server.name} sent {len(found - due)} {status} alerts that were not due")
        if due - found:
            raise TimeoutError(f"{self.server.name} did not send {len(due - found)} {status} alerts")

    def play(self) -> float | None:
        """Sends the rounds. Returns the seconds until their last notification, or None if upstream ran out of time."""
        starts: dict[int, str] = {}
        begin = time.monotonic()
        deadline = begin + LIMIT
        try:
            for _ in range(ROUNDS - 1):
                self.post("alerts", self.requests(starts, deadline, is_last=False))
            self.expect("firing", deadline)
            self.post("alerts", self.requests(starts, deadline, is_last=True))
            self.expect("resolved", deadline)
            self.expect("firing", deadline)
        except TimeoutError:
            if self.server.kind == "metrolith":
                raise
            return None
        return time.monotonic() - begin


@contextlib.contextmanager
def running(server: peers.Server, pace: float, groups: list[dict[str, Any]]) -> Iterator[Subject]:
    with tempfile.TemporaryDirectory(prefix="peers-", dir=peers.ROOT / "target") as directory:
        port, webhook = peers.free_port(), Webhook()
        files = {
            "alertmanager.yml": configuration(f"http://127.0.0.1:{webhook.server_port}", pace),
            "metrolith.yml": {"alertmanager": {"config_file": "alertmanager.yml"}, "rule_files": ["rules.yml"]},
            "rules.yml": {"groups": groups},
        }
        for name, content in files.items():
            pathlib.Path(directory, name).write_text(json.dumps(content))
        flags = [f"--config={directory}/metrolith.yml"] if server.kind == "metrolith" else []
        url = f"http://127.0.0.1:{port}"
        child = peers.start([*server.command(port, directory), *flags], url, f"{directory}/log")
        try:
            node = Node(url, child.pid)
            if server.kind == "metrolith":
                wait_until("the configuration is loaded", lambda: node.get("alertmanager/routes")["route"])
            yield Subject(server, node, webhook, pace)
        except Exception:
            print(*pathlib.Path(directory, "log").read_text().splitlines()[-5:], sep="\n", file=sys.stderr)
            raise
        finally:
            child.kill()
            child.wait()


def compare_cost(servers: list[peers.Server]) -> None:
    with ThreadPoolExecutor(len(servers)) as pool, contextlib.ExitStack() as stack:
        subjects = [stack.enter_context(running(server, ROUND, [])) for server in servers]
        pids = [subject.node.pid for subject in subjects]
        list(pool.map(Subject.prepare, subjects))
        preparing = [peers.cpu_seconds(pid) for pid in pids]
        plays, resident = [pool.submit(subject.play) for subject in subjects], []
        while wait(plays, timeout=1).not_done:
            resident.append([peers.resident_bytes(pid) / 2**20 for pid in pids])
        durations = [play.result() for play in plays]
        rows = [
            ("seconds until the last notification", [f"{took:.0f}" if took else "unfinished" for took in durations]),
            ("notifications", [str(len(subject.webhook.groups)) for subject in subjects]),
            ("alerts in them", [str(len(subject.webhook.contents)) for subject in subjects]),
            ("CPU-s for start and silences", [f"{used:.1f}" for used in preparing]),
            *peers.with_ratio("CPU-s in all", [peers.cpu_seconds(pid) for pid in pids], 1),
            *peers.with_ratio("mean MiB", [statistics.mean(sizes) for sizes in zip(*resident, strict=True)], 0),
            *peers.with_ratio("peak MiB", [float(peers.peak_mebibytes(pid)) for pid in pids], 0),
        ]
    peers.show("Alertmanager", servers, rows)
    everything = set().union(*(subject.webhook.contents for subject in subjects))
    for subject, took in zip(subjects, durations, strict=True):
        if took and (lacking := len(everything - subject.webhook.contents)):
            sys.exit(f"{subject.server.name} did not send {lacking} alerts as another server did")


def write(node: Node, seconds: float) -> dict[str, float]:
    """Writes in real time, and returns the latencies in milliseconds."""
    command = [peers.METROLITH, "load", "--url", node.url, "--series", str(SERIES), "--batch", "500", "--json"]
    report = subprocess.check_output([*command, "--interval", "1s", "--duration", f"{seconds:.0f}s"])
    return dict(json.loads(report)["latency_ms"])


def compare_delay(build: peers.Server) -> None:
    pace = ROUND / 4
    rules = [{"record": f"load:{n}", "expr": "sum(node_load1) or vector(0)"} for n in range(RULE_GROUPS)]
    groups = [{"name": rule["record"], "interval": "1s", "rules": [rule]} for rule in rules]
    with ThreadPoolExecutor(2) as pool, running(build, pace, groups) as busy, running(build, pace, groups) as idle:
        busy.prepare()
        writes = [pool.submit(write, subject.node, ROUNDS * pace) for subject in (busy, idle)]
        busy.play()
        rows = [(f"write {name} ms", [f"{one.result()[name]:.1f}" for one in writes]) for name in ("p50", "p99", "max")]
        listed = [subject.node.get("alerting/groups")["groups"] for subject in (busy, idle)]
        rows.append(("rule groups", [str(len(found)) for found in listed]))
        rows.append(("missed slots of 1 s", [str(sum(group["missed"] for group in found)) for found in listed]))
    print()
    peers.show(build.name, [dataclasses.replace(build, name=name) for name in ("with alerts", "without")], rows)


def main() -> None:
    os.environ.setdefault("PEERS", "prometheus-alertmanager")
    servers = peers.chosen()
    print(f"{ALERTS} alerts every {ROUND:.0f} s, {SILENCES} silences, {INHIBITIONS} inhibition rules\n")
    if "cost" in PARTS:
        compare_cost(servers)
    for server in servers:
        if "delay" in PARTS and server.kind == "metrolith":
            compare_delay(server)


if __name__ == "__main__":
    main()
