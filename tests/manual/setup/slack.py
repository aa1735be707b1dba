"""Stands in for Slack's incoming webhook. It rejects a TargetDown message that is not the one the guide describes."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer

TITLES = ["FIRING: TargetDown", "RESOLVED: TargetDown"]


class Slack(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["attachments"][0]
        print(message, flush=True)
        valid = self.path == "/services/T0/B0/secret"
        if "TargetDown" in message["fallback"]:
            valid &= message["title"] in TITLES and message["text"].strip() == "example of job drill is down"
        self.send_response(200 if valid else 400)
        self.end_headers()
        self.wfile.write(b"ok" if valid else b"invalid_payload")


HTTPServer(("127.0.0.1", 5002), Slack).serve_forever()
