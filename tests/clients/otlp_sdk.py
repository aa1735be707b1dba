"""Exports with OpenTelemetry's SDK over HTTP and gRPC, and prints how a node answers requests that it refuses.

Usage: otlp_sdk.py URL [CA_FILE]. The token `push` may write, the token `read` may not.
"""

import json
import os
import sys
import time
from pathlib import Path

import grpc
import requests
from google.rpc.status_pb2 import Status
from opentelemetry.exporter.otlp.proto.grpc.metric_exporter import (
    OTLPMetricExporter as GrpcExporter,
)
from opentelemetry.exporter.otlp.proto.http.metric_exporter import (
    OTLPMetricExporter as HttpExporter,
)
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2 as service
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2_grpc import (
    MetricsServiceStub,
)
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader
from opentelemetry.sdk.metrics.view import ExponentialBucketHistogramAggregation, View
from opentelemetry.sdk.resources import Resource

URL, CA = [*sys.argv, None][1:3]
OPTIONS = {"verify": CA or True, "timeout": 60}


def configure(**settings):
    os.environ.update({f"OTEL_EXPORTER_OTLP_{name.upper()}": value for name, value in settings.items() if value})


def export(exporter, instance):
    provider = MeterProvider(
        [PeriodicExportingMetricReader(exporter, export_interval_millis=float("inf"))],
        Resource.create({"service.name": "shop", "service.instance.id": instance}),
        views=[View(instrument_name="size", aggregation=ExponentialBucketHistogramAggregation())],
    )
    meter = provider.get_meter("test")
    counter, gauge = meter.create_counter("http.requests"), meter.create_gauge("load", "1")
    histograms = [meter.create_histogram("wait", "ms"), meter.create_histogram("size", "By")]
    for value in [1, 20, 300]:
        counter.add(value, {"http.status": 200})
        gauge.set(value)
        for histogram in histograms:
            histogram.record(value)
        provider.force_flush(60_000)
        # A series has at most one sample per millisecond.
        time.sleep(0.002)
    provider.shutdown()


def query(text):
    params = {"query": text, "time": time.time() + 1}
    response = requests.get(f"{URL}/api/v1/query", params, headers={"authorization": "Bearer read"}, **OPTIONS)
    return [row["value"][1] for row in response.json()["data"]["result"]]


def post(content_type, body, token="push"):
    headers = {"authorization": f"Bearer {token}", "content-type": content_type}
    return requests.post(f"{URL}/api/v1/otlp/v1/metrics", body, headers=headers, **OPTIONS)


def call(request, token, tenant="shop"):
    address = URL.split("//")[1]
    credentials = CA and grpc.ssl_channel_credentials(Path(CA).read_bytes())
    with grpc.secure_channel(address, credentials) if CA else grpc.insecure_channel(address) as channel:
        metadata = [("authorization", f"Bearer {token}"), ("x-scope-orgid", tenant)]
        try:
            return MetricsServiceStub(channel).Export(request, 60, metadata).partial_success.rejected_data_points
        except grpc.RpcError as error:
            return error.code().name


def refusals():
    point = {"time_unix_nano": time.time_ns(), "as_int": 1}
    ancient = {"time_unix_nano": 10**9, "count": 1, "sum": 1}
    metrics = [
        {"name": "kept", "gauge": {"data_points": [point]}},
        {"name": "kept", "summary": {"data_points": [ancient]}},
        {"name": "without.temporality", "sum": {"data_points": [point]}},
    ]
    fields = {"resource_metrics": [{"scope_metrics": [{"metrics": metrics}]}]}
    request, protobuf = service.ExportMetricsServiceRequest(**fields), "application/x-protobuf"
    partial = service.ExportMetricsServiceResponse.FromString(post(protobuf, request.SerializeToString()).content)
    cut = post(protobuf, request.SerializeToString()[:-1])
    return {
        "grpc": [call(request, "push"), call(request, "wrong"), call(request, "read"), call(request, "push", "other")],
        "protobuf": partial.partial_success.rejected_data_points,
        "json": post("application/json; charset=utf-8", json.dumps(fields)).json()["partialSuccess"],
        "cut": [cut.status_code, Status.FromString(cut.content).code],
        "statuses": [post("text/plain", "").status_code, post(protobuf, "", "read").status_code],
        "kept": query("kept"),
    }


# requests prefers this variable to the exporter's certificate.
os.environ.update(REQUESTS_CA_BUNDLE=CA or "", no_proxy="127.0.0.1")
configure(endpoint=URL, certificate=CA, headers="authorization=Bearer%20push", timeout="60")
for temporality, compression in [("cumulative", None), ("delta", "gzip")]:
    configure(metrics_temporality_preference=temporality, compression=compression)
    export(HttpExporter(), f"http-{temporality}")
    export(GrpcExporter(), f"grpc-{temporality}")
queries = [
    'http_requests_total{job="shop", http_status="200"}',
    'load_ratio * on (instance) target_info{telemetry_sdk_language="python"}',
    'wait_milliseconds_bucket{le="25"}',
    "histogram_sum(size_bytes)",
    "round(3 * histogram_fraction(18, 22, size_bytes))",
]
print(json.dumps({"values": [query(text) for text in queries], **refusals()}))
