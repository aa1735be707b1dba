"""Measures the flush and the memory of many small tenants on one node with twelve shards.

The first 100 tenants warm the node up; then all tenants write and are flushed.

Environment: METROLITH (see peers.py), TENANTS (2000)
"""

import http.client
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


def measure(connection: http.client.HTTPConnection, pid: int, bucket: pathlib.Path) -> dict[str, float]:
    write(connection, 100)
    idle, files = peers.resident_bytes(pid), len(list(bucket.rglob("*.parquet")))
    write(connection, TENANTS)
    in_head = (peers.resident_bytes(pid) - idle) / TENANTS / 1000
    print(f"{in_head:.1f} KB a tenant with its series in the head")
    started, before = time.monotonic(), peers.cpu_seconds(pid)
    call(connection, "POST", "admin/cluster/flush")
    cpu = peers.cpu_seconds(pid) - before
    print(f"flushed {TENANTS} tenants in {time.monotonic() - started:.1f} s, {cpu:.1f} CPU-s")
    print(f"{(len(list(bucket.rglob('*.parquet'))) - files) / TENANTS:.1f} Parquet files a tenant, and one log entry")
    time.sleep(peers.SETTLE)
    flushed = (peers.resident_bytes(pid) - idle) / TENANTS / 1000
    print(f"{flushed:.1f} KB a tenant after the flush")
    sizes = [file.stat().st_size for file in bucket.rglob("*") if file.is_file()]
    memory = {"KB a tenant in the head": in_head, "KB a flushed tenant": flushed}
    return {"CPU-s of the flush": cpu, "files": len(sizes), "MB at rest": sum(sizes) / 1e6, **memory}


def run(build: peers.Server) -> dict[str, float]:
    """Prints the report, and returns its main figures."""
    port = peers.free_port()
    with tempfile.TemporaryDirectory(prefix="tenants-", dir=peers.ROOT / "target") as directory:
        flags = ["--enable-admin-api", "true", "--flush-check-interval", "1s"]
        flags += ["--log-level", "info,metrolith::catalog::meta::client=debug"]
        command = [*build.command(port, directory), *flags]
        child = peers.start(command, f"http://127.0.0.1:{port}", f"{directory}/log")
        try:
            connection = http.client.HTTPConnection("127.0.0.1", port)
            figures = measure(connection, child.pid, pathlib.Path(directory, "data/bucket"))
            sizes = re.findall(r"proposing a command to meta.*bytes\W+(\d+)", pathlib.Path(directory, "log").read_text())
            print(f"largest commit: {max(map(int, sizes)) / 2**20:.2f} MiB")
            return figures
        finally:
            child.kill()
            child.wait()


if __name__ == "__main__":
    run(peers.builds()[-1])
