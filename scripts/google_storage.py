"""A stand-in for the XML API of Google Cloud Storage and for Google's token service, because no emulator serves them.

It follows Google's documentation where that differs from S3:
- Each write has a generation. A create is a write if the generation is 0, and deleting a missing object gives 404.
- A name can be changed once a second.
- A page of a listing may be short or empty, and a tag is no digest of the content.
- All parts of an upload but the last have at least 5 MiB.
"""

import dataclasses
import email.utils
import http.server
import itertools
import json
import re
import threading
import time
import urllib.parse
from xml.sax.saxutils import escape

SUBJECT_TOKEN, ACCESS_TOKEN = "issued-by-the-cluster", "issued-by-google"
PAGE_LENGTH, MIN_PART_BYTES = 7, 5 << 20
Strings = dict[str, str]
Answer = tuple[int, Strings, bytes]


@dataclasses.dataclass(frozen=True)
class Version:
    content: bytes
    generation: int
    time: float

    def headers(self) -> Strings:
        modified = email.utils.formatdate(self.time, usegmt=True)
        return {
            "ETag": f'"g{self.generation}"',
            "x-goog-generation": str(self.generation),
            "Last-Modified": modified,
        }


def xml(root: str, *children: str) -> bytes:
    return f"<{root}>{''.join(children)}</{root}>".encode()


def error(status: int, code: str) -> Answer:
    return status, {}, xml("Error", f"<Code>{code}</Code>")


