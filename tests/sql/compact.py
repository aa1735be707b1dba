"""compact.py TABLE: merges a table's small files with delta-rs, which any client can do on an unprotected table."""

import json
import sys

import deltalake

print(json.dumps(deltalake.DeltaTable(sys.argv[1]).optimize.compact(), default=str))
