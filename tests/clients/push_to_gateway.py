"""Changes pushed groups with the Python client, through each of the three nodes whose URLs it is given."""

import sys

from prometheus_client import (
    CollectorRegistry,
    Gauge,
    Histogram,
    delete_from_gateway,
    push_to_gateway,
    pushadd_to_gateway,
)

first, second, third = sys.argv[1:]
key = {"path": "/var/é x", "empty": ""}


def gauges(**values):
    registry = CollectorRegistry()
    for name, value in values.items():
        Gauge(name, "A result.", registry=registry).set(value)
    return registry


push_to_gateway(first, "a/b", gauges(batch_replaced=1), key)
registry = gauges(batch_kept=2, batch_updated=3)
Histogram("batch_seconds", "Durations.", buckets=[1], registry=registry).observe(0.5)
push_to_gateway(second, "a/b", registry, key, compression="gzip")
pushadd_to_gateway(third, "a/b", gauges(batch_updated=4), key)
push_to_gateway(first, "deleted", gauges(batch_deleted=5))
delete_from_gateway(second, "deleted")
print("{}")