class Server(http.server.ThreadingHTTPServer):
    """One bucket, whatever its name. If it `is_versioned`, replaced objects can be read by their generation."""

    def __init__(self, address: tuple[str, int], is_versioned: bool) -> None:
        super().__init__(address, Handler)
        self.is_versioned, self.lock, self.numbers = (
            is_versioned,
            threading.Lock(),
            itertools.count(1),
        )
        self.live: dict[str, Version] = {}
        self.noncurrent: dict[str, Version] = {}
        self.changed_at: dict[str, float] = {}
        self.uploads: dict[str, dict[str, bytes]] = {}

    def answer(
        self, method: str, name: str, query: Strings, headers: Strings, body: bytes
    ) -> Answer:
        if not name:
            return self.page(query)
        if method in ("GET", "HEAD"):
            return self.read(name, query.get("generation"), headers.get("range"))
        if "uploads" in query:
            self.uploads[upload := str(next(self.numbers))] = {}
            return (
                200,
                {},
                xml("InitiateMultipartUploadResult", f"<UploadId>{upload}</UploadId>"),
            )
        if "uploadId" in query:
            return self.upload(method, name, query, body)
        if method == "DELETE":
            return (
                self.change(name, None)
                if name in self.live
                else error(404, "NoSuchKey")
            )
        if headers.get("x-goog-if-generation-match") == "0" and name in self.live:
            return error(412, "PreconditionFailed")
        return self.change(name, body)

    def change(self, name: str, content: bytes | None) -> Answer:
        if time.monotonic() < self.changed_at.get(name, -1) + 1:
            return error(429, "SlowDown")
        self.changed_at[name] = time.monotonic()
        if (former := self.live.pop(name, None)) and self.is_versioned:
            self.noncurrent[str(former.generation)] = former
        if content is None:
            return 204, {}, b""
        self.live[name] = Version(content, next(self.numbers), time.time())
        return 200, self.live[name].headers(), b""

    def upload(self, method: str, name: str, query: Strings, body: bytes) -> Answer:
        if (parts := self.uploads.get(query["uploadId"])) is None:
            return error(404, "NoSuchUpload")
        if method == "PUT":
            parts[query["partNumber"]] = body
            return 200, {"ETag": f'"p{query["partNumber"]}"'}, b""
        if method == "DELETE":
            del self.uploads[query["uploadId"]]
            return 204, {}, b""
        chosen = [
            parts[number] for number in re.findall(r"<PartNumber>(\d+)<", body.decode())
        ]
        if any(len(part) < MIN_PART_BYTES for part in chosen[:-1]):
            return error(400, "EntityTooSmall")
        status, headers, refusal = self.change(name, b"".join(chosen))
        if status != 200:
            return status, headers, refusal
        return (
            200,
            headers,
            xml("CompleteMultipartUploadResult", f"<ETag>{headers['ETag']}</ETag>"),
        )

    def read(self, name: str, generation: str | None, wanted: str | None) -> Answer:
        found = self.live.get(name)
        if generation and not (found and str(found.generation) == generation):
            found = self.noncurrent.get(generation)
        if not found:
            return error(404, "NoSuchKey")
        if not wanted:
            return 200, found.headers(), found.content
        size, (first, last) = (
            len(found.content),
            wanted.removeprefix("bytes=").split("-"),
        )
        start, end = (
            (int(first), min(int(last or size) + 1, size))
            if first
            else (max(0, size - int(last)), size)
        )
        if start >= size:
            return error(416, "InvalidRange")
        return (
            206,
            {**found.headers(), "Content-Range": f"bytes {start}-{end - 1}/{size}"},
            found.content[start:end],
        )

    def page(self, query: Strings) -> Answer:
        """A token is the last name that was listed, after a sign. With `-`, the page is empty."""
        prefix, token = query.get("prefix", ""), query.get("continuation-token", "+")
        if token.startswith("-"):
            return (
                200,
                {},
                xml(
                    "ListBucketResult",
                    f"<NextContinuationToken>+{escape(token[1:])}</NextContinuationToken>",
                ),
            )
        names = {name for name in self.live if name.startswith(prefix)}
        if "delimiter" in query:
            names = {
                prefix + "".join(name[len(prefix) :].partition("/")[:2])
                for name in names
            }
        due = sorted(
            name
            for name in names
            if name > max(token[1:], query.get("start-after", ""))
        )
        page = due[:PAGE_LENGTH]
        items = [self.item(name) for name in page if name in self.live]
        items += [
            f"<CommonPrefixes><Prefix>{escape(name)}</Prefix></CommonPrefixes>"
            for name in page
            if name[-1] == "/"
        ]
        if page != due:
            items.append(
                f"<NextContinuationToken>-{escape(page[-1])}</NextContinuationToken>"
            )
        return 200, {}, xml("ListBucketResult", *items)

    def item(self, name: str) -> str:
        found = self.live[name]
        modified = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(found.time))
        fields = f"<Key>{escape(name)}</Key><LastModified>{modified}</LastModified><Size>{len(found.content)}</Size>"
        return f"<Contents>{fields}<ETag>{found.headers()['ETag']}</ETag></Contents>"


def exchange_token(form: Strings) -> Answer:
    if form.get("subject_token") != SUBJECT_TOKEN or not form.get(
        "grant_type", ""
    ).endswith(":token-exchange"):
        return (
            400,
            {},
            json.dumps(
                {"error": "invalid_grant", "error_description": "unknown token"}
            ).encode(),
        )
    return (
        200,
        {},
        json.dumps(
            {"access_token": ACCESS_TOKEN, "token_type": "Bearer", "expires_in": 3600}
        ).encode(),
    )


class Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def respond(self) -> None:
        body, url = (
            self.rfile.read(int(self.headers.get("Content-Length", "0"))),
            urllib.parse.urlsplit(self.path),
        )
        headers = {name.lower(): value for name, value in self.headers.items()}
        if url.path == "/v1/token":
            status, fields, content = exchange_token(
                dict(urllib.parse.parse_qsl(body.decode()))
            )
        elif headers.get("authorization") != f"Bearer {ACCESS_TOKEN}":
            status, fields, content = error(401, "AuthenticationRequired")
        else:
            name = urllib.parse.unquote(url.path[1:].partition("/")[2])
            query = dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))
            with self.server.lock:
                status, fields, content = self.server.answer(
                    self.command, name, query, headers, body
                )
        self.send_response_only(status)
        for field, value in {**fields, "Content-Length": str(len(content))}.items():
            self.send_header(field, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = respond
