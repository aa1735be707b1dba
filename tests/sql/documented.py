"""documented.py TABLE VIEWS PAGE...: runs the SQL of Markdown pages on the views in the file VIEWS.

Prints {heading: rows}, with times as Unix seconds.
"""

import json
import os
import re
import sys
from pathlib import Path

import duckdb

table, page = sys.argv[1], "\n".join(Path(path).read_text() for path in sys.argv[3:])
views = duckdb.connect()
views.execute("SET TimeZone = 'UTC'")
views.execute(Path(sys.argv[2]).read_text())
results = {}
for section in re.split(r"^#+ ", page, flags=re.MULTILINE):
    for language, code in re.findall(r"```(\w+)\n(.*?)```", section, flags=re.DOTALL):
        if language == "python":
            exec(code.replace("data/bucket/tables/anonymous", table))  # noqa: S102 (the manual's own example)
        elif language == "sql" and code.startswith("CREATE"):
            # A page's own definitions build on its Python example, and must not replace the views under test.
            duckdb.execute(code)
        elif language == "sql" and (rows := views.execute(code).to_arrow_table().to_pylist()):
            results[section.splitlines()[0]] = [list(row.values()) for row in rows]

print(json.dumps(results, default=lambda value: value.timestamp() if hasattr(value, "timestamp") else float(value)))
sys.stdout.flush()
# The readers' threads sometimes abort a normal interpreter shutdown; the output is already flushed.
os._exit(0)
