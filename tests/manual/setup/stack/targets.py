"""Plays a kubelet, an application, a pager and a destination of remote write. Prints each POST."""

import ssl
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    def answer(self, body: bytes) -> None:
        self.send_response_only(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        self.answer(b"queue_length 7\n")

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        detail = body.decode() if self.path == "/page" else self.headers["Authorization"]
        print(f"POST {self.path} {detail}", flush=True)
        self.answer(b"")


kubelet, tls = ThreadingHTTPServer(("127.0.0.1", 10250), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(sys.argv[1], sys.argv[2])
kubelet.socket = tls.wrap_socket(kubelet.socket, server_side=True)
threading.Thread(target=kubelet.serve_forever, daemon=True).start()
ThreadingHTTPServer(("127.0.0.1", 8080), Handler).serve_forever()
