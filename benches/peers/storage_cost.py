"""Measures the stored size of real scrapes that are continued to several weeks, beside VictoriaMetrics.

The recording is played forwards and backwards in turn, so that a compressor does not find the previous day again. Counters keep
growing, and series that lived for less than nine tenths of the recording are new ones in every pass. VictoriaMetrics gets only
the finite samples (99 %), because it does not store NaN.

Environment: METROLITH, PEERS (see peers.py; only VictoriaMetrics is used), METROLITH_SHARED (../shared), DAYS (28)
"""

import contextlib
import importlib
import os
import pathlib
import subprocess
import tempfile
import time
import urllib.request

import duckdb
import history_cost
import peers

# pyarrow has no type information.
pa, pq = importlib.import_module("pyarrow"), importlib.import_module("pyarrow.parquet")

DATA = pathlib.Path(os.environ.get("METROLITH_SHARED", peers.ROOT.parent / "shared"), "data")
DAYS = int(os.environ.get("DAYS", "28"))
INTERVAL_MS = 15_000

STALE_MARKER = 0x7FF0000000000002

# `digits` is the number of decimal places of a series, which adding an offset must not change.
RECORDING = f"""
create table recording as
with timed as (select *, timestamp_ms - (select min(timestamp_ms) from samples) t from samples),
series as (
  select series_id, min(t) first_t, max(t) last_t,
         list(t order by t) filter (isfinite(value)) ts, list(value order by t) filter (isfinite(value)) vs,
         list(t order by t) filter (bits = {STALE_MARKER}) stale_ts,
         list(t order by t) filter (isnan(value) and bits != {STALE_MARKER}) nan_ts
  from timed group by series_id)
select *, list_min([d for d in range(10) if vs = [round(v, d::int) for v in vs]])::int digits,
       regexp_matches(labels['__name__'], '_(total|count|sum|bucket)$') and vs = list_sort(vs) is_counter
from series join '{DATA}/real_series.parquet' using (series_id)
"""
OPENMETRICS_SERIES = r"""metric['__name__'] || '{' || array_to_string([
  e.key || '="' || replace(replace(replace(e.value, '\', '\\'), '"', '\"'), chr(10), '\n') || '"'
  for e in map_entries(metric) if e.key != '__name__'], ',') || '}'"""


def load_recording() -> tuple[duckdb.DuckDBPyConnection, int]:
    """Returns a database with the table `recording`, and the number of its samples."""
    samples = pq.read_table(DATA / "real_samples.parquet")
    # SQL cannot tell a stale marker from another NaN.
    samples = samples.append_column("bits", samples["value"].combine_chunks().view(pa.uint64()))
    database = duckdb.connect()
    database.register("samples", samples)
    database.execute(RECORDING)
    return database, samples.num_rows


def write_pass(database: duckdb.DuckDBPyConnection, number: int, start: int, length: int, directory: str) -> list[str]:
    """Writes one pass and returns its files: finite samples and stale markers as JSON lines, other NaNs as OpenMetrics."""
    finite, stale, nans = (f"{directory}/{name}" for name in ("finite.jsonl", "stale.jsonl", "nans.om"))
    offset = f"{number} * (vs[-1] - vs[1])"
    if number % 2 == 0:
        timestamps, values, counter = f"[{start} + t for t in {{}}]", "vs", f"v + {offset}"
    else:
        timestamps = f"[{start + length - INTERVAL_MS} - t for t in list_reverse({{}})]"
        values, counter = "list_reverse(vs)", f"vs[1] + vs[-1] - v + {offset}"
    metric = f"if(last_t - first_t < {length} * 0.9, map_concat(labels, map {{'pass': '{number}'}}), labels) metric"
    database.execute(f"""
        copy (select {metric}, {timestamps.format("ts")} timestamps,
                     if(is_counter, [coalesce(round({counter}, digits), {counter}) for v in {values}], {values}) "values"
              from recording where ts is not null) to '{finite}' (format json);
        copy (select {metric}, {timestamps.format("stale_ts")} timestamps, [null::double for t in stale_ts] "values"
              from recording where stale_ts is not null) to '{stale}' (format json)""")
    rows = database.execute(f"""
        select {OPENMETRICS_SERIES}, timestamps
        from (select {metric}, {timestamps.format("nan_ts")} timestamps from recording where nan_ts is not null)""")
    lines = (f"{series} NaN {t // 1000}.{t % 1000:03}\n" for series, times in rows.fetchall() for t in times)
    pathlib.Path(nans).write_text("".join(lines) + "# EOF\n")
    return [finite, stale, nans]


def main() -> None:
    metrolith = peers.builds()[-1]
    others = [server for server in peers.others() if server.kind == "victoria-metrics"]
    database, samples_per_pass = load_recording()
    [(span,)] = database.execute("select max(last_t) from recording").fetchall()
    length = (round(span / INTERVAL_MS) + 1) * INTERVAL_MS
    passes = DAYS * 86_400_000 // length
    with tempfile.TemporaryDirectory(prefix="storage-", dir=peers.ROOT / "target") as root:
        urls = {}
        with contextlib.ExitStack() as servers:
            for server in [metrolith, *others]:
                os.mkdir(f"{root}/{server.name}")
                urls[server.name], _ = servers.enter_context(history_cost.running(server, f"{root}/{server.name}"))
            for number in range(passes):
                start = (history_cost.END - (DAYS + 1) * 86400) * 1000 + number * length
                files = write_pass(database, number, start, length, root)
                load = [metrolith.program, "import", "--url", urls[metrolith.name], *files]
                subprocess.run(load, stdout=subprocess.DEVNULL, check=True)
                for server in others:
                    with open(files[0], "rb") as body:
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
