import json
from http.server import BaseHTTPRequestHandler, HTTPServer


class Pager(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        for alert in json.loads(body)["alerts"]:
            print(alert["status"], alert["annotations"].get("summary"), flush=True)
        self.send_response(200)
        self.end_headers()


HTTPServer(("127.0.0.1", 5001), Pager).serve_forever()
