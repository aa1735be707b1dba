"""Writes to the node at the given URL with the clients of InfluxDB 1 and 2, and prints what they saw as JSON."""

import json
import sys
from datetime import UTC, datetime
from urllib.parse import urlparse

import influxdb
import influxdb_client
from influxdb.exceptions import InfluxDBClientError, InfluxDBServerError
from influxdb_client.client.write_api import SYNCHRONOUS
from influxdb_client.rest import ApiException

url = urlparse(sys.argv[1])
v1 = influxdb.InfluxDBClient(url.hostname, url.port, database="home", gzip=True)
v2 = influxdb_client.InfluxDBClient(sys.argv[1], token="secret", org="org", enable_gzip=True)
writer = v2.write_api(write_options=SYNCHRONOUS)


def point(measurement):
    fields = {"celsius": 21.5, "people": 3, "open": True, "note": 'a "b"\nc d=1'}
    return {"measurement": measurement, "tags": {"room": "a b,c=é"}, "fields": fields, "time": datetime.now(UTC)}


def errors(lines):
    """How each client fails to write the lines."""
    seen = []
    try:
        v1.write_points(lines, protocol="line")
    except InfluxDBClientError as e:
        seen.append([e.code, json.loads(e.content)["error"]])
    except InfluxDBServerError:
        seen.append("server error")
    try:
        writer.write("bucket", record=lines)
    except ApiException as e:
        seen.append([e.status, e.message if e.retry_after is None else "retry later"])
    return seen


v1.create_database("home")
v1.write_points([point("one")], time_precision="ms")
writer.write("bucket", record=point("two"))
seen = {"ping": [v1.ping(), v2.ping()], "partial": errors(["good f=1", "bad"]), "large": errors(["m f=1"] * 20_000)}
# This overdraws the rate limit.
writer.write("bucket", record=[f"many,i={i} f=1" for i in range(200)])
seen["limited"] = errors(["m f=1"])
print(json.dumps(seen))
