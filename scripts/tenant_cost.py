"""Measures the flush and the memory of many small tenants on one node with twelve shards.

The first 100 tenants make the node move small tenants to their home shards; then all tenants write and are flushed.

Environment: METROLITH (see peers.py), TENANTS (2000)
"""

import http.client
import json
import os
import pathlib
import re
import tempfile
import time

import peers

TENANTS = int(os.environ.get("TENANTS", "2000"))
SERIES_PER_TENANT = 20


def call(connection: http.client.HTTPConnection, method: str, path: str, tenant: str = "t0", body: str = "") -> bytes:
    connection.request(method, f"/api/v1/{path}", body, {"X-Scope-OrgID": tenant})
    response = connection.getresponse()
    text = response.read()
    if response.status >= 300:
        raise RuntimeError(f"{path}: {response.status} {text!r}")
    return text


def write(connection: http.client.HTTPConnection, tenants: int) -> None:
    body = "".join(f'small_total{{n="{n}"}} {n}\n' for n in range(SERIES_PER_TENANT))
    for tenant in range(tenants):
        call(connection, "POST", "import/prometheus", f"t{tenant}", body)


def measure(connection: http.client.HTTPConnection, pid: int, bucket: pathlib.Path) -> None:
    write(connection, 100)
    while [epoch["epoch"] for epoch in json.loads(call(connection, "GET", "cluster"))["data"]["epochs"]] != [2]:
        time.sleep(0.5)
    idle, files = peers.resident_bytes(pid), len(list(bucket.rglob("*.parquet")))
    write(connection, TENANTS)
    print(f"{(peers.resident_bytes(pid) - idle) / TENANTS / 1000:.1f} KB a tenant with its series in the head")
    started, before = time.monotonic(), peers.cpu_seconds(pid)
    call(connection, "POST", "admin/cluster/flush")
    print(f"flushed {TENANTS} tenants in {time.monotonic() - started:.1f} s, {peers.cpu_seconds(pid) - before:.1f} CPU-s")
    print(f"{(len(list(bucket.rglob('*.parquet'))) - files) / TENANTS:.1f} Parquet files a tenant, and one log entry")
    time.sleep(peers.SETTLE)
    print(f"{(peers.resident_bytes(pid) - idle) / TENANTS / 1000:.1f} KB a tenant after the flush")


def main() -> None:
    port = peers.free_port()
    with tempfile.TemporaryDirectory(prefix="tenants-", dir=peers.ROOT / "target") as directory:
        flags = ["--enable-admin-api", "true", "--flush-check-interval", "1s"]
        flags += ["--log-level", "info,metrolith::meta::client=debug"]
        command = [*peers.builds()[-1].command(port, directory), *flags]
        child = peers.start(command, f"http://127.0.0.1:{port}", f"{directory}/log")
        try:
            measure(http.client.HTTPConnection("127.0.0.1", port), child.pid, pathlib.Path(directory, "data/bucket"))
            sizes = re.findall(r"proposing a command to meta.*bytes\W+(\d+)", pathlib.Path(directory, "log").read_text())
            print(f"largest commit: {max(map(int, sizes)) / 2**20:.2f} MiB")
        finally:
            child.kill()
            child.wait()


if __name__ == "__main__":
    main()
