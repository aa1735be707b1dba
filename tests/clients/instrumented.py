"""A program with each kind of metric of the Python client. Serves them on the loopback port given as its argument."""

import sys

from prometheus_client import (
    Counter,
    Enum,
    Gauge,
    Histogram,
    Info,
    Summary,
    start_http_server,
)

requests = Counter("app_requests", 'Requests, with "quotes",\na new line and a \\.', ["path", "job", "empty"])
requests.labels('/é "x"\n\\', "inner", "").inc(3, {"trace_id": "abc"})
Histogram("app_latency", "Latency.", unit="seconds", buckets=[0.005, 1, 2.5]).observe(0.5, {"trace_id": "def"})
Summary("app_size", "Sizes.", unit="bytes").observe(1e21)
Info("app_build", "The build.").info({"version": "1.2", "instance": "inner"})
Enum("app_state", "The state.", states=["starting", "running"]).state("running")
special = Gauge("app_special", "Special values.", ["value"])
for value in ("nan", "inf", "-inf", "-0.1"):
    special.labels(value).set(float(value))
start_http_server(int(sys.argv[1]), "127.0.0.1")[1].join()
