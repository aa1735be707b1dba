"""Measures the takeover of a bucket with many blocks, and the memory of their catalog.

The table's log lists copies of one imported block under other names. Their files do not exist, and no query reads them.
Their entries lack the optional checksum, so the node does not hash them.

Environment: METROLITH (see peers.py), BLOCKS (100000)
"""

import contextlib
import os
import pathlib
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator

import history_cost
import peers

BLOCKS = int(os.environ.get("BLOCKS", "100000"))
BLOCKS_PER_COMMIT = 100


@contextlib.contextmanager
def node(directory: str, bucket: pathlib.Path, *flags: str) -> Iterator[tuple[str, int]]:
    port = peers.free_port()
    command = [*peers.builds()[-1].command(port, directory), *history_cost.NODE_FLAGS, "--bucket", str(bucket), *flags]
    child = peers.start(command, f"http://127.0.0.1:{port}", f"{directory}.log")
    try:
        yield f"http://127.0.0.1:{port}", child.pid
    finally:
        child.terminate()
        child.wait()


def append_copies(log: pathlib.Path) -> None:
    """Adds commits with copies of the block that the last commit added."""
    entries = sorted(log.glob("0*.json"))
    lines = re.sub(r',"metrolith.checksum":"[^"]*"', "", entries[-1].read_text()).splitlines()
    adds, others = ([line for line in lines if line.startswith('{"add"') == is_add] for is_add in (True, False))
    name = adds[0].split(".parquet")[0].rpartition("/")[2]
    for commit in range(BLOCKS // BLOCKS_PER_COMMIT):
        names = (f"{name[:-8]}{commit * BLOCKS_PER_COMMIT + n:08x}" for n in range(BLOCKS_PER_COMMIT))
        copies = [add.replace(name, copy) for copy in names for add in adds]
        (log / f"{len(entries) + commit:020}.json").write_text("\n".join(others + copies) + "\n")


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="catalog-", dir=peers.ROOT / "target") as root:
        bucket = pathlib.Path(root, "bucket")
        bucket.mkdir()
        with node(f"{root}/lost", bucket) as (url, pid):
            idle = peers.resident_bytes(pid)
            generate = [peers.METROLITH, "import", "--url", url, "--generate", "30", "--days", "1"]
            subprocess.run(generate, stdout=subprocess.DEVNULL, check=True)
            history_cost.post(f"{url}/api/v1/admin/flush")
        append_copies(bucket / "tables/anonymous/_delta_log")
        cluster = (bucket / "_metrolith/cluster").read_text().strip()
        with node(f"{root}/successor", bucket, "--take-over-bucket", cluster) as (url, pid):
            print(f"took over {BLOCKS} blocks in {peers.cpu_seconds(pid):.1f} CPU-s")
            history_cost.post(f"{url}/api/v1/query", query="up", time=1000)
            time.sleep(peers.SETTLE)
            print(f"their catalog takes {(peers.resident_bytes(pid) - idle) / 2**20:.0f} MiB")


if __name__ == "__main__":
    main()
