"""Runs a node against real object stores on loopback, and exits with 1 if a step fails or a sample count is wrong.

The scenario writes, flushes, imports, compacts, uploads in parts, deletes, restarts, expires, backs up and restores
samples, and a new cluster takes the bucket over. After each step it counts them through the node, and in the bucket
alone. It runs twice for each store: healthy, and through a proxy that throttles some requests and drops the answers to
others. Servers come from PATH; missing ones are skipped. Google's is a stand-in (google_storage.py).

Environment:
  METROLITH  the binary. Default: target/release/metrolith
  STORES     the stores to run: "s3 locked azure google google-versioned". `locked` is MinIO with versioning and Object Lock
  FAULTS     for each run, the share of requests that are throttled, and as many lose their answer: "0 0.08"
  SEED (1)   chooses those requests, as far as their order repeats
"""

import base64
import collections
import contextlib
import dataclasses
import email.utils
import functools
import hashlib
import hmac
import http.client
import http.server
import json
import os
import pathlib
import random
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator

import google_storage

ROOT = pathlib.Path(__file__).resolve().parent.parent
METROLITH = os.path.abspath(
    os.environ.get("METROLITH") or ROOT / "target/release/metrolith"
)
HOST, BUCKET, ACCOUNT = "127.0.0.1", "metrics", "metrolith"
SECRET = base64.b64encode(b"valid on loopback only").decode()
COUNT = 'sum by (kind) (count_over_time({__name__=~"sample|generated_requests_total"}[40d]))'
Strings = dict[str, str]


class Failure(Exception):
    """A step that did not give the expected result."""


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        return int(probe.getsockname()[1])


def call(
    port: int, method: str, path: str, body: bytes = b"", headers: Strings | None = None
) -> bytes:
    with contextlib.closing(
        http.client.HTTPConnection(HOST, port, timeout=180)
    ) as connection:
        connection.request(method, path, body, headers or {})
        answer = connection.getresponse()
        if answer.status >= 300:
            raise Failure(f"{method} {path}: {answer.status} {answer.read()[:600]!r}")
        return answer.read()


def wait_for(attempt: Callable[[], object], process: subprocess.Popen[bytes]) -> None:
    """Repeats `attempt` until it succeeds, for up to a minute and while the process runs."""
    deadline = time.monotonic() + 60
    while True:
        try:
            attempt()
            return
        except (OSError, Failure) as error:
            if process.poll() is not None or time.monotonic() > deadline:
                raise Failure(
                    f"no start (exit status {process.poll()}): {error}"
                ) from error
            time.sleep(0.3)


