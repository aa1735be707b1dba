"""Fills s3://thanos as the sidecars of an HA pair would, and ./thanos-query with what a querier would make of it.

Replica `a` lacks half an hour, so the comparison succeeds only if the import fills that gap from replica `b`.
"""

import json
import os
import subprocess
import time
import urllib.request
from collections.abc import Iterable
from pathlib import Path

DAY = 86400
START = (int(time.time()) // DAY - 2) * DAY
MINUTES = range(1, 120)


def write_block(directory: Path, labels: str, minutes: Iterable[int]) -> Path:
    samples = directory.with_suffix(".om")
    lines = [f'up{{{labels}job="{job}"}} 1 {START + 60 * minute}\n' for minute in minutes for job in ("api", "shop")]
    samples.write_text("".join(lines) + "# EOF\n")
    command = ["promtool", "tsdb", "create-blocks-from", "openmetrics", str(samples), str(directory)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return next(directory.glob("*/meta.json")).parent


def put(path: str, body: bytes) -> None:
    url, headers = f"{os.environ['AWS_ENDPOINT_URL']}/{path}", {"Content-Type": "application/octet-stream"}
    urllib.request.urlopen(urllib.request.Request(url, body, headers, method="PUT")).close()


def upload(replica: str, minutes: Iterable[int]) -> None:
    block = write_block(Path(f"sidecar-{replica}"), "", minutes)
    meta = json.loads((block / "meta.json").read_text())
    labels = {"cluster": "eu", "replica": replica}
    meta["thanos"] = {"labels": labels, "downsample": {"resolution": 0}, "source": "sidecar"}
    (block / "meta.json").write_text(json.dumps(meta))
    for file in filter(Path.is_file, block.rglob("*")):
        put(f"thanos/{file.relative_to(block.parent)}", file.read_bytes())


put("thanos", b"")
upload("a", [minute for minute in MINUTES if not 30 <= minute < 60])
upload("b", MINUTES)
write_block(Path("thanos-query"), 'cluster="eu",', MINUTES)
