"""writers.py TABLE: tries to write a table with delta-rs, in every way it offers. Prints {operation: why it was refused}.

The value is null for an operation that succeeded.
"""

import json
import os
import sys

from deltalake import DeltaTable, write_deltalake

uri = sys.argv[1]


def rows():
    """Returns a row that matches the table's schema."""
    return DeltaTable(uri).to_pyarrow_dataset().head(1)


operations = {
    "append": lambda: write_deltalake(uri, rows(), mode="append"),
    "overwrite": lambda: write_deltalake(uri, rows(), mode="overwrite"),
    "optimize": lambda: DeltaTable(uri).optimize.compact(),
    "z-order": lambda: DeltaTable(uri).optimize.z_order(["metric"]),
    "delete": lambda: DeltaTable(uri).delete(),
    "update": lambda: DeltaTable(uri).update(updates={"metric": "'x'"}),
    # A vacuum with nothing to delete raises no error; `full` makes it delete files that are not in the table.
    "vacuum": lambda: DeltaTable(uri).vacuum(0, dry_run=False, enforce_retention_duration=False, full=True),
    "restore": lambda: DeltaTable(uri).restore(0),
    "set properties": lambda: DeltaTable(uri).alter.set_table_properties({"delta.appendOnly": "true"}),
}
refused = {}
for name, operation in operations.items():
    try:
        operation()
        refused[name] = None
    except Exception as e:  # noqa: BLE001
        refused[name] = str(e)
print(json.dumps(refused))
sys.stdout.flush()
os._exit(0)
