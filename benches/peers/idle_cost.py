"""Measures the CPU time of a mostly idle cluster, and the latency of the first write to a quiesced shard.

Starts NODES nodes with SHARDS shards, waits until the groups quiesce, and measures:
  1. CPU time per node while idle.
  2. CPU time per node while ACTIVE series, each in its own shard, are written every five seconds.
  3. The latency of the first write to a quiesced shard: WRITES times with all nodes up, and WRITES times right after
     killing the last node, which leaves a third of the shards without a leader.

Environment: NODES (3), SHARDS (1000), ACTIVE (10), IDLE seconds per measurement (60), SETTLE seconds until groups
quiesce (150), WRITES (20), METROLITH (path of a release build).
"""

import json
import os
import subprocess
import tempfile
import time

# Start with fewer shards, so that the cluster is fully replicated sooner.
SHARDS = int(os.environ.pop("SHARDS", "1000"))
SETTLE = float(os.environ.pop("SETTLE", "150"))
# Each series is to wake a shard of its own.
os.environ["METROLITH_SMALL_TENANT_SERIES"] = "0"

import cluster_cost
import peers

IDLE = float(os.environ.get("IDLE", "60"))
ACTIVE = os.environ.get("ACTIVE", "10")
WRITES = int(os.environ.get("WRITES", "20"))


def load(url: str, *options: object) -> list[str]:
    return [peers.METROLITH, "load", "--url", url, "--concurrency", "1", "--json", *map(str, options)]


def cpu_share(cluster: cluster_cost.Cluster) -> str:
    """CPU usage of each node over IDLE seconds, as a percentage of one core."""
    before = [peers.cpu_seconds(child.pid) for child in cluster.children]
    time.sleep(IDLE)
    after = [peers.cpu_seconds(child.pid) for child in cluster.children]
    return ", ".join(f"{100 * (b - a) / IDLE:.1f} %" for a, b in zip(before, after))


def first_writes(url: str, seed: int) -> str:
    """Seconds until one sample of a new series is acknowledged, as the maximum and median of WRITES writes."""
    took = []
    for n in range(WRITES):
        report = subprocess.run(
            load(url, "--series", 1, "--scrapes", 1, "--max-speed", "--seed", seed + n), stdout=subprocess.PIPE, check=True
        ).stdout
        took.append(json.loads(report)["latency_ms"]["max"] / 1000)
    took.sort()
    return f"longest {took[-1]:.3f} s, median {took[len(took) // 2]:.3f} s"


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="idle-", dir=peers.ROOT / "target") as directory:
        began = time.time()
        cluster = cluster_cost.Cluster(directory, cluster_cost.NODES)
        try:
            cluster.reshard(SHARDS)
            time.sleep(SETTLE)
            print(f"{cluster_cost.NODES} nodes, {SHARDS} shards, at rest after {time.time() - began:.0f} s")
            print("idle:", cpu_share(cluster), flush=True)
            options = ["--series", ACTIVE, "--interval", "5s", "--duration", f"{int(IDLE) + 20}s"]
            writer = subprocess.Popen(load(cluster.urls[0], *options), stdout=subprocess.DEVNULL)
            time.sleep(10)
            print(f"{ACTIVE} series written:", cpu_share(cluster), flush=True)
            writer.wait()
            print("first write to a silent shard:", first_writes(cluster.urls[0], 1000), flush=True)
            cluster.children[-1].kill()
            print("the same after a node died:", first_writes(cluster.urls[0], 2000), flush=True)
        finally:
            cluster.stop()


if __name__ == "__main__":
    main()
