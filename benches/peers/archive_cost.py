"""Measures the archive beside the write path, on one node with twelve shards and an S3 bucket on loopback.

The writes of a minute alternate with a round of the archive, so that the CPU time of each can be told apart. The rounds
are forced through the admin API, which adds a few reads to each.

Environment: METROLITH (see peers.py), MINUTES (10)
"""

import os
import pathlib
import statistics
import subprocess
import tempfile
import time
import urllib.request

import peers
import slow_bucket

MINUTES = int(os.environ.get("MINUTES", "10"))
# Tenants, and the series of each.
WORKLOADS = [(1, 100_000), (1, 1_000_000), (100, 1_000)]


def measure(url: str, pid: int, bucket: slow_bucket.Bucket, tenants: int, series: int) -> None:
    writing, archiving, requests, start = 0.0, 0.0, [], int(time.time()) - 60 * MINUTES
    for minute in range(MINUTES):
        before = peers.cpu_seconds(pid)
        load = [peers.METROLITH, "load", "--url", url, "--series", str(series), "--scrapes", "4", "--max-speed"]
        for tenant in range(tenants):
            flags = ["--tenant", f"t{tenant}", "--start-time", str((start + 60 * minute) * 1000)]
            subprocess.run([*load, *flags], check=True, capture_output=True)
        written = peers.cpu_seconds(pid)
        bucket.methods.clear()
        urllib.request.urlopen(f"{url}/api/v1/admin/archive/settings").close()
        writing += written - before
        archiving += peers.cpu_seconds(pid) - written
        requests.append(len(bucket.methods))
    stored = sum(file.stat().st_size for file in (bucket.root / "_metrolith/archive").rglob("*") if file.is_file())
    print(f"{tenants} x {series} series: writes {writing:.1f} CPU-s, archive {archiving:.2f} ({archiving / writing:.1%})")
    print(f"  {stored / 1e6:.0f} MB; requests of a round: median {statistics.median(requests)}, most {max(requests)}")


def run(tenants: int, series: int) -> None:
    port = peers.free_port()
    with (
        tempfile.TemporaryDirectory(prefix="archive-", dir=peers.ROOT / "target") as directory,
        slow_bucket.serving(pathlib.Path(directory, "bucket")) as bucket,
    ):
        flags = ["--enable-admin-api", "true", "--bucket", f"s3://{slow_bucket.NAME}", "--archive-interval", "1h"]
        command, url = [*peers.builds()[-1].command(port, directory), *flags], f"http://127.0.0.1:{port}"
        child = peers.start(command, url, f"{directory}/log", bucket.variables())
        try:
            measure(url, child.pid, bucket, tenants, series)
        finally:
            child.kill()
            child.wait()


if __name__ == "__main__":
    for workload in WORKLOADS:
        run(*workload)
