"""Prints how many files of the table at argv[1] have times, how many of these the log bounds wrongly or not at all,
and how many a reader opens for the time before the first."""

import json
import os
import sys

import pyarrow
import pyarrow.compute
import pyarrow.dataset
import pyarrow.parquet
from deltalake import DeltaTable

table = DeltaTable(sys.argv[1])
timed, wrong, earliest = 0, [], None
for add in pyarrow.table(table.get_add_actions(flatten=True)).to_pylist():
    rows = pyarrow.parquet.ParquetFile(f"{sys.argv[1]}/{add['path']}").read()
    if "min_ts" not in rows.column_names:
        wrong += [add["path"]] if add.get("min.min_ts") else []
        continue
    first, last = pyarrow.compute.min(rows["min_ts"]).as_py(), pyarrow.compute.max(rows["max_ts"]).as_py()
    timed, earliest = timed + 1, min(first, earliest or first)
    if not (add.get("min.min_ts") and add["min.min_ts"] <= first and last <= add["max.max_ts"]):
        wrong.append(add["path"])
column = pyarrow.dataset.field
before = (column("kind") == "samples") & (column("min_ts") < earliest)
opened = len(list(table.to_pyarrow_dataset().get_fragments(before)))
print(json.dumps({"timed": timed, "wrong": wrong, "opened": opened}))
sys.stdout.flush()
os._exit(0)