@contextlib.contextmanager
def running(
    command: list[str], variables: Strings, log: pathlib.Path
) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server until the block ends. It inherits no credentials or proxy settings."""
    with log.open("ab") as out:
        variables = {"PATH": os.environ["PATH"], **variables}
        process = subprocess.Popen(
            command, env=variables, cwd=log.parent, stdout=out, stderr=out
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def seaweedfs(port: int, directory: pathlib.Path) -> Iterator[None]:
    user = {
        "name": ACCOUNT,
        "credentials": [{"accessKey": ACCOUNT, "secretKey": SECRET}],
        "actions": ["Admin"],
    }
    (directory / "s3.json").write_text(json.dumps({"identities": [user]}))
    filer, sockets = free_port(), []
    command = [
        "weed",
        "server",
        f"-ip={HOST}",
        f"-ip.bind={HOST}",
        "-dir=.",
        "-master.telemetry=false",
        "-filer",
        "-s3",
    ]
    command += [
        "-s3.config=s3.json",
        "-s3.port.iceberg=0",
        "-master.volumeSizeLimitMB=256",
        "-volume.max=32",
    ]
    for part, number in {
        "master": free_port(),
        "volume": free_port(),
        "filer": filer,
        "s3": port,
    }.items():
        grpc = free_port()
        command += [f"-{part}.port={number}", f"-{part}.port.grpc={grpc}"]
        sockets.append(
            pathlib.Path(f"/tmp/seaweedfs-{part}-grpc-{grpc}.sock")
        )  # no flag moves these
    with running(
        [*command, "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"],
        {},
        directory / "log",
    ) as weed:
        wait_for(lambda: call(port, "GET", "/status"), weed)
        wait_for(lambda: call(filer, "POST", f"/buckets/{BUCKET}/"), weed)
        yield
    for path in sockets:
        path.unlink(missing_ok=True)


def call_s3(
    port: int,
    method: str,
    query: str = "",
    body: bytes = b"",
    headers: Strings | None = None,
) -> None:
    """Sends a request for the bucket, with Signature Version 4."""
    now, digest = (
        time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()),
        hashlib.sha256(body).hexdigest(),
    )
    own = {"host": f"{HOST}:{port}", "x-amz-date": now, "x-amz-content-sha256": digest}
    signed = dict(sorted({**own, **(headers or {})}.items()))
    scope, names = [now[:8], "us-east-1", "s3", "aws4_request"], ";".join(signed)
    request = "\n".join(
        [method, f"/{BUCKET}", query, *map(":".join, signed.items()), "", names, digest]
    )
    text = "\n".join(
        [
            "AWS4-HMAC-SHA256",
            now,
            "/".join(scope),
            hashlib.sha256(request.encode()).hexdigest(),
        ]
    )
    key = f"AWS4{SECRET}".encode()
    for part in [*scope, text]:
        key = hmac.digest(key, part.encode(), "sha256")
    login = f"AWS4-HMAC-SHA256 Credential={ACCOUNT}/{'/'.join(scope)}, SignedHeaders={names}, Signature={key.hex()}"
    checksum = base64.b64encode(hashlib.md5(body).digest()).decode()
    call(
        port,
        method,
        f"/{BUCKET}?{query}",
        body,
        {**signed, "Authorization": login, "Content-MD5": checksum},
    )


@contextlib.contextmanager
def locked_minio(port: int, directory: pathlib.Path) -> Iterator[None]:
    variables = {
        "MINIO_ROOT_USER": ACCOUNT,
        "MINIO_ROOT_PASSWORD": SECRET,
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
    }
    command = ["minio", "server", f"--address={HOST}:{port}", "data"]
    retention = "<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>"
    lock = f"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>{retention}</ObjectLockConfiguration>"
    with running(
        command, {**variables, "HOME": str(directory)}, directory / "log"
    ) as server:
        wait_for(
            lambda: call_s3(
                port, "PUT", headers={"x-amz-bucket-object-lock-enabled": "true"}
            ),
            server,
        )
        call_s3(port, "PUT", "object-lock=", lock.encode())
        yield


def expire_versions(port: int, prefix: str) -> None:
    """Sets the rule of docs/buckets.md."""
    rule = f"<ID>metrolith</ID><Status>Enabled</Status><Filter><Prefix>{prefix}/</Prefix></Filter>"
    rule += "<NoncurrentVersionExpiration><NoncurrentDays>7</NoncurrentDays></NoncurrentVersionExpiration>"
    rule += "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>"
    call_s3(
        port,
        "PUT",
        "lifecycle=",
        f"<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>".encode(),
    )


@contextlib.contextmanager
def google(is_versioned: bool, port: int, _: pathlib.Path) -> Iterator[None]:
    with google_storage.Server((HOST, port), is_versioned) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield
        server.shutdown()


def create_container(port: int) -> None:
    headers = {
        "x-ms-date": email.utils.formatdate(usegmt=True),
        "x-ms-version": "2023-11-03",
    }
    lines = [
        "PUT",
        *[""] * 11,
        *map(":".join, headers.items()),
        f"/{ACCOUNT}/{ACCOUNT}/{BUCKET}",
        "restype:container",
    ]
    signature = base64.b64encode(
        hmac.digest(base64.b64decode(SECRET), "\n".join(lines).encode(), "sha256")
    )
    headers["Authorization"] = f"SharedKey {ACCOUNT}:{signature.decode()}"
    call(port, "PUT", f"/{ACCOUNT}/{BUCKET}?restype=container", headers=headers)


@contextlib.contextmanager
def azurite(port: int, directory: pathlib.Path) -> Iterator[None]:
    command = [
        "azurite-blob",
        "--blobHost",
        HOST,
        "--blobPort",
        str(port),
        "--disableTelemetry",
        "--skipApiVersionCheck",
    ]
    with running(
        command, {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{SECRET}"}, directory / "log"
    ) as server:
        wait_for(lambda: create_container(port), server)
        yield


def s3_variables(url: str, _: pathlib.Path) -> Strings:
    keys = {"AWS_ACCESS_KEY_ID": ACCOUNT, "AWS_SECRET_ACCESS_KEY": SECRET}
    return {
        **keys,
        "AWS_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": url,
        "AWS_ALLOW_HTTP": "true",
    }


def google_variables(url: str, directory: pathlib.Path) -> Strings:
    """Signs in by workload identity federation."""
    (token := directory / "token").write_text(google_storage.SUBJECT_TOKEN)
    account = {
        "type": "external_account",
        "audience": "pool",
        "subject_token_type": "jwt",
    }
    sources = {
        "token_url": f"{url}/v1/token",
        "credential_source": {"file": str(token)},
    }
    (file := directory / "account.json").write_text(json.dumps({**account, **sources}))
    return {
        "GOOGLE_APPLICATION_CREDENTIALS": str(file),
        "GOOGLE_BASE_URL": url,
        "GOOGLE_ALLOW_HTTP": "true",
    }


def azure_variables(url: str, _: pathlib.Path) -> Strings:
    keys = {"AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT, "AZURE_STORAGE_ACCOUNT_KEY": SECRET}
    return {
        **keys,
        "AZURE_STORAGE_USE_EMULATOR": "true",
        "AZURITE_BLOB_STORAGE_URL": url,
    }


@dataclasses.dataclass(frozen=True)
class Store:
    """A server: `serve` runs it with an empty bucket, and `variables` points a client at a URL."""

    scheme: str
    program: str
    install: str
    serve: Callable[[int, pathlib.Path], contextlib.AbstractContextManager[None]]
    variables: Callable[[str, pathlib.Path], Strings]
    is_versioned: bool = False


STORES = {
    "s3": Store(
        "s3",
        "weed",
        "micromamba install -c conda-forge seaweedfs",
        seaweedfs,
        s3_variables,
    ),
    "locked": Store(
        "s3",
        "minio",
        "micromamba install -c conda-forge minio-server",
        locked_minio,
        s3_variables,
        True,
    ),
    "azure": Store(
        "az", "azurite-blob", "npm install --global azurite", azurite, azure_variables
    ),
    "google": Store(
        "gs", sys.executable, "", functools.partial(google, False), google_variables
    ),
    "google-versioned": Store(
        "gs",
        sys.executable,
        "",
        functools.partial(google, True),
        google_variables,
        True,
    ),
}


class Proxy(http.server.ThreadingHTTPServer):
    """Forwards requests to a store, with faults, and counts them."""

    def __init__(self, target: int, share: float) -> None:
        super().__init__((HOST, free_port()), Forwarder)
        self.target, self.share = target, share
        self.random = random.Random(os.environ.get("SEED", "1"))
        self.seen: collections.Counter[str] = collections.Counter()


class Forwarder(http.server.BaseHTTPRequestHandler):
    server: Proxy

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        proxy, draw = self.server, self.server.random.random()
        proxy.seen["requests"] += 1
        if draw < proxy.share:
            proxy.seen["throttled"] += 1
            self.answer(
                503 if draw < proxy.share / 2 else 429,
                [],
                b"<Error><Code>SlowDown</Code></Error>",
            )
            return
        proxy.seen["parts"] += bool(
            re.search(r"[?&](partNumber=|comp=block(&|$))", self.path)
        )
        with contextlib.closing(
            http.client.HTTPConnection(HOST, proxy.target, timeout=60)
        ) as connection:
            # Signatures cover the Host header, so it stays as it is.
            connection.request(
                self.command, self.path, body or None, dict(self.headers)
            )
            answer = connection.getresponse()
            content = answer.read()
        if draw < 2 * proxy.share:
            proxy.seen["dropped"] += 1
        else:
            self.answer(answer.status, answer.getheaders(), content)

    def answer(
        self, status: int, headers: list[tuple[str, str]], content: bytes
    ) -> None:
        self.send_response_only(status)
        for name, value in {
            "content-length": str(len(content)),
            **{k.lower(): v for k, v in headers},
        }.items():
            if name not in ("connection", "keep-alive", "transfer-encoding"):
                self.send_header(name, value)
        with contextlib.suppress(ConnectionError):  # the client may have given up
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward


def samples(
    kind: str, series: int, ages: range, labels: Callable[[], str] = str
) -> bytes:
    """Prometheus text with a sample in each series at each of the `ages`, in seconds."""
    now = int(time.time())
    names = [f'sample{{kind="{kind}",n="{n}"{labels()}}}' for n in range(series)]
    return "".join(
        f"{name} {age} {(now - age) * 1000}\n" for age in ages for name in names
    ).encode()


def wide_labels() -> str:
    """90 kB that do not compress: the cheapest way to a file above 16 MiB, which is uploaded in parts."""
    return "".join(
        f',l{n}="{base64.b64encode(random.randbytes(1500)).decode()}"'
        for n in range(60)
    )


class Scenario:
    """One run of a node, under its own prefix in the bucket."""

    def __init__(self, store: Store, proxy: Proxy, directory: pathlib.Path) -> None:
        self.store, self.proxy, self.directory, self.port = (
            store,
            proxy,
            directory,
            free_port(),
        )
        self.bucket = f"{store.scheme}://{BUCKET}/{directory.name}"
        self.variables = store.variables(
            f"http://{HOST}:{proxy.server_port}", directory
        )
        self.variables["METROLITH_URL"] = f"http://{HOST}:{self.port}"
        self.grpc = f"{HOST}:{free_port()}"
        self.expected: dict[str, int] = {}

    @contextlib.contextmanager
    def node(self, *flags: str) -> Iterator[None]:
        """Runs the node, and kills it at the end. Without a disk cache, it reads the bucket after a restart."""
        command = [
            METROLITH,
            "serve",
            "--http",
            f"{HOST}:{self.port}",
            "--grpc",
            self.grpc,
            "--bucket",
            self.bucket,
        ]
        command += [
            "--shards=2",
            "--enable-admin-api=true",
            "--self-monitoring-enabled=false",
            *flags,
        ]
        with running(
            [*command, "--store-cache-disk-bytes=0"],
            self.variables,
            self.directory / "log",
        ) as process:
            wait_for(lambda: call(self.port, "GET", "/-/ready"), process)
            yield

    def command(self, *arguments: str) -> str:
        done = subprocess.run(
            [METROLITH, *arguments],
            env=self.variables,
            capture_output=True,
            timeout=300,
            check=False,
        )
        if done.returncode:
            raise Failure(
                f"metrolith {' '.join(arguments)}: {(done.stdout + done.stderr).decode()[-1500:]}"
            )
        return done.stdout.decode()

    def post(self, path: str, body: bytes = b"", tenant: str = "anonymous") -> bytes:
        return call(
            self.port, "POST", f"/api/v1/{path}", body, {"X-Scope-OrgID": tenant}
        )

    def count(self, step: str, *source: str) -> None:
        result = json.loads(self.command("query", "--format=json", *source, COUNT))[
            "result"
        ]
        found = {
            row["metric"].get("kind", "generated"): int(row["value"][1])
            for row in result
        }
        if found != self.expected:
            raise Failure(
                f"{step}: {' '.join(source) or 'the node'} has {found}, expected {self.expected}"
            )

    def check(self, step: str) -> None:
        self.count(step)
        self.post(
            "admin/cluster/flush"
        )  # returns when the table's log is in the bucket too
        self.count(step, "--bucket", self.bucket)
        print(f"  {step}: {sum(self.expected.values())} samples", flush=True)

    def write(self) -> None:
        for ages in (range(1200, 600, -30), range(600, 0, -30)):
            self.post(
                "import/prometheus",
                samples("kept", 10, ages) + samples("deleted", 5, ages),
            )
            self.post("admin/flush")
        self.expected |= {"kept": 400, "deleted": 200}
        self.check("write and flush")

    def import_history(self) -> None:
        self.command("import", "--generate=3", "--days=2", "--interval=10m")
        old = self.directory / "old.txt"
        old.write_bytes(samples("expired", 5, range(30 * 86400 + 600, 30 * 86400, -60)))
        self.command("import", "--format=prometheus", str(old))
        self.expected |= {
            "generated": 2 * 144,
            "expired": 50,
        }  # COUNT selects one of the three generated series
        self.check("import")

    def compact(self) -> None:
        summary = json.loads(self.post("admin/compact"))["data"]
        if not any(summary.values()):
            raise Failure(f"compaction did nothing: {summary}")
        self.check("compaction")

    def delete(self) -> None:
        self.post(
            "admin/tsdb/delete_series?"
            + urllib.parse.urlencode({"match[]": 'sample{kind="deleted"}'})
        )
        del self.expected["deleted"]
        self.check("delete")
        self.post("admin/tsdb/clean_tombstones")
        if b'"finished"' not in (
            deletes := call(self.port, "GET", "/api/v1/admin/tsdb/deletes")
        ):
            raise Failure(f"the delete is not finished: {deletes!r}")
        self.check("clean_tombstones")

    def upload_in_parts(self) -> None:
        wide = self.directory / "wide.txt"
        wide.write_bytes(samples("wide", 200, range(86400, 86401), wide_labels))
        self.command("import", "--format=prometheus", str(wide))
        if not self.proxy.seen["parts"]:
            raise Failure("no file was uploaded in parts")
        self.expected["wide"] = 200
        self.check("multipart upload")

    def check_versioning(self, is_warned: bool) -> None:
        """The finding follows a start within a few seconds."""
        time.sleep(8)
        findings = json.loads(call(self.port, "GET", "/api/v1/cluster"))["data"][
            "findings"
        ]
        if (
            any(finding["kind"] == "bucket_versioned" for finding in findings)
            != is_warned
        ):
            raise Failure(
                f"the warning of versioning is {'missing' if is_warned else 'wrong'}: {findings}"
            )

    def back_up_and_restore(self) -> None:
        self.command("backup", "--to", f"{self.bucket}-backup", "--verify")
        self.command(
            "restore",
            "--from",
            f"{self.bucket}-backup",
            "--to",
            f"{self.bucket}-copy",
            "--drill",
            "--yes",
        )
        self.count("restore", "--bucket", f"{self.bucket}-copy")

    def archive(self) -> str:
        """Leaves samples only in the archive, over several rounds. Returns the cluster's id."""
        for kind in "abcd":
            self.post("import/prometheus", samples(kind, 5, range(4, 0, -1)))
            self.expected[kind] = 20
            time.sleep(1.5)
        time.sleep(10 if self.proxy.share else 3)
        return str(json.loads(call(self.port, "GET", "/api/v1/cluster"))["data"]["cluster"])

    def run(self) -> None:
        with self.node():
            self.post(
                "admin/compact"
            )  # records the time; if data comes first, retention pauses for a day
            self.write()
            self.import_history()
            self.compact()
            self.delete()
            self.check_versioning(self.store.is_versioned)
            self.post("import/prometheus", samples("unflushed", 5, range(20, 0, -1)))
            self.expected["unflushed"] = 100
        if self.store.program == "minio":
            expire_versions(self.proxy.target, self.directory.name)
        with self.node(
            f"--store-old-versions-expire={str(self.store.scheme == 'gs').lower()}"
        ):
            self.check("restart")
            self.check_versioning(False)
        with self.node("--limits-retention=20d"):
            self.post("admin/compact")
            del self.expected["expired"]
            self.check("retention")
            self.upload_in_parts()
            self.back_up_and_restore()
        with self.node("--archive-interval=1s"):
            cluster = self.archive()
        with self.node("--data-dir=successor", f"--take-over-bucket={cluster}"):
            self.check("take-over")
        self.command("table", "verify", "--bucket", self.bucket)
        if self.proxy.share and not (
            self.proxy.seen["throttled"] and self.proxy.seen["dropped"]
        ):
            raise Failure("a kind of fault never happened: raise FAULTS")


