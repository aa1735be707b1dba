"""Measures what relabelling and sending add to the CPU time of steady writes, beside vmagent.

The servers take turns at the same scrapes (dashboard_data.py). Each sender has a VictoriaMetrics of its own as the
receiver, which must get every sample. Further builds in METROLITH_BINS run with default settings.

Environment: SCALE (1; multiplies the series), INTERVALS (240, in which no pod is replaced).
"""

import contextlib
import functools
import json
import os
import pathlib
import random
import re
import tempfile
import time
from collections.abc import Iterator

import churn_servers
import dashboard_data as data
import history_cost
import peers
from dashboard_peers import (
    FLAGS,
    Running,
    ask,
    peer,
    print_table,
    running,
    scrapes,
    unpacked,
)

WARMING, INTERVALS = 8, int(os.environ.get("INTERVALS", "240"))
# They drop nothing of this data, because a dropped sample would save time.
NINE_RULES = [
    *({"action": "drop", "source_labels": ["__name__"], "regex": f"debug_{n}_.*"} for n in range(6)),
    {"action": "keep", "source_labels": ["cluster"], "regex": "prod-.+"},
    {"action": "labeldrop", "regex": "tmp_.*"},
    {"source_labels": ["image"], "regex": ".*:(.+)", "target_label": "version"},
]
LAST_RULES = {
    "ten rules that change the containers' series": {"action": "labeldrop", "regex": "image"},
    "ten rules that change every series": {"source_labels": ["cluster"], "regex": "prod-(.+)", "target_label": "region"},
}


@contextlib.contextmanager
def configured(server: peers.Server, config: object) -> Iterator[Running]:
    with tempfile.TemporaryDirectory(dir=peers.ROOT / "target") as directory:
        file = pathlib.Path(directory, "config.yml")
        file.write_text(json.dumps(config))
        with history_cost.running(server, directory, [*FLAGS["metrolith"], "--config", str(file)]) as (url, pid):
            yield Running(url, pid, server, file.parent)


@contextlib.contextmanager
def vmagent(receiver: str) -> Iterator[Running]:
    program = str(pathlib.Path(peer("victoria-metrics").program).with_name("vmagent"))
    with tempfile.TemporaryDirectory(dir=peers.ROOT / "target") as directory:
        address = f"127.0.0.1:{peers.free_port()}"
        flags = [f"-remoteWrite.{flag}" for flag in (f"url={receiver}", f"tmpDataPath={directory}/queue", "forcePromProto")]
        with peers.start([program, f"-httpListenAddr={address}", *flags], f"http://{address}", f"{directory}/log") as child:
            try:
                yield Running(f"http://{address}", child.pid, peers.Server("vmagent", "vmagent", program), pathlib.Path(directory))
            finally:
                child.kill()


def has_received(receiver: Running, samples: int) -> bool:
    with receiver.connect() as connection:
        found = re.search(rb'vm_rows_inserted_total\{type="promremotewrite"\} (\d+)', unpacked(ask(connection, "/metrics")))
    return found is not None and int(found[1]) == samples


def main() -> None:
    targets, total, build = data.fleet(), WARMING + INTERVALS, peers.builds()[-1]
    origin = int(time.time()) - total * data.INTERVAL
    with contextlib.ExitStack() as stack:
        receivers = [stack.enter_context(running(peer("victoria-metrics"))) for _ in range(2)]
        ours, theirs = (f"{receiver.url}/api/v1/write" for receiver in receivers)
        setups = {server.name: configured(server, {}) for server in peers.builds()}
        for name, rule in LAST_RULES.items():
            setups[name] = configured(build, {"limits": {"metric_relabel_configs": [*NINE_RULES, rule]}})
        setups["storing and sending"] = configured(build, {"remote_write": [{"url": ours, "mirror": True}]})
        setups["vmagent, which only sends"] = vmagent(theirs)
        nodes = {name: stack.enter_context(setup) for name, setup in setups.items()}

        def write(first: int, end: int) -> tuple[int, dict[str, float]]:
            """Returns the samples and each server's CPU time so far."""
            for number in range(first, end):
                bodies, order = scrapes(targets, origin, number * data.INTERVAL, 1)[0], list(nodes.values())
                # Whoever follows a sender shares the cores with its receiver.
                random.shuffle(order)
                for node in order:
                    node.write(bodies)
            samples = sum(len(one.series) * sum(t < 1000 * data.INTERVAL * end for t in one.times) for one in targets)
            for receiver in receivers:
                churn_servers.wait_until("all is sent", functools.partial(has_received, receiver, samples))
            return samples, {name: node.cpu() for name, node in nodes.items()}

        (warm, before), (samples, after) = write(0, WARMING), write(WARMING, total)
    costs = {name: 1e6 * (after[name] - before[name]) / (samples - warm) for name in nodes}
    rows = [[name, f"{cost:.3f}", f"{cost / costs[build.name]:.2f}"] for name, cost in costs.items()]
    print_table([f"{samples - warm:,} samples", "CPU-seconds per million", "ratio"], rows)


if __name__ == "__main__":
    main()
