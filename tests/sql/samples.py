"""samples.py VIEWS: prints what the views in the file VIEWS have.

`samples` has [metric, label i, milliseconds, value or the sum of a histogram], and `hours` [metric, label i, count].
"""

import json
import os
import sys
from pathlib import Path

import duckdb

views = duckdb.connect()
views.execute(Path(sys.argv[1]).read_text())
samples = views.sql("""
    SELECT metric, labels['i'], epoch_ms(ts), value FROM points WHERE value IS NOT NULL
    UNION ALL SELECT metric, labels['i'], epoch_ms(ts), histogram.sum FROM histograms ORDER BY ALL""").fetchall()
hours = views.sql("""
    SELECT metric, labels['i'], sum(count) FROM hours WHERE hour_end < now() - INTERVAL 30 DAY
    GROUP BY ALL ORDER BY ALL""").fetchall()
print(json.dumps({"samples": samples, "hours": hours}))
sys.stdout.flush()
# The readers' threads sometimes abort a normal interpreter shutdown; the output is already flushed.
os._exit(0)
