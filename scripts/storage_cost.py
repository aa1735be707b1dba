"""Measures the stored size of real scrapes that are continued to several weeks, beside VictoriaMetrics.

The recording is played forwards and backwards in turn, so that a compressor does not find the previous day again. Counters keep
growing, and series that lived for less than nine tenths of the recording are new ones in every pass. Series with a NaN or
an infinity are left out.

Environment: METROLITH, PEERS (see peers.py; only VictoriaMetrics is used), METROLITH_SHARED (../shared), DAYS (28)
"""

import contextlib
import os
import pathlib
import subprocess
import tempfile
import time
import urllib.request

import duckdb
import history_cost

import peers

DATA = pathlib.Path(os.environ.get("METROLITH_SHARED", peers.ROOT.parent / "shared"), "data")
DAYS = int(os.environ.get("DAYS", "28"))
INTERVAL_MS = 15_000

# `digits` is the number of decimal places of a series, which adding an offset must not change.
RECORDING = f"""
create table recording as
with samples as (
  select series_id, list(timestamp_ms - (select min(timestamp_ms) from '{DATA}/real_samples.parquet') order by timestamp_ms) ts,
         list(value order by timestamp_ms) vs
  from '{DATA}/real_samples.parquet' group by series_id)
select labels, ts, vs, list_min([d for d in range(10) if vs = [round(v, d::int) for v in vs]])::int digits,
       regexp_matches(labels['__name__'], '_(total|count|sum|bucket)$') and vs = list_sort(vs) is_counter
from samples join '{DATA}/real_series.parquet' using (series_id)
where list_bool_and([isfinite(v) for v in vs])
"""


def write_pass(database: duckdb.DuckDBPyConnection, number: int, start: int, length: int, file: str) -> None:
    """Writes one pass as VictoriaMetrics' JSON lines."""
    offset = f"{number} * (vs[-1] - vs[1])"
    if number % 2 == 0:
        timestamps, values, counter = f"[{start} + t for t in ts]", "vs", f"v + {offset}"
    else:
        timestamps = f"[{start + length - INTERVAL_MS} - t for t in list_reverse(ts)]"
        values, counter = "list_reverse(vs)", f"vs[1] + vs[-1] - v + {offset}"
    database.execute(f"""
        copy (select if(ts[-1] - ts[1] < {length} * 0.9, map_concat(labels, map {{'pass': '{number}'}}), labels) metric,
                     if(is_counter, [coalesce(round({counter}, digits), {counter}) for v in {values}], {values}) "values",
                     {timestamps} timestamps
              from recording) to '{file}' (format json)""")


def main() -> None:
    metrolith = peers.builds()[-1]
    others = [server for server in peers.others() if server.kind == "victoria-metrics"]
    database = duckdb.connect()
    database.execute(RECORDING)
    [(span, samples_per_pass)] = database.execute("select max(ts[-1]), sum(len(ts)) from recording").fetchall()
    length = (round(span / INTERVAL_MS) + 1) * INTERVAL_MS
    passes = DAYS * 86_400_000 // length
    with tempfile.TemporaryDirectory(prefix="storage-", dir=peers.ROOT / "target") as root:
        file, urls = f"{root}/pass.jsonl", {}
        with contextlib.ExitStack() as servers:
            for server in [metrolith, *others]:
                os.mkdir(f"{root}/{server.name}")
                urls[server.name], _ = servers.enter_context(history_cost.running(server, f"{root}/{server.name}"))
            for number in range(passes):
                write_pass(database, number, (history_cost.END - (DAYS + 1) * 86400) * 1000 + number * length, length, file)
                load = [metrolith.program, "import", "--url", urls[metrolith.name], file]
                subprocess.run(load, stdout=subprocess.DEVNULL, check=True)
                for server in others:
                    with open(file, "rb") as body:
                        urllib.request.urlopen(f"{urls[server.name]}/api/v1/import", body).close()
            history_cost.post(f"{urls[metrolith.name]}/api/v1/admin/compact")
            history_cost.post(f"{urls[metrolith.name]}/api/v1/admin/flush")
            for server in others:
                history_cost.post(f"{urls[server.name]}/internal/force_flush")
                history_cost.post(f"{urls[server.name]}/internal/force_merge")
                time.sleep(8 * peers.SETTLE)
        print(f"{passes * samples_per_pass} samples", flush=True)
        subprocess.run([metrolith.program, "table", "stats", "--bucket", f"{root}/{metrolith.name}/data/bucket"], check=True)
        for server in others:
            print(f"{server.name} {server.version()}: {history_cost.megabytes(f'{root}/{server.name}/data')}")


if __name__ == "__main__":
    main()
