"""documented.py TABLE PAGE...: runs the SQL of Markdown pages. Prints {heading: rows}, with times as Unix seconds."""

import json
import os
import re
import sys
from pathlib import Path

import duckdb

table, page = sys.argv[1], "\n".join(Path(path).read_text() for path in sys.argv[2:])
duckdb.sql("SET TimeZone = 'UTC'")
results = {}
for section in re.split(r"^#+ ", page, flags=re.MULTILINE):
    for language, code in re.findall(r"```(\w+)\n(.*?)```", section, flags=re.DOTALL):
        if language == "python":
            exec(code.replace("data/bucket/tables/anonymous", table))  # noqa: S102 (the manual's own example)
        elif rows := duckdb.execute(code).to_arrow_table().to_pylist():
            results[section.splitlines()[0]] = [list(row.values()) for row in rows]

print(json.dumps(results, default=lambda value: value.timestamp() if hasattr(value, "timestamp") else float(value)))
sys.stdout.flush()
# The readers' threads sometimes abort a normal interpreter shutdown; the output is already flushed.
os._exit(0)
