"""readers.py TABLE: how many samples three readers of Delta Lake find in a table: {"duckdb": n, "deltalake": n, "polars": n}."""

import json
import os
import sys

import polars
from open_table import open_table

uri = sys.argv[1]
table, con = open_table(uri)
duck = con.execute("SELECT sum(coalesce(len(value_i), len(value_f))) FROM history WHERE kind = 'samples'").fetchone()[0]

columns = ["kind", "value_i", "value_f"]
rows = [row for row in table.to_pyarrow_dataset().to_table(columns=columns).to_pylist() if row["kind"] == "samples"]
lake = sum(len(row["value_f"] if row["value_i"] is None else row["value_i"]) for row in rows)

# Polars reads the data files itself and uses deltalake only for the log.
samples = polars.scan_delta(uri).filter(polars.col("kind") == "samples")
length = polars.coalesce(polars.col("value_i").list.len(), polars.col("value_f").list.len())
pola = samples.select(length.sum()).collect().item()

print(json.dumps({"duckdb": int(duck), "deltalake": lake, "polars": pola}))
sys.stdout.flush()
# The readers' threads sometimes abort a normal interpreter shutdown; the output is already flushed.
os._exit(0)