def passes(store: Store, port: int, share: float, directory: pathlib.Path) -> bool:
    print(f" faults {share}", flush=True)
    with Proxy(port, share) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            Scenario(
                store,
                proxy,
                pathlib.Path(tempfile.mkdtemp(prefix="node-", dir=directory)),
            ).run()
        except (Failure, OSError, subprocess.TimeoutExpired) as error:
            print(f"  FAILED: {error}\n  logs: {directory}", flush=True)
            return False
        finally:
            proxy.shutdown()
    print(
        f"  verified: {', '.join(f'{n} {what}' for what, n in proxy.seen.items())}",
        flush=True,
    )
    return True


def store_passes(store: Store) -> bool:
    """Runs every scenario against one server. Its directory stays after a failure."""
    directory, port = (
        pathlib.Path(tempfile.mkdtemp(prefix="metrolith-buckets-")),
        free_port(),
    )
    with store.serve(port, directory):
        results = [
            passes(store, port, float(share), directory)
            for share in os.environ.get("FAULTS", "0 0.08").split()
        ]
    if all(results):
        shutil.rmtree(directory)
    return all(results)


def main() -> None:
    if not os.access(METROLITH, os.X_OK):
        sys.exit(f"{METROLITH} is no program (METROLITH, or cargo build --release)")
    results = []
    for name in os.environ.get("STORES", " ".join(STORES)).split():
        store = STORES.get(name) or sys.exit(
            f"STORES: {name} is none of {', '.join(STORES)}"
        )
        if shutil.which(store.program):
            print(name, flush=True)
            results.append(store_passes(store))
        else:
            print(f"{name}: skipped, {store.program} is not on PATH ({store.install})")
    if not results:
        sys.exit("no store was tested")
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
