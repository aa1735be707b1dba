"""Serves a directory as an S3 bucket on loopback, and counts the round trips that reads of blocks take in sequence.

It has only the calls that a node needs to take a bucket over and query it.
"""

import contextlib
import datetime
import http.server
import pathlib
import sys
import threading
import time
import urllib.parse
from collections.abc import Iterator
from typing import Any
from xml.sax.saxutils import escape

NAME = "metrics"
# Far above the time that a node computes between two reads, so that reads which it makes side by side overlap.
LATENCY_SECONDS = 0.3


class Bucket(http.server.ThreadingHTTPServer):
    request_queue_size = 1024
    latency = LATENCY_SECONDS

    def __init__(self, root: pathlib.Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.root, self.url = root.resolve(), f"http://127.0.0.1:{self.server_port}"
        # For each answered read of a block: one more than the greatest depth that was answered when it arrived.
        self.depths: list[int] = []
        self.methods: list[str] = []

    def variables(self) -> dict[str, str]:
        """The environment of a node that uses this bucket. The keys are not checked."""
        keys = {"AWS_ACCESS_KEY_ID": "metrolith", "AWS_SECRET_ACCESS_KEY": "unchecked"}
        return {**keys, "AWS_REGION": "us-east-1", "AWS_ENDPOINT_URL": self.url, "AWS_ALLOW_HTTP": "true"}

    def handle_error(self, request: Any, client_address: Any) -> None:
        # A node that stops does not wait for its answers.
        if not isinstance(sys.exc_info()[1], ConnectionError):
            super().handle_error(request, client_address)

    def round_trips(self) -> int:
        return max(self.depths, default=0)

    def listing(self, query: dict[str, str]) -> bytes:
        prefix, entries = query.get("prefix", ""), {}
        for file in self.root.rglob("*"):
            key = str(file.relative_to(self.root))
            if not (file.is_file() and key.startswith(prefix) and key > query.get("start-after", "")):
                continue
            child, slash, _ = key.removeprefix(prefix).partition("/")
            if slash and "delimiter" in query:
                entries[prefix + child] = f"<CommonPrefixes><Prefix>{escape(prefix + child)}/</Prefix></CommonPrefixes>"
            else:
                modified = datetime.datetime.fromtimestamp(file.stat().st_mtime, datetime.UTC).isoformat()
                details = f"<Size>{file.stat().st_size}</Size><LastModified>{modified}</LastModified>"
                entries[key] = f"<Contents><Key>{escape(key)}</Key>{details}</Contents>"
        return f"<ListBucketResult>{''.join(entries[key] for key in sorted(entries))}</ListBucketResult>".encode()


class Handler(http.server.BaseHTTPRequestHandler):
    server: Bucket

    def route(self) -> None:
        self.server.methods.append(self.command)
        url, root = urllib.parse.urlsplit(self.path), self.server.root
        file = (root / urllib.parse.unquote(url.path).removeprefix(f"/{NAME}").lstrip("/")).resolve()
        if not file.is_relative_to(root):
            self.answer(403)
        elif file == root:
            self.answer(200, self.server.listing(dict(urllib.parse.parse_qsl(url.query))))
        elif self.command == "PUT":
            file.parent.mkdir(parents=True, exist_ok=True)
            # The file may be a hard link to one that must not change.
            file.unlink(missing_ok=True)
            file.write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
            self.answer(200)
        elif self.command == "DELETE":
            file.unlink(missing_ok=True)
            self.answer(204)
        elif file.is_file():
            self.read(file)
        else:
            self.answer(404)

    do_GET = do_HEAD = do_PUT = do_DELETE = route

    def read(self, file: pathlib.Path) -> None:
        if file.parent.name.startswith("date="):
            depth = self.server.round_trips() + 1
            time.sleep(self.server.latency)
            self.server.depths.append(depth)
        if "Range" not in self.headers:
            self.answer(200, file.read_bytes())
            return
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        with file.open("rb") as content:
            content.seek(first)
            body = content.read(last - first + 1)
        self.answer(206, body, ("Content-Range", f"bytes {first}-{first + len(body) - 1}/{file.stat().st_size}"))

    def answer(self, status: int, body: bytes = b"", *headers: tuple[str, str]) -> None:
        self.send_response_only(status)
        usual = {"Content-Length": str(len(body)), "ETag": '"0"', "Last-Modified": self.date_time_string()}
        for name, value in (*usual.items(), *headers):
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)


@contextlib.contextmanager
def serving(root: pathlib.Path) -> Iterator[Bucket]:
    with Bucket(root) as bucket:
        threading.Thread(target=bucket.serve_forever).start()
        try:
            yield bucket
        finally:
            bucket.shutdown()
